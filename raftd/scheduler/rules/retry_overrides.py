"""What a retry changes in the tasks that it requeues: their memory request and their uploaded files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from raftd.scheduler.rules.blob_records import validate_files
from raftd.scheduler.state.commands import Retry
from raftd.scheduler.state.model import Job, RetryResult, Task, TaskSpec, TaskState
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection
from raftd.spec.file_names import files_for, is_upload, without_index
from raftd.spec.resources import Resources

_MAX_NAMES_LISTED = 5


@dataclass(frozen=True, slots=True)
class Overrides:
    """See ``commands.Retry``."""

    memory_mib: int = 0
    files: tuple[tuple[str, str], ...] = ()

    def apply(self, spec: TaskSpec) -> TaskSpec:
        """Return the changed spec. Files are never added and digests have one length, so they keep their size."""
        if self.memory_mib:
            spec = replace(spec, resources=replace(spec.resources or Resources(), memory_mib=self.memory_mib))
        if self.files:
            digests = dict(self.files)
            files = [(name, digests.get(without_index(name), digest)) for name, digest in spec.files]
            spec = replace(spec, files=tuple(files))
        return spec

    def would_change(self, spec: TaskSpec, array_index: int | None) -> bool:
        """Return whether a task has another memory request, or another version of one of the files."""
        if self.memory_mib and self.memory_mib != (spec.resources or Resources()).memory_mib:
            return True
        digests = files_for(spec.files, array_index)
        return any(digests.get(name, digest) != digest for name, digest in self.files)


@dataclass(frozen=True, slots=True)
class _Group:
    """Tasks with the same state and inputs. Only a task with files of its own needs its ``array_index``."""

    spec: TaskSpec
    state: TaskState
    count: int
    array_index: int | None = None


def check_overrides(state: State, command: Retry, target: Task | Job) -> RetryResult | Rejection:
    """Reject overrides that cannot take effect. Otherwise, count the target's tasks that they do not reach."""
    if not command.has_overrides or (state.format < 9 and not command.files):
        return RetryResult()
    label = f"j{target.id}" if isinstance(target, Job) else f"t{target.id}"
    overrides = Overrides(command.memory_mib, command.files)
    groups = list(_group_tasks(state, target))
    retried = [group for group in groups if group.state.unsuccessful]
    if not retried:
        message = f"cannot change the memory request or files of {label}: found no failed or cancelled task"
        return Rejection("rejected", message, f"raftctl task list {label}")
    outdated = [group for group in groups if overrides.would_change(group.spec, group.array_index)]
    if command.files:
        if rejection := _validate_names(command, retried, label) or validate_files(state, command.files):
            return rejection
        if not any(group.state.unsuccessful for group in outdated):
            message = f"nothing to replace: {label} already has this version of each file"
            return Rejection(
                "rejected", message, f"save your changes, or rerun it as is: raftctl retry {label}"
            )
    return RetryResult(
        unchanged_succeeded_count=sum(
            group.count for group in outdated if group.state is TaskState.SUCCEEDED
        ),
        unchanged_unfinished_count=sum(group.count for group in outdated if not group.state.terminal),
    )


def _group_tasks(state: State, target: Task | Job) -> Iterator[_Group]:
    """Group a target's retained and unmaterialized tasks, so that a shared spec is not examined once per task."""
    if isinstance(target, Task):
        yield _Group(target.spec, target.state, 1, target.array_index)
        return
    for spec, tasks in state.tasks.group_by_spec(target.task_ids):
        if any(name != without_index(name) for name, _ in spec.files):
            yield from (_Group(spec, task.state, 1, task.array_index) for task in tasks)
        else:
            counts = Counter(task.state for task in tasks)
            yield from (_Group(spec, task_state, count) for task_state, count in counts.items())
    if target.unmaterialized:
        task_state = TaskState.CANCELLED if target.unmaterialized_cancelled else TaskState.PENDING
        yield _Group(state.arrays[target.id].spec, task_state, target.unmaterialized)


def _validate_names(command: Retry, groups: list[_Group], label: str) -> Rejection | None:
    """Check that some task has each file, and that one upload would not replace different per-task files."""
    names: set[str] = set()
    per_task_digests: dict[str, set[str]] = {}
    for group in groups:
        visible = files_for(group.spec.files, group.array_index)
        shared = files_for(group.spec.files, None)
        names.update(visible)
        # A template has no index, and stands for tasks with any.
        for name, digest in group.spec.files if group.array_index is None else visible.items():
            if name not in shared:
                per_task_digests.setdefault(without_index(name), set()).add(digest)
    for name, _ in command.files:
        if len(per_task_digests.get(name, ())) > 1:
            message = f"cannot replace {name[:255]!r}: the tasks of {label} have different files of that name"
            hint = f"retry them one by one; to list them: raftctl task list {label} --state failed,cancelled"
            return Rejection("invalid_request", message, hint)
        if name not in names:
            uploads = ", ".join(sorted(filter(is_upload, names))[:_MAX_NAMES_LISTED])
            hint = f"an uploaded name, such as {uploads}" if uploads else "submit it again with the file"
            return Rejection(
                "invalid_request", f"{label} has no upload named {name[:255]!r} to replace", hint
            )
    return None
