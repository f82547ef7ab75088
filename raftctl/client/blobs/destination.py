"""Decides which paths the files of a task may get on this machine.

Any submitter can choose the values of a task, and its node chooses the names of its files. So only the user of this
machine chooses the directory, and `Destination.resolve_path` checks all that the cluster adds to it.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from raftctl.base.identifiers import parse_id
from raftctl.client.errors import PathRefused
from raftctl.client.models import Submission, Task, Value
from raftctl.client.placeholders import fill, from_utf8, placeholder_regex, placeholders
from raftd.base.digests import digest_of, digest_of_file
from raftd.tasks.files import TASK_DIR, is_output


class Destination:
    """The place for the files of one task.

    Args:
        root: the directory that the user has chosen. It may contain links and ``..``.
        below: a path in `root` that was made from the record of the task.
        values: the texts from the record that are in `subdir`.
        outputs: the user's patterns, if only the files that match them are wanted.

    Attributes:
        directory: where the files go, if `resolve_path` allows it.
        skipped: the names that `resolve_path` has got, and that match none of `outputs`.
        missing: the patterns that no name has matched.
        preserve_edits: whether local files that differ from those of the task stay as they are.
        kept: these files.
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
        self.preserve_edits = False
        self.kept: list[Path] = []

    @classmethod
    def from_record(cls, into: str, task: Task) -> Destination:
        """Fill a path such as ``out/run-{}`` from the record of a task. Outside of an array, ``{}`` is its id."""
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
        """Fill `into` and the patterns for output files with the user's own values for an array index."""
        values = submission.array.values_at(index or 0) if submission.array else ()
        root, *outputs = (from_utf8(fill(text, index, values)) for text in (into, *submission.outputs))
        if index is None:
            root = root.replace("{}", f"t{parse_id(task_id)}")  # only the number comes from the cluster
        return cls(task_id, Path(root), outputs=outputs)

    def resolve_path(self, name: str) -> Path | None:
        """Return the path for a file or directory of the task; None if the user has not asked for it.

        Args:
            name: as in `Task.output_files`, or such a name followed by that of an entry in its archive. The name of a
                directory ends with ``/``. A link with the name of a file is replaced, and so is not refused.

        Raises:
            PathRefused: the path could lead out of the user's directory.
        """
        for text in (*self._values, self._subdir):  # harmless values can add up: `.{}` with `.` is `..`
            if _is_unsafe_path(text):
                raise PathRefused(
                    f"the values of {self._task_id} would put {text[:200]!r} into the path of its files, "
                    "which could then leave the directory",
                    "--into with only the last part of the value, as in 'out/{/}' and 'out/{name/}'",
                )
        if _is_unsafe_path(name) or not (Path(name).name or name == TASK_DIR):
            raise PathRefused(
                f"{self._task_id} has returned {name[:200]!r}, which is not a name in a directory"
            )
        if self._outputs is not None and name != TASK_DIR and not is_output(name, self._outputs):
            self.skipped.add(name)
            return None
        relative = Path(self._subdir, name)
        for part in (relative, *relative.parents)[0 if name.endswith("/") else 1 : -1]:
            is_explicit = any(Path(pattern).is_relative_to(part) for pattern in self._outputs or ())
            if not is_explicit and os.path.islink(self._root / part):
                raise PathRefused(
                    f"{self._task_id} would write {name[:200]!r} through the link {str(self._root / part)!r}",
                    "another directory, or remove the link",
                )
        self.missing = [pattern for pattern in self.missing if not is_output(name, [pattern])]
        return self._root / relative

    def keep_if_edited(self, path: Path, digest: str) -> bool:
        """Return whether a local file or link exists with another digest. If so, add it to `kept`."""
        if path.is_symlink():
            local_digest = digest_of(os.readlink(bytes(path)))
        elif path.is_file():
            with path.open("rb") as file:
                local_digest = digest_of_file(file)
        else:
            return False
        if local_digest != digest:
            self.kept.append(path)
        return local_digest != digest


def _is_unsafe_path(text: str) -> bool:
    return os.path.isabs(text) or ".." in text.split("/") or "\0" in text
