"""Nodes whose logs can be corrupted, salvaged and merged."""

from __future__ import annotations

import random
from collections.abc import Sequence

from raftd.backup.log_merge import MergedLog, merge_logs
from raftd.backup.salvage_log import START, EntryId, SalvagedLog, salvage_log
from raftd.raft.types import Entry, HardState
from raftd.storage.segment import SECTOR_BYTES
from raftd.storage.wal import Wal
from tests.raftd.storage.logs import BOOTSTRAP, CLUSTER_ID, STORE_ID, entry, make_log, reopen
from tests.verification.sim.disk import SimulatedDisk


def large_entry(index: int, term: int) -> Entry:
    """Return an entry whose record fills sectors that no other entry shares."""
    return entry(index, term, b"<%d.%d>" % (term, index) * 80)


class Node:
    """One node with a real log on a simulated disk. ``write`` also persists ``term`` and ``commit``."""

    def __init__(self, number: int) -> None:
        self.disk = SimulatedDisk()
        self.store_id = STORE_ID + number
        make_log(self.disk, store_id=self.store_id)
        self.wal: Wal = reopen(self.disk, store_id=self.store_id)[0]
        self.log = [BOOTSTRAP]
        self.term = 1
        self.commit = 1
        self.match_index: dict[int, int] = {}
        """A leader's highest replicated index, by store id."""

    @property
    def last(self) -> tuple[int, int]:
        return self.log[-1].term, self.log[-1].index

    def write(self, *entries: Entry) -> None:
        """Append entries, replacing any at the same indexes."""
        if entries:
            self.log = [*self.log[: entries[0].index - 1], *entries]
        self.wal.append(HardState(term=self.term, vote=0, commit=self.commit), entries, sync=True)
        self.wal.acknowledge()

    def lead(self, term: int) -> None:
        """Become the leader of a term and append its first entry."""
        self.term = term
        self.match_index = {}
        self.write(large_entry(len(self.log) + 1, term))

    def salvage(self) -> SalvagedLog:
        return salvage_log(
            self.disk, "/log", cluster_id=CLUSTER_ID, store_id=self.store_id, mark_path="/log-end"
        )

    def segments(self) -> list[str]:
        return [f"/log/{name}" for name in self.disk.listdir("/log") if name.endswith(".wal")]

    def flip_bit(self, rng: random.Random) -> None:
        """Flip one bit of the log."""
        path = rng.choice(self.segments())
        self.disk.flip_bit(path, rng.randrange(8 * len(self.disk.read(path))))

    def corrupt(self, index: int) -> bool:
        """Overwrite a sector of an entry's data. Return False if it is already corrupt."""
        data = b"".join(self.log[index - 1].data.partition(b">")[:2])  # the first "<term.index>"
        matches = [(path, self.disk.read(path).find(data)) for path in self.segments()]
        path, offset = max(matches, key=lambda match: match[1])
        if offset > 0:
            self.disk.overwrite(path, b"?" * SECTOR_BYTES, offset // SECTOR_BYTES * SECTOR_BYTES)
        return offset > 0

    def lose_last_sector(self, fill: bytes = b"\0") -> None:
        """Fill the log's last sector with this byte. Zeros make it look unwritten."""
        path = self.segments()[-1]
        end = len(self.disk.read(path).rstrip(b"\0"))
        self.disk.overwrite(path, fill * SECTOR_BYTES, (end - 1) // SECTOR_BYTES * SECTOR_BYTES)


def lossless_merge(log: Sequence[Entry], base: EntryId = START) -> MergedLog:
    """Return the expected result of a lossless merge."""
    return MergedLog(base, tuple(log), lost_index=0, end_index=log[-1].index)


def merge_nodes(*nodes: Node, snapshots: Sequence[EntryId] = ()) -> MergedLog:
    return merge_logs([node.salvage() for node in nodes], snapshots)
