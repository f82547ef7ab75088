"""The output of a task whose checkpoint lacks its stdout, as in ``Edition.V1``. It is spread over several attempts."""

from raftctl.base.hints import prog
from raftctl.client.models import Attempt, Task


def list_resumed(task: Task, attempt: Attempt | None = None) -> range:
    """Return the numbers of the attempts whose work an attempt continues. The default is the last one."""
    attempt = attempt or task.last_attempt
    first = task._first_checkpoint_attempt  # noqa: SLF001  # hidden only from users
    return range(first, attempt.number) if attempt and first else range(0)


def has_earlier_stdout(task: Task) -> bool:
    """Return whether the last attempt continues stdout that others began.

    A lost attempt's length is unknown. It counts as empty only if the last attempt wrote nothing either.
    """
    lengths = {attempt.number: attempt.stdout_bytes for attempt in task.attempts}
    earlier = [lengths.get(number) for number in list_resumed(task)]
    return any(earlier) or (None in earlier and bool(task.attempts[-1].stdout_bytes))


def describe_resume(task: Task, attempt: Attempt | None = None) -> str:
    """Say where the earlier output of a resumed attempt is, or return "" if it did not resume."""
    if not (numbers := list_resumed(task, attempt)):
        return ""
    suffix = f" (up to {numbers[-1]})" if len(numbers) > 1 else ""
    command = f"{prog()} logs {task.task_id} --attempt {numbers[0]}{suffix}"
    return f"{task.task_id} resumed from a checkpoint; for the earlier output: {command}"
