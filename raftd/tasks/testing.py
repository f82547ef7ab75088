"""A test harness that runs task kinds in-process, without a node."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from raftd.base.digests import digest_of
from raftd.base.paths import is_file
from raftd.tasks.context import AttemptCancelled, TaskContext, set_current_context
from raftd.tasks.kind import Result, TaskKind

__all__ = ["LocalSlot"]


class LocalSlot:
    """Runs task kinds and records their progress.

    It exercises a kind's function and argument validation, but does not start a process, capture output or apply
    limits.

    Args:
        directory: holds working directories and blobs; created if necessary.
        stop_at: the progress, from 0 to 1, at which to cancel the task; None to run it to completion.

    Attributes:
        progressed: the (fraction, message) of each progress report, in order.
        output_files: the digests of the last task's output files, by name.
    """

    def __init__(self, directory: Path, *, stop_at: float | None = None) -> None:
        self.progressed: list[tuple[float, str]] = []
        self.output_files: dict[str, str] = {}
        self._link = _LocalLink(directory, self._record_progress)
        self._stop_at = stop_at
        self._context: TaskContext | None = None
        directory.mkdir(parents=True, exist_ok=True)

    def run(
        self,
        kind: TaskKind,
        *args: str,
        payload: bytes = b"",
        attempt: int = 1,
        fencing_token: str = "1.1",
        array_index: int | None = None,
        files: Mapping[str, Path] | None = None,
    ) -> Result:
        """Validate the arguments, run the task and return its result. Its exceptions propagate.

        Args:
            files: the task's input files, by name.

        Raises:
            ValueError: the kind runs an external program, which requires a node.
        """
        if kind.program is not None:
            raise ValueError(
                f"{kind.name} is a program, which LocalSlot cannot run; test what kind.program(args) returns"
            )
        kind.check(args)
        self._link.run_count += 1
        context = self._context = TaskContext(
            self._link,
            task_id=f"t{self._link.run_count}",
            attempt=attempt,
            fencing_token=fencing_token,
            array_index=array_index,
            payload=payload,
            files={name: self._link.store_blob(path) for name, path in (files or {}).items()},
        )
        previous_cwd = Path.cwd()
        set_current_context(context)
        try:
            if kind.workdir:
                os.chdir(context.workdir)
            result = kind.run(context, args)
            self.output_files = {name: digest for name, (digest, *_) in context._output_files.items()}
            return result
        finally:
            set_current_context(None)
            os.chdir(previous_cwd)

    def blob(self, digest: str) -> bytes:
        """Return a stored blob's contents."""
        return self._link.fetch_blob(digest).read_bytes()

    def put(self, data: bytes) -> str:
        """Store an input blob and return its digest."""
        return self._link.store_blob(data)

    def _record_progress(self, fraction: float, message: str) -> None:
        """Record progress, and cancel the task if it has reached ``stop_at``."""
        self.progressed.append((fraction, message))
        if self._stop_at is not None and fraction >= self._stop_at and self._context is not None:
            self._context.cancelled = True
            raise AttemptCancelled("the attempt was stopped")


@dataclass
class _LocalLink:
    """A `raftd.tasks.context.Link` that keeps blobs and working directories in one directory."""

    directory: Path
    on_progress: Callable[[float, str], None]
    run_count: int = 0

    def progress(self, fraction: float, message: str) -> None:
        """Forward a progress report."""
        self.on_progress(fraction, message)

    def fetch_blob(self, digest: str) -> Path:
        """Return a stored blob's path."""
        path = self.directory / f"{digest}.blob"
        if not is_file(path):
            raise OSError(f"blob {digest} does not exist")
        return path

    def store_blob(
        self, source: bytes | Path, *, is_intermediate: bool = False, is_temporary: bool = False
    ) -> str:
        """Store a blob and return its digest."""
        data = source if isinstance(source, bytes) else source.read_bytes()
        digest = digest_of(data)
        (self.directory / f"{digest}.blob").write_bytes(data)
        return digest

    def report_claim(self, size_bytes: int) -> None:
        """Ignore a claim on disk space."""

    def make_workdir(self) -> Path:
        """Create a directory for this run. It is kept so that the test can inspect it."""
        workdir = self.directory / f"run-{self.run_count}"
        workdir.mkdir()
        return workdir.absolute()
