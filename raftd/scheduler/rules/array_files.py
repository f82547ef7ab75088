"""Per-task uploads in job arrays. Each task's spec lists only the shared files and its own.

Packing them into archives would make each task fetch its neighbours' files, and keep a retry from replacing one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache

from msgspec.structs import replace

from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.rule_formats import Rule
from raftd.spec.encoding import encoded_bytes
from raftd.spec.file_layout import join_stats, split_stats
from raftd.spec.input_files import File, group_files


class ArraySpecs:
    """Derives the specs of an array's tasks from the submitted one.

    Attributes:
        own_files: the files by array index. If there are none, all tasks share the submitted spec.
    """

    def __init__(self, state: State, spec: TaskSpec) -> None:
        is_grouped = state.follows(Rule.ARRAY_TASKS_LIST_ONLY_THEIR_FILES)
        shared, self.own_files = group_files(spec.files) if is_grouped else (spec.files, {})
        self._stats = _split_stats(spec) if self.own_files else {}
        self._shared = self._replace_files(spec, tuple(shared)) if self.own_files else spec

    def at(self, index: int) -> TaskSpec:
        """Return the spec of the task with this array index."""
        return self._with_files(self.own_files.get(str(index), ())) if self.own_files else self._shared

    def largest(self) -> TaskSpec:
        """Return the spec to which the per-task size limits apply."""
        return self._with_files(max(self.own_files.values(), key=encoded_bytes, default=()))

    def _with_files(self, files: Sequence[File]) -> TaskSpec:
        shared = self._shared
        return self._replace_files(shared, tuple(sorted((*shared.files, *files)))) if files else shared

    def _replace_files(self, spec: TaskSpec, files: tuple[File, ...]) -> TaskSpec:
        return replace(spec, files=files, file_stats=join_stats(files, self._stats) if self._stats else b"")


@lru_cache(maxsize=1)  # a large array needs them whenever it creates a task
def _split_stats(spec: TaskSpec) -> Mapping[str, bytes]:
    return split_stats(spec.files, spec.file_stats)
