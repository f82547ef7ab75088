"""The record of what the cluster has acknowledged. It is stored on the host, so it survives the cuts."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import msgspec


class Promise(msgspec.Struct, frozen=True):
    """An acknowledgement that a client has received.

    Attributes:
        kind: selects the check in `workloads`.
        name: the name of the task, map or blob, which also determines its data.
        attempt_count: how many attempts a task had when it was reported as succeeded.
    """

    kind: Literal["task", "success", "files", "stdout", "download", "streams", "output", "calls", "blob"]
    name: str
    task_id: str = ""
    attempt_count: int = 0


class Ledger(msgspec.Struct):
    """Everything that one boot passes on to the next.

    Attributes:
        audited_count: how many of the promises have been verified after a cut.
        backed_up_count: how many of them precede the last successful backup.
        is_restored: whether the next boot must audit a cluster that was restored from this backup.
        interrupted: the arguments of the running command, which the next boot must rerun.
    """

    promises: list[Promise] = []
    audited_count: int = 0
    backed_up_count: int = 0
    is_restored: bool = False
    interrupted: tuple[str, ...] = ()


class LedgerFile:
    """Stores the ledger. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "ledger.json"
        self._lock = threading.Lock()

    def read(self) -> Ledger:
        """Return the current ledger."""
        return msgspec.json.decode(self._path.read_bytes(), type=Ledger) if self._path.exists() else Ledger()

    @contextmanager
    def update(self) -> Iterator[Ledger]:
        """Yield the ledger, and then save it atomically."""
        with self._lock:
            ledger = self.read()
            yield ledger
            draft = self._path.with_suffix(".new")
            draft.write_bytes(msgspec.json.encode(ledger))
            draft.replace(self._path)
