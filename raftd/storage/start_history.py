"""The start history, which detects a data directory that was rolled back to a stale copy.

Every start of a store has a random *start id*. ``own-starts.json`` lists this store's start ids, each persisted
before it appears in a message. ``starts.json`` holds each peer's latest start, persisted before any message from that
start is handled. The original directory therefore contains every start that any member has seen. A directory that is
missing one is stale, no matter how often it is restarted (see docs/internals/raft.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftd.base.filesystem import FileSystem
from raftd.storage.errors import CorruptStore, storage_errors
from raftd.storage.identity import decode_json, encode_json, read_file, replace_file

STARTS_FILE = "starts.json"
OWN_STARTS_FILE = "own-starts.json"


class Start(NamedTuple):
    """A store's latest start, as seen by another member.

    Attributes:
        incarnation: the highest incarnation seen; 0 if unknown.
        start_id: the random id of the start; 0 if unknown.
    """

    incarnation: int = 0
    start_id: int = 0


class StartHistory:
    """The starts recorded in a data directory. Not thread-safe.

    Args:
        incarnation: the directory's last persisted incarnation.

    Raises:
        CorruptStore: a file is corrupt.
        OSError: a file cannot be read.

    Attributes:
        own_start_ids: maps the id of each of this store's starts to its first incarnation.
    """

    def __init__(self, fs: FileSystem, directory: str, incarnation: int) -> None:
        self._fs = fs
        self._directory = directory
        self._incarnation = incarnation
        self._incarnations = self._read(STARTS_FILE, "starts")
        self._start_ids = self._read(STARTS_FILE, "start_ids")
        # Ignore starts with a higher incarnation. Either they crashed before sending anything, or a copy without this
        # file was restored over the directory, and they do not match the other files.
        starts = self._read(OWN_STARTS_FILE, "starts")
        self.own_start_ids = {start_id: first for start_id, first in starts.items() if first <= incarnation}

    def record_start(self, start_id: int) -> None:
        """Persist a start of this store. Call this before writing its incarnation. Raises ``StorageFailed``."""
        self.own_start_ids[start_id] = self._incarnation + 1
        self._write(OWN_STARTS_FILE, starts=self.own_start_ids)

    def predates(self, seen: Start) -> bool:
        """Return whether this directory is older than a start that a peer has seen."""
        return seen.incarnation > self._incarnation or seen.start_id not in (0, *self.own_start_ids)

    def latest(self, store_id: int) -> Start:
        """Return the latest known start of another store."""
        return Start(self._incarnations.get(store_id, 0), self._start_ids.get(store_id, 0))

    def record(self, store_id: int, start: Start) -> None:
        """Persist another store's latest start. Blocks on disk I/O only if it has changed.

        Raises:
            StorageFailed: the file cannot be written, for example because the disk is full.
        """
        if start == self.latest(store_id):
            return
        incarnations = {**self._incarnations, store_id: start.incarnation}
        start_ids = {**self._start_ids, store_id: start.start_id}
        self._write(STARTS_FILE, starts=incarnations, start_ids=start_ids)
        self._incarnations, self._start_ids = incarnations, start_ids

    def _read(self, name: str, table: str) -> dict[int, int]:
        path = f"{self._directory}/{name}"
        fields = decode_json(path, read_file(self._fs, path)) if self._fs.exists(path) else {}
        try:
            return {int(key, 16): int(value) for key, value in fields.get(table, {}).items()}
        except (ValueError, TypeError, AttributeError) as error:
            raise CorruptStore(path, 0, f"invalid {table}: {error}") from error

    def _write(self, name: str, **tables: Mapping[int, int]) -> None:
        fields = {table: {f"{key:016x}": rows[key] for key in rows} for table, rows in tables.items()}
        with storage_errors(f"writing {self._directory}/{name}"):
            replace_file(self._fs, self._directory, name, encode_json(fields))
