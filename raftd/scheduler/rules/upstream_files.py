"""Files from one task to the next: which files of earlier tasks a new task gets.

``TaskSpec.inputs`` names them::

    t17:model.bin    the file model.bin that t17 has returned
    j3:*.csv         all files that match this pattern, of all tasks of j3
    j3:7/out.csv     the file out.csv of the task of j3 that has the index 7
    t17              all files that t17 has returned
    #0:model.bin     in a graph: the file of its first task. It becomes t17:model.bin when the graph is accepted

A task depends on the tasks and jobs in its ``inputs``, and they must succeed. As soon as one of them has ended, the
later task gets references to the files (``TaskSpec.received``). These keep the blobs, so the record of the earlier task
can be deleted before the later task starts. The bytes stay on the nodes that have them, until the node that runs the
later task fetches them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cached_property
from itertools import islice

from msgspec.structs import replace

from raftd.scheduler.rules.blob_records import is_lost, is_missing_from_backup
from raftd.scheduler.state import stored_strings
from raftd.scheduler.state.commands import GraphEdge, GraphTask
from raftd.scheduler.state.file_names import files_for
from raftd.scheduler.state.model import (
    MAX_FILES,
    Dependency,
    Job,
    ReceivedFile,
    Settings,
    Task,
    TaskSpec,
    Value,
    encoded_bytes,
)
from raftd.scheduler.state.placeholders import fill
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection

MAX_RECEIVED = 10_000
"""A single task can get this many files of earlier tasks. The tasks of an array can get ``MAX_FILES`` each, because an
array can have many tasks."""

MAX_RECEIVED_BYTES = 4 * 1024 * 1024
"""The maximum size of the list of these files. It must fit into one message to the node that runs the task."""

MAX_TASKS = 20_000
"""Files can be taken from jobs with up to this many tasks.

When a job ends, the same log entry reads the records of all its tasks. While a node applies an entry, it does nothing
else. ``MAX_SOURCE_FILES`` and ``MAX_COMPARISONS`` have the same reason.
"""

MAX_SOURCE_FILES = 100_000
"""Files can be taken from jobs that have returned up to this many."""

MAX_COMPARISONS = 1_000_000
"""How often the names of files are compared with patterns. In an array, each task can have its own patterns."""

MAX_PATTERN_CHARS = 1_024
MAX_SEARCHED_CHARS = 2_000_000
"""The length of one pattern, and that of all patterns that are looked up at once. Each must be compiled."""

MAX_FAN_OUT = 500_000
"""The tasks that wait for a task or job get up to this many of its files in total. Equal tasks that get the same files
share one list, which counts once."""

MAX_REFERENCES = 5_000_000
"""The same limit if a shared list counts for each task. A node counts the users of each blob, which takes time."""

_INPUT = re.compile(r"([tj])(\d{1,18})(?::(.+))?", re.ASCII | re.DOTALL)
_WIDE_RANGE = re.compile(r"-[^\0-\u07ff]")  # in brackets, it can take milliseconds to compile
_GRAPH_INPUT = re.compile(r"#(\d{1,9})((?::.+)?)", re.ASCII | re.DOTALL)


def parse_input(text: str) -> tuple[Dependency, str] | None:
    """Split ``t17:model.bin`` into the task or job and the pattern. Return None if the text has another form."""
    match = _INPUT.fullmatch(text)
    return None if match is None else (Dependency(int(match[2]), match[1] == "j"), match[3] or "*")


def validate_inputs(
    spec: TaskSpec, settings: Settings, count: int = 1, *, in_graph: bool = False
) -> Rejection | None:
    """Return why this many tasks cannot have the ``inputs`` of a spec, or None."""
    if spec.inputs and count > settings.max_array:
        # In a larger array, some tasks would get their records only after those of the earlier tasks were deleted.
        return Rejection(
            "invalid_request",
            f"the array has {count} tasks; with files of earlier tasks, the limit is {settings.max_array}",
            "submit it in parts",
        )
    if len(spec.inputs) > MAX_FILES:
        return Rejection(
            "invalid_request", f"the task has {len(spec.inputs)} inputs, the limit is {MAX_FILES}"
        )
    for text in spec.inputs:
        if parse_input(text) is None and not (in_graph and _GRAPH_INPUT.fullmatch(text)):
            return Rejection(
                "invalid_request",
                f"{text[:80]!r} does not name a file of an earlier task",
                "write the id of the task or job, a colon and a name or pattern: t17:model.bin or j3:*.csv",
            )
    return None


def _can_return_files(spec: TaskSpec) -> bool:
    """Return whether a task with this spec may return files.

    If not, refuse the later task now, and not after the earlier one has run for hours.
    """
    return spec.kind != "shell" or bool(spec.outputs)


def validate_graph_sources(spec: TaskSpec, tasks: Sequence[GraphTask]) -> Rejection | None:
    """Return why a task cannot get files of the other tasks of its graph, or None. The positions must be valid."""
    for text in spec.inputs:
        match = _GRAPH_INPUT.fullmatch(text)
        if match and not _can_return_files(tasks[int(match[1])].spec):
            return Rejection(
                "invalid_request",
                f"its input {text[:80]!r} will not exist, because task {match[1]} has no outputs",
                "add the names of its files to the outputs of that task",
            )
    return None


def validate_source(state: State, source: Task | Job) -> Rejection | None:
    """Return why no files can be taken from this task or job, or None."""
    first = source if isinstance(source, Task) else state.tasks.get(source.first_task_id)
    is_graph = isinstance(source, Job) and not source.kind
    if first is not None and not _can_return_files(first.spec) and not is_graph:
        name = f"t{source.id}" if isinstance(source, Task) else f"j{source.id}"
        return Rejection(
            "invalid_request",
            f"{name} returns no files, because it was submitted without --out",
            "submit it again with --out NAME, and use the new id",
        )
    if isinstance(source, Task):
        return None
    if (total := source.total + len(source.reused)) > MAX_TASKS:
        return Rejection(
            "invalid_request",
            f"j{source.id} has {total} tasks; files can be taken from jobs with up to {MAX_TASKS}",
            f"name the tasks that return the files: t{source.first_task_id}:model.bin",
        )
    if source.forgotten:
        return Rejection(
            "task_not_found",
            f"the records of {source.forgotten} tasks of j{source.id} were deleted, and with them their files",
            "submit the job again, or name the tasks that still exist: raftctl task list",
        )
    return None


def input_sources(inputs: Collection[str]) -> tuple[Dependency, ...]:
    """Return the tasks and jobs from which a task gets files, each once."""
    if not inputs:
        return ()
    return tuple(dict.fromkeys(parsed[0] for text in inputs if (parsed := parse_input(text)) is not None))


def with_edges(task: GraphTask) -> GraphTask:
    """Add dependencies on those tasks of the same graph that return inputs of this task, such as ``#0:model.bin``."""
    edges = [GraphEdge(int(match[1])) for text in task.spec.inputs if (match := _GRAPH_INPUT.fullmatch(text))]
    return replace(task, after=(*task.after, *edges)) if edges else task


def with_task_ids(spec: TaskSpec, first_task_id: int) -> TaskSpec:
    """Replace positions in a graph by task ids: ``#0:model.bin`` becomes ``t17:model.bin`` if the first task is t17."""
    if not spec.inputs:
        return spec
    inputs = [
        stored_strings.reference(first_task_id + int(match[1])) + match[2]
        if (match := _GRAPH_INPUT.fullmatch(text))
        else text
        for text in spec.inputs
    ]
    return replace(spec, inputs=tuple(inputs))


def with_sources(spec: TaskSpec, replacements: Mapping[Dependency, int]) -> TaskSpec:
    """Return a spec that takes its files from the tasks with these ids, in place of these tasks and jobs."""
    if not spec.inputs:
        return spec
    inputs = [
        stored_strings.reference(replacements[parsed[0]]) + "".join(text.partition(":")[1:])
        if (parsed := parse_input(text)) and parsed[0] in replacements
        else text
        for text in spec.inputs
    ]
    return spec if tuple(inputs) == spec.inputs else replace(spec, inputs=tuple(inputs))


def input_files(task: Task) -> dict[str, str]:
    """Return the digests of all files that a task gets, by name: those of its submitter and those of earlier tasks.

    If several tasks have returned a file with the same name, each is in a directory that is named after its task. The
    name is the array index, such as ``7/out.csv``, or the id if there is no index or if it is not unique.
    """
    files = files_for(task.spec.files, task.array_index)
    if not task.spec.received:
        return files
    by_name: dict[str, list[ReceivedFile]] = {}
    for file in task.spec.received:
        by_name.setdefault(file.name, []).append(file)
    digests = dict(files)
    for name, group in by_name.items():
        if len(group) == 1 and name not in files:
            digests[name] = group[0].digest
            continue
        indexes = {file.array_index for file in group}
        by_index = None not in indexes and len(indexes) == len(group)
        for file in group:
            directory = str(file.array_index) if by_index else f"t{file.task_id}"
            digests[_in_directory(directory, name)] = file.digest
    return digests


def _in_directory(directory: str, name: str) -> str:
    return f"{directory}/{name.removeprefix('./')}"


def iter_outputs(task: Task) -> Iterator[ReceivedFile]:
    """Yield the files that a task has returned."""
    return (ReceivedFile(name, ref.digest, task.id, task.array_index) for name, ref in task.output_files)


class _InputError(Exception):
    """The reason why a task cannot get its inputs. It is stored, so it must come from ``stored_strings``."""


class UpstreamFiles:
    """The files that a task, or all tasks of a job, have returned.

    Args:
        state: the state that contains the records of the tasks.
        source: the task or job. It must have ended.
    """

    def __init__(self, state: State, source: Task | Job) -> None:
        self._state = state
        self._source = source
        self._key = Dependency(source.id, isinstance(source, Job))
        self._name = stored_strings.reference(source.id, is_job=self._key.job)
        self._compared_count = 0
        self._searched_chars = 0
        self._fan_out = 0
        self._reference_count = 0
        self._bound_specs: dict[tuple[TaskSpec, tuple[str, ...], int], TaskSpec | str] = {}
        """The results of ``_add``. Tasks with equal specs share the new spec, because it can be large."""

    def bind(self, spec: TaskSpec, index: int | None, values: Sequence[Value]) -> TaskSpec | str:
        """Return the spec of a later task with the files that it gets from this source.

        If this is not possible, for example because there is no such file, return the reason.

        Args:
            spec: the spec of the later task.
            index, values: its index and values in its array, for the names of the files.
        """
        inputs = [parsed for parsed in map(parse_input, spec.inputs) if parsed is not None]
        patterns = [pattern for source, pattern in inputs if source == self._key]
        if not patterns:
            return spec
        expanded = tuple([fill(pattern, index, values) for pattern in patterns])
        key = spec, expanded, MAX_RECEIVED if index is None else MAX_FILES
        if key not in self._bound_specs:
            try:
                self._bound_specs[key] = self._add(*key)
            except _InputError as error:
                self._bound_specs[key] = str(error)
        if isinstance(bound := self._bound_specs[key], TaskSpec):
            self._reference_count += len(bound.received)
            if self._reference_count > MAX_REFERENCES:
                return stored_strings.FAN_OUT_LIMIT.format(source=self._name, limit=MAX_REFERENCES)
        return bound

    def _add(self, spec: TaskSpec, patterns: Sequence[str], limit: int) -> TaskSpec:
        if self._fan_out >= MAX_FAN_OUT:
            raise _InputError(stored_strings.FAN_OUT_LIMIT.format(source=self._name, limit=MAX_FAN_OUT))
        received = {(file.task_id, file.name): file for file in spec.received}
        for pattern in patterns:
            received.update({(file.task_id, file.name): file for file in self._find(pattern)})
        if len(received) > limit:
            raise _InputError(stored_strings.TOO_MANY_INPUTS.format(count=len(received), limit=limit))
        if encoded_bytes(*received.values()) > MAX_RECEIVED_BYTES:
            raise _InputError(stored_strings.INPUT_NAMES_TOO_LONG.format(count=len(received)))
        for file in received.values():
            if is_lost(self._state, file.digest):
                raise _InputError(stored_strings.INPUT_LOST.format(file=file))
            if is_missing_from_backup(self._state, file.digest):
                raise _InputError(stored_strings.INPUT_NOT_IN_BACKUP.format(file=file))
        self._fan_out += len(received)
        return replace(spec, received=tuple(received.values()))

    @cached_property
    def _files(self) -> list[ReceivedFile]:
        """All files, but not more than ``MAX_SOURCE_FILES`` and one."""
        return list(islice(self._iter_files(), MAX_SOURCE_FILES + 1))

    def _iter_files(self) -> Iterator[ReceivedFile]:
        if isinstance(self._source, Task):
            yield from iter_outputs(self._source)
            return
        yield from self._source.returned
        repaired = 0
        for task in filter(None, map(self._state.tasks.get, self._source.task_ids)):
            if task.replaced_by is None:
                yield from iter_outputs(task)
            elif (retry := self._state.effective_task(task.replaced_by)) is not None:
                repaired += 1
                yield from iter_outputs(retry)
        for ref in self._source.reused:
            if (earlier := self._state.effective_task(ref.task_id)) is not None:
                repaired += 1
                yield from iter_outputs(replace(earlier, array_index=ref.index))
        if repaired < self._source.repaired:
            raise _InputError(stored_strings.SOURCE_EVICTED.format(source=self._name))

    @cached_property
    def _by_name(self) -> dict[str, list[ReceivedFile]]:
        """The files by name. The names of directories do not end with ``/`` here."""
        by_name: dict[str, list[ReceivedFile]] = {}
        for file in self._files:
            by_name.setdefault(file.name.removesuffix("/"), []).append(file)
        return by_name

    @cached_property
    def _by_index(self) -> dict[str, list[ReceivedFile]]:
        """The files of an array by names such as ``7/out.csv``, which begin with the index of their task."""
        named = [
            replace(file, name=_in_directory(str(file.array_index), file.name))
            for file in self._files
            if file.array_index is not None
        ]
        return {file.name.removesuffix("/"): [file] for file in named}

    def _find(self, pattern: str) -> list[ReceivedFile]:
        """Return the files that match a pattern.

        Raises:
            _InputError: there are none, or too many to compare them.
        """
        if len(self._files) > MAX_SOURCE_FILES:
            raise _InputError(
                stored_strings.SOURCE_TOO_LARGE.format(source=self._name, limit=MAX_SOURCE_FILES)
            )
        self._searched_chars += len(pattern)
        if len(pattern) > MAX_PATTERN_CHARS or self._searched_chars > MAX_SEARCHED_CHARS:
            raise _InputError(stored_strings.PATTERNS_TOO_LONG.format(source=self._name))
        pattern = pattern.removesuffix("/")
        matches = self._glob(self._by_name, pattern) or self._glob(self._by_index, pattern)
        if not matches:
            # The file may be in a directory that was returned as a whole. The directory ``./`` contains all files of a
            # task that has returned very many.
            parts = pattern.split("/")
            parents = ["/".join(parts[:count]) or "." for count in reversed(range(len(parts)))]
            for parent in parents:
                directories = self._by_index.get(parent) or self._by_name.get(parent, [])
                matches = matches or [file for file in directories if file.name.endswith("/")]
        if not matches:
            names = sorted({file.name for file in self._files})
            raise _InputError(stored_strings.no_matching_file(self._name, pattern, names))
        return matches

    def _glob(self, files: Mapping[str, list[ReceivedFile]], pattern: str) -> list[ReceivedFile]:
        """Return the file with this name, or those that match the pattern."""
        if exact := files.get(pattern):  # this may be a name that contains [ or *
            return exact
        if not any(char in pattern for char in "*?["):
            return []
        if _WIDE_RANGE.search(pattern.partition("[")[2].rpartition("]")[0]):
            raise _InputError(stored_strings.PATTERN_RANGE_TOO_WIDE.format(pattern=pattern))
        self._compared_count += len(files)
        if self._compared_count > MAX_COMPARISONS:
            raise _InputError(stored_strings.TOO_MANY_COMPARISONS.format(source=self._name))
        return [file for name in files if fnmatchcase(name, pattern) for file in files[name]]
