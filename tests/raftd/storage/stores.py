"""A data directory on a simulated disk, and a model of its expected contents."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from raftd.raft.types import Configuration, Entry, HardState, Snapshot
from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.errors import StorageFull
from raftd.storage.identity import Identity
from raftd.storage.snapshot_files import SnapshotWriter
from tests.raftd.storage.logs import BOOTSTRAP, BOOTSTRAP_HARD_STATE, CLUSTER_ID, STORE_ID
from tests.verification.sim.disk import SimulatedDisk

SEGMENT_BYTES = 4096
VOTERS = Configuration(voters=(1, 2, 3), learners=(4,), outgoing=(1, 2))
BODY = bytes(range(256)) * 40


@dataclass(frozen=True)
class Model:
    """The expected content: the hard state, and every entry after the newest snapshot. Older entries may be missing."""

    hard_state: HardState = BOOTSTRAP_HARD_STATE
    entries: tuple[tuple[int, Entry], ...] = ((1, BOOTSTRAP),)
    last: tuple[int, int] = (1, 1)
    snapshot: int = 0

    def after(self, hard_state: HardState | None, entries: Sequence[Entry]) -> Model:
        """Return the model after an append, which overwrites any conflicting suffix."""
        indexed = [(index, item) for index, item in self.entries if not entries or index < entries[0].index]
        indexed += [(item.index, item) for item in entries]
        last = (entries[-1].index, entries[-1].term) if entries else self.last
        return replace(self, hard_state=hard_state or self.hard_state, entries=tuple(indexed), last=last)

    def after_install(self, snapshot: Snapshot, hard_state: HardState, entries: Sequence[Entry]) -> Model:
        base = Model(hard_state, (), (snapshot.index, snapshot.term), snapshot.index)
        return base.after(None, entries)

    def matches(self, directory: DataDirectory) -> bool:
        recovered = directory.recovered
        newest = directory.snapshots.newest
        snapshot_index = 0 if newest is None else newest.index
        expected = [item for index, item in self.entries if index > recovered.base_index]
        return (
            recovered.hard_state == self.hard_state
            and (recovered.last_index, recovered.term(recovered.last_index)) == self.last
            and recovered.base_index <= snapshot_index
            and snapshot_index >= self.snapshot
            and recovered.entries == expected
        )


class Store:
    """A data directory with a workload. Every step is acknowledged when it returns."""

    def __init__(self, disk: SimulatedDisk, snapshot_catchup_entries: int | None = None) -> None:
        self.disk = disk
        self.acknowledged = Model()
        self.next: Model | None = None
        """The expected content after the current step."""
        self.halfway: Model | None = None
        """The content if ``receive_snapshot`` crashes between storing the snapshot and replacing the log."""
        self.directory = open_store(disk, snapshot_catchup_entries)

    def append(self, hard_state: HardState | None, *entries: Entry) -> None:
        self.next = self.acknowledged.after(hard_state, entries)
        self.directory.log.append(hard_state, entries, sync=True)
        self._acknowledge()
        self.directory.log.preallocate_step()

    def take_snapshot(self, index: int, term: int, keep: int = 1) -> None:
        """Publish a snapshot and compact the log, keeping `keep` of the entries that it covers."""
        writer = write_snapshot(self.directory, index, term)
        self.next = replace(self.acknowledged, snapshot=index)
        self.directory.snapshots.publish(writer)
        self._acknowledge()
        self.directory.log.compact(index - keep)

    def receive_snapshot(
        self, index: int, term: int, hard_state: HardState, *entries: Entry, full: bool = False
    ) -> None:
        """Replace the log by a received snapshot. If ``full``, the disk is full until the old log is removed."""
        writer = write_snapshot(self.directory, index, term, received=True)
        self.next = self.acknowledged.after_install(writer.snapshot, hard_state, entries)
        old = self.acknowledged.hard_state
        implied_state = HardState(
            max(old.term, term), old.vote if old.term >= term else 0, max(old.commit, index)
        )
        self.halfway = self.acknowledged.after_install(writer.snapshot, implied_state, ())

        snapshot = writer.publish()
        if full:
            self.disk.free_bytes = 0
        try:
            self.directory.log.install(snapshot, hard_state, entries)
        except StorageFull:
            self.disk.free_bytes = None
            self.directory.log.install(snapshot, hard_state, entries)
        self.disk.free_bytes = None
        self._acknowledge()

    def matching_model(self, directory: DataDirectory) -> Model | None:
        """Return the allowed model that the directory matches after a crash, or None."""
        allowed = (self.acknowledged, self.next, self.halfway)
        return next((model for model in allowed if model is not None and model.matches(directory)), None)

    def _acknowledge(self) -> None:
        assert self.next is not None
        self.acknowledged = self.next
        self.next = None
        self.halfway = None


def write_snapshot(
    directory: DataDirectory, index: int, term: int, *, received: bool = False
) -> SnapshotWriter:
    writer = directory.snapshots.begin(index, term, VOTERS, received=received)
    for start in range(0, len(BODY), 3000):
        writer.write(BODY[start : start + 3000])
    writer.finish()
    return writer


def open_store(disk: SimulatedDisk, snapshot_catchup_entries: int | None = None) -> DataDirectory:
    return DataDirectory.open(
        "/data", fs=disk, segment_bytes=SEGMENT_BYTES, snapshot_catchup_entries=snapshot_catchup_entries
    )


def new_disk() -> SimulatedDisk:
    disk = SimulatedDisk()
    init_directory(
        "/data",
        Identity(CLUSTER_ID, STORE_ID, "n1"),
        BOOTSTRAP_HARD_STATE,
        [BOOTSTRAP],
        fs=disk,
        segment_bytes=SEGMENT_BYTES,
    )
    return disk


def reopen_store(disk: SimulatedDisk) -> DataDirectory:
    disk.power_off()
    return open_store(disk)
