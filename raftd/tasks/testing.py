"""A slot for tests of task kinds: runs a kind in the calling process, without a node."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from raftd.base.digests import digest_of
from raftd.tasks.context import TaskCancelled, TaskContext, set_current_context
from raftd.tasks.kind import Result, TaskKind


class LocalSlot:
    """Runs task kinds and records their progress.

    It tests the function of a kind and its check of the arguments. It does not start a process, capture output or apply
    limits.

    Args:
        directory: for working directories and blobs; created if necessary.
        stop_at: the progress at which to cancel the task, from 0 to 1; None to let it run to its end.

    Attributes:
        progressed: fraction and message of each progress report, in order.
        output_files: the digests of the files that the last task has returned, by name.
    """

    def __init__(self, directory: Path, *, stop_at: float | None = None) -> None:
        self.progressed: list[tuple[float, str]] = []
        self.output_files: dict[str, str] = {}
        self._directory = directory
        self._stop_at = stop_at
        self._runs = 0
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
        """Check the arguments, then run the task. Return its result, or raise its exception.

        Args:
            files: the input files of the task, by name.

        Raises:
            ValueError: the kind is a program, which only a node can run.
        """
        if kind.program is not None:
            raise ValueError(
                f"{kind.name} is a program, which LocalSlot cannot run; test what kind.program(args) returns"
            )
        kind.check(args)
        self._runs += 1
        context = self._context = TaskContext(
            self,
            task_id=f"t{self._runs}",
            attempt=attempt,
            fencing_token=fencing_token,
            array_index=array_index,
            payload=payload,
            files={name: self.store_blob(path) for name, path in (files or {}).items()},
        )
        previous_cwd = Path.cwd()
        set_current_context(context)
        try:
            if kind.workdir:
                os.chdir(context.workdir)
            result = kind.run(context, args)
            self.output_files = {name: digest for name, (digest, *_) in context.output_files.items()}
            return result
        finally:
            set_current_context(None)
            os.chdir(previous_cwd)

    def blob(self, digest: str) -> bytes:
        """Return the bytes of a stored blob."""
        return self.fetch_blob(digest).read_bytes()

    def put(self, data: bytes) -> str:
        """Store a blob for a task, and return its digest."""
        return self.store_blob(data)

    # --- methods that a context calls (raftd.tasks.context.Link) ------------------------------------------------------

    def progress(self, fraction: float, message: str) -> None:
        """Record progress, and cancel the task if it has reached ``stop_at``."""
        self.progressed.append((fraction, message))
        if self._stop_at is not None and fraction >= self._stop_at and self._context is not None:
            self._context.cancelled = True
            raise TaskCancelled("the attempt was stopped")

    def fetch_blob(self, digest: str) -> Path:
        """Return the file of a blob."""
        path = self._directory / f"{digest}.blob"
        if not path.is_file():
            raise OSError(f"blob {digest} does not exist")
        return path

    def store_blob(self, source: bytes | Path) -> str:
        """Store a blob and return its digest."""
        data = source if isinstance(source, bytes) else source.read_bytes()
        digest = digest_of(data)
        (self._directory / f"{digest}.blob").write_bytes(data)
        return digest

    def make_workdir(self) -> Path:
        """Create a directory for this run. It is not removed, so that a test can look at it."""
        workdir = self._directory / f"run-{self._runs}"
        workdir.mkdir()
        return workdir.absolute()
