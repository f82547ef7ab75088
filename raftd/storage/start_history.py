"""The starts of this store, and the latest start of every other store that this node has heard from.

Each start of a store has a random number. ``own-starts.json`` has all numbers of this store, and each is durable before
a message contains it. ``starts.json`` has the latest start of each other store, and is durable before this node handles
a message of that start. So the original directory of a store contains every start that a member knows. A directory that
lacks one is an old copy, however often it is started (docs/internals/raft.md, "An old copy has no vote").
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftd.base.filesystem import FileSystem
from raftd.storage.errors import CorruptStore, StorageFailed
from raftd.storage.identity import decode_json, encode_json, read_file, replace_file

STARTS_FILE = "starts.json"
OWN_STARTS_FILE = "own-starts.json"


class Start(NamedTuple):
    """What a member knows about the latest start of a store.

    Attributes:
        incarnation: the highest incarnation; 0 if it knows none.
        number: the random number of the start; 0 if it knows none.
    """

    incarnation: int = 0
    number: int = 0


class StartHistory:
    """The starts that a data directory knows. Use it from one thread.

    Args:
        fs: the file system.
        directory: the data directory.
        incarnation: the incarnation that was last written in this directory.

    Raises:
        CorruptStore: a file is damaged.
        OSError: a file cannot be read.

    Attributes:
        own: the numbers of all starts of this store, and the incarnation with which each began.
    """

    def __init__(self, fs: FileSystem, directory: str, incarnation: int) -> None:
        self._fs = fs
        self._directory = directory
        self._incarnation = incarnation
        self._incarnations = self._read(STARTS_FILE, "starts")
        self._numbers = self._read(STARTS_FILE, "numbers")
        # A start with a higher incarnation has crashed before it sent anything. Or a copy that does not have this file
        # was put back over the directory: then the start does not belong to the other files.
        own = self._read(OWN_STARTS_FILE, "starts")
        self.own = {number: first for number, first in own.items() if first <= incarnation}

    def record_start(self, number: int) -> None:
        """Record a start of this store durably, before its incarnation is written. Raises ``StorageFailed``."""
        self.own[number] = self._incarnation + 1
        self._write(OWN_STARTS_FILE, starts=self.own)

    def predates(self, known: Start) -> bool:
        """Return whether this directory, which has not begun a new start, is older than a start of its store."""
        return known.incarnation > self._incarnation or (known.number != 0 and known.number not in self.own)

    def latest(self, store_id: int) -> Start:
        """Return the latest known start of another store."""
        return Start(self._incarnations.get(store_id, 0), self._numbers.get(store_id, 0))

    def record(self, store_id: int, start: Start) -> None:
        """Remember the latest start of another store durably. This waits for the disk only if the start is new.

        Raises:
            StorageFailed: the file cannot be written, for example because the disk is full.
        """
        if start == self.latest(store_id):
            return
        incarnations = {**self._incarnations, store_id: start.incarnation}
        numbers = {**self._numbers, store_id: start.number}
        self._write(STARTS_FILE, starts=incarnations, numbers=numbers)
        self._incarnations, self._numbers = incarnations, numbers

    def _read(self, name: str, table: str) -> dict[int, int]:
        path = f"{self._directory}/{name}"
        fields = decode_json(path, read_file(self._fs, path)) if self._fs.exists(path) else {}
        try:
            return {int(key, 16): int(value) for key, value in fields.get(table, {}).items()}
        except (ValueError, TypeError, AttributeError) as error:
            raise CorruptStore(path, 0, f"invalid {table}: {error}") from error

    def _write(self, name: str, **tables: Mapping[int, int]) -> None:
        fields = {table: {f"{key:016x}": rows[key] for key in rows} for table, rows in tables.items()}
        try:
            replace_file(self._fs, self._directory, name, encode_json(fields))
        except OSError as error:
            raise StorageFailed(f"writing {self._directory}/{name}", error) from error
