"""Random histories of a store: appends, truncations, snapshots, compactions and crashes, in any order.

The fixed workload of ``test_compaction`` crashes at every step. These histories crash at some steps, and continue with
the recovered store.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from raftd.raft.types import Entry, HardState
from raftd.storage.errors import StorageFailed
from tests.raftd.storage.logs import entry
from tests.raftd.storage.stores import Model, Store, new_disk, open_store
from tests.support import EFFORT
from tests.verification.sim.disk import SimulatedCrash


@dataclass(frozen=True)
class Move:
    """One step of a history. ``depth`` and ``keep`` are reduced to fit the current log."""

    what: str
    depth: int
    sizes: tuple[int, ...]
    keep: int
    crash: int | None
    """The disk operation to crash before, or None."""
    crash_seed: int
    """Seed for choosing the unsynced sectors that survive the crash."""


MOVES = st.builds(
    Move,
    what=st.sampled_from(["append", "append", "replace", "vote", "take", "take", "receive", "restart"]),
    depth=st.integers(0, 9),
    sizes=st.lists(st.sampled_from([0, 10, 600, 1500, 2600, 5000]), max_size=4).map(tuple),
    keep=st.integers(0, 4),
    crash=st.one_of(st.none(), st.none(), st.integers(0, 30)),
    crash_seed=st.integers(0, 999),
)


class History:
    """A store, the steps that Raft allows next, and the expected content."""

    def __init__(self) -> None:
        self.disk = new_disk()
        self.store = Store(self.disk)
        self.crashes = 0
        self.purged = False

    @property
    def model(self) -> Model:
        return self.store.acknowledged

    def make(self, move: Move) -> None:
        self.disk.crash_at = None if move.crash is None else self.disk.step_count + move.crash
        try:
            getattr(self, move.what)(move)
        except SimulatedCrash:
            event(f"crash in {move.what}")
            self.crash(move.crash_seed)
        self.disk.crash_at = None
        self.purged |= self.store.directory.recovered.base_index > 0

    def crash(self, crash_seed: int) -> None:
        """Crash the machine, and restart it until startup succeeds."""
        self.crashes += 1
        source = random.Random(crash_seed)
        before = self.store
        while True:
            self.power_off(source)
            if source.random() < 0.3:
                self.disk.crash_at = self.disk.step_count + source.randint(0, 12)
            try:
                self.store = Store(self.disk, snapshot_catchup_entries=source.choice((None, 0, 3)))
                break
            except SimulatedCrash:
                event("crash in a start")
            except StorageFailed:
                assert self.disk.free_bytes is not None, "only a full disk may prevent a start"
                event("no room for a start")
                self.disk.free_bytes = None
        self.disk.free_bytes = None
        self.disk.crash_at = None
        found = before.matching_model(self.store.directory)
        assert found is not None, (before.acknowledged, before.next, self.store.directory.recovered)
        self.store.acknowledged = found

    def power_off(self, source: random.Random) -> None:
        share = source.random()
        self.disk.power_off(lambda _: source.random() < share, lambda count: source.randint(0, count))

    # The steps.

    def append(self, move: Move) -> None:
        """Append a leader's entries, and commit some of the earlier ones."""
        last = self.model.last[0]
        old = self.model.hard_state
        entries = self.entries(last + 1, old.term, move)
        end = last + len(entries)
        commit = max(old.commit, end - move.depth)
        self.store.append(HardState(old.term, old.vote, commit), *entries)

    def replace(self, move: Move) -> None:
        """Replace an uncommitted tail by the entries of a new leader."""
        old = self.model.hard_state
        first = max(old.commit, self.model.last[0] - move.depth) + 1
        term = old.term + 1
        self.store.append(HardState(term, 0, old.commit), *self.entries(first, term, move))

    def vote(self, move: Move) -> None:
        old = self.model.hard_state
        self.store.append(HardState(old.term + 1, move.depth + 1, old.commit))

    def take(self, move: Move) -> None:
        """Take a snapshot of committed entries, and compact the log up to it or to an earlier entry."""
        commit = self.model.hard_state.commit
        newest = self.store.directory.snapshots.newest
        index = max(newest.index if newest is not None else 1, commit - move.depth // 2)
        found = [item.term for at, item in self.model.entries if at == index]
        if found and (newest is None or index > newest.index):
            self.store.take(index, found[0], move.keep)

    def receive(self, move: Move) -> None:
        """Install a snapshot from a leader of a later term.

        The log ends before the snapshot does, or has uncommitted entries that the snapshot replaces.
        """
        old = self.model.hard_state
        index = old.commit + 1 + move.depth
        term = old.term + 1
        entries = self.entries(index + 1, term, move)
        hard_state = HardState(term, 0, index + move.keep % (len(entries) + 1))
        self.store.receive(index, term, hard_state, *entries, full=move.crash_seed % 2 == 0)

    def restart(self, move: Move) -> None:
        if move.depth % 2:
            self.store.directory.log.close()
            self.disk.kill_process()
            found = Store(self.disk)
            assert self.model.matches(found.directory)
            found.acknowledged = self.model
            self.store = found
        else:
            self.crash(move.crash_seed)

    @staticmethod
    def entries(first: int, term: int, move: Move) -> list[Entry]:
        return [entry(first + number, term, b"d" * size) for number, size in enumerate(move.sizes)]


@pytest.mark.ci
@settings(max_examples=150 * EFFORT)
@given(st.lists(MOVES, min_size=4, max_size=24))
def test_no_history_loses_anything_acknowledged(moves: list[Move]) -> None:
    history = History()
    for move in moves:
        history.make(move)
    event(f"purged: {history.purged}")
    event(f"crashes: {min(history.crashes, 3)}")
    history.disk.power_off()
    assert history.model.matches(open_store(history.disk))
