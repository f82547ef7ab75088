"""Maps task output files to safe local paths.

Task values come from an arbitrary submitter, and file names from the node, so both are untrusted. Only the local user
chooses the root directory; `Destination.resolve_path` validates every component that the cluster adds.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from raftctl.base.identifiers import parse_id
from raftctl.client.models import Task, Value
from raftctl.client.submission import Submission, get_array
from raftd.base.paths import is_symlink
from raftd.errors import UnsafePath
from raftd.spec.file_names import from_utf8
from raftd.spec.placeholders import fill, placeholder_regex, placeholders
from raftd.tasks.files import TASK_DIR, is_output


class Destination:
    """The download location for one task's output files.

    Args:
        root: the trusted, user-supplied directory. It may contain symlinks and ``..``.
        subdir: an untrusted path under `root`, derived from the task record.
        values: the task values that were substituted into `subdir`.
        outputs: if set, only files that match these user-supplied patterns are downloaded.

    Attributes:
        directory: the target directory, subject to validation by `resolve_path`.
        skipped: the names that matched none of `outputs`.
        missing: the patterns that have not matched any name.
        defer_sync: whether the caller syncs `written_dirs`, so that many downloads can share one sync.
        written_dirs: the directories that the download wrote to.
    """

    def __init__(
        self,
        task_id: str,
        root: Path,
        subdir: str = "",
        values: Sequence[str] = (),
        outputs: Sequence[str] | None = None,
    ) -> None:
        self._task_id = task_id
        self._root, self._subdir, self._values, self._outputs = root, subdir, values, outputs
        self.directory = root / subdir
        self.skipped: set[str] = set()
        self.missing = list(outputs or ())
        self.defer_sync = False
        self.written_dirs: set[Path] = set()

    @classmethod
    def from_record(cls, into: str, task: Task) -> Destination:
        """Expand a template such as ``out/run-{}`` from a task record. Outside an array, ``{}`` is the task id."""
        index = task.array_index or 0
        values = (Value("", task.task_id),) if task.array_index is None else task.values
        pattern = placeholder_regex(tuple(placeholders(tuple(value.name for value in values))))
        match = pattern.search(into)
        end = len(into) if match is None else into.rfind("/", 0, match.start()) + 1
        subdir, *substitutions = (
            from_utf8(fill(text, index, values)) for text in (into[end:], *pattern.findall(into))
        )
        return cls(task.task_id, Path(into[:end]), subdir, substitutions)

    @classmethod
    def from_submission(
        cls, into: str, submission: Submission, index: int | None, task_id: str
    ) -> Destination:
        """Expand `into` and the output patterns with the user's own, trusted values for an array index."""
        array = get_array(submission)
        values = array.values_at(index or 0) if array else ()
        root, *outputs = (from_utf8(fill(text, index, values)) for text in (into, *submission.outputs))
        if index is None:
            root = root.replace("{}", f"t{parse_id(task_id)}")  # only the number comes from the cluster
        return cls(task_id, Path(root), outputs=outputs)

    def resolve_path(self, name: str) -> Path | None:
        """Return the local path for an output file or directory, or None if it was not requested.

        Args:
            name: a key of `Task.output_files`, optionally followed by an archive entry name. Directory names end with
                ``/``. A symlink at a file's own path is allowed, because it is replaced rather than followed.

        Raises:
            UnsafePath: the path could escape the root directory.
        """
        for text in (*self._values, self._subdir):  # safe values can combine: `.{}` with `.` is `..`
            if _is_unsafe_path(text):
                raise UnsafePath(
                    f"{self._task_id}: value {text[:200]!r} could escape the output directory",
                    "the value's basename: 'out/{/}' or 'out/{name/}'",
                    parameter="directory",
                )
        if _is_unsafe_path(name) or not (Path(name).name or name == TASK_DIR):
            raise UnsafePath(f"{self._task_id} returned an unsafe file name: {name[:200]!r}")
        if self._outputs is not None and name != TASK_DIR and not is_output(name, self._outputs):
            self.skipped.add(name)
            return None
        relative = Path(self._subdir, name)
        for part in (relative, *relative.parents)[0 if name.endswith("/") else 1 : -1]:
            is_explicit = any(Path(pattern).is_relative_to(part) for pattern in self._outputs or ())
            if not is_explicit and is_symlink(self._root / part):
                raise UnsafePath(
                    f"{self._task_id} would write {name[:200]!r} through symlink {str(self._root / part)!r}",
                    "another directory, or remove the symlink",
                )
        self.missing = [pattern for pattern in self.missing if not is_output(name, [pattern])]
        return self._root / relative


def _is_unsafe_path(text: str) -> bool:
    return os.path.isabs(text) or ".." in text.split("/") or "\0" in text
