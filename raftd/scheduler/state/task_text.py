"""A task's arguments, file names and display title, with placeholders expanded."""

from raftd.scheduler.state.model import Task, TaskSpec
from raftd.spec.file_names import from_utf8
from raftd.spec.placeholders import fill, format_values
from raftd.spec.shells import NOUNSET_PREFIX

MAX_TITLE_CHARS = 256


def fill_all(texts: tuple[str, ...], task: Task) -> tuple[str, ...]:
    """Expand placeholders in several strings from a task's spec."""
    if task.array_index is None:
        return texts
    return tuple([fill(text, task.array_index, task.values) for text in texts])


def fill_one(text: str, task: Task) -> str:
    """Expand placeholders in one string from a task's spec."""
    return fill(text, task.array_index, task.values)


def task_args(task: Task) -> tuple[str, ...]:
    """Return a task's arguments with placeholders expanded."""
    return fill_all(task.spec.args, task)


def task_title(task: Task) -> str:
    """Return a task's display title: its name or command line, truncated to ``MAX_TITLE_CHARS``.

    If all tasks in an array would share a title, the index or values are appended: ``encode[7]``, ``convert a.png``,
    ``train lr=0.1 depth=3``. Listings often truncate the command for a CSV row, so its first cell is prepended instead:
    ``liver: bwa mem ref.fa l7.fq``.
    """
    spec = task.spec
    parts = _title_parts(spec)
    expanded = fill_all(parts, task)
    title = " ".join(expanded)
    if task.array_index is not None and expanded == parts:
        if task.values:
            title += f" {format_values(task.values)}"
        else:
            title += f"[{task.array_index}]" if spec.name else f" [{task.array_index}]"
    elif task.values and not spec.name and any(value.zipped for value in task.values):
        title = f"{format_values(task.values)}: {title}"
    return _truncate(title)


def array_title(spec: TaskSpec) -> str:
    """Return an array's display title: the task name or command line, with placeholders unexpanded."""
    parts = _title_parts(spec)
    if parts[:3] == ("render-tile", "{}", "--tiles"):  # `raftctl render` adds the placeholder, not its user
        parts = (parts[0], *parts[2:])
    return _truncate(" ".join(parts))


def _title_parts(spec: TaskSpec) -> tuple[str, ...]:
    if spec.name:
        return (spec.name,)
    if spec.kind == "shell" and spec.args:
        return (*spec.args[:-1], spec.args[-1].removeprefix(NOUNSET_PREFIX))
    return (spec.kind, *spec.args)


def _truncate(title: str) -> str:
    title = from_utf8(title).encode(errors="backslashreplace").decode()  # non-UTF-8 bytes show as \udce9
    return title if len(title) <= MAX_TITLE_CHARS else title[: MAX_TITLE_CHARS - 3] + "..."
