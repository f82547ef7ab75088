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
class Step:
    """One step of a history. ``depth`` and ``keep`` are reduced to fit the current log."""

    action: str
    depth: int
    """The distance, in entries, from the end of the log or from the commit index."""
    sizes: tuple[int, ...]
    """The payload size of each new entry."""
    keep: int
    """How many entries to retain before a snapshot, or to commit after a received one."""
    crash: int | None
    """The disk operation to crash before, or None."""
    crash_seed: int
    """Seed for choosing the unsynced sectors that survive the crash."""


STEPS = st.builds(
    Step,
    action=st.sampled_from(
        [
            "append",
            "append",
            "replace",
            "vote",
            "take_snapshot",
            "take_snapshot",
            "receive_snapshot",
            "restart",
        ]
    ),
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
        self.was_compacted = False

    @property
    def model(self) -> Model:
        return self.store.acknowledged

    def apply(self, step: Step) -> None:
        self.disk.crash_at = None if step.crash is None else self.disk.step_count + step.crash
        try:
            getattr(self, step.action)(step)
        except SimulatedCrash:
            event(f"crash in {step.action}")
            self.crash(step.crash_seed)
        self.disk.crash_at = None
        self.was_compacted |= self.store.directory.recovered.base_index > 0

    def crash(self, crash_seed: int) -> None:
        """Crash the machine, and restart it until startup succeeds."""
        self.crashes += 1
        rng = random.Random(crash_seed)
        before = self.store
        while True:
            self.power_off(rng)
            if rng.random() < 0.3:
                self.disk.crash_at = self.disk.step_count + rng.randint(0, 12)
            try:
                self.store = Store(self.disk, snapshot_catchup_entries=rng.choice((None, 0, 3)))
                break
            except SimulatedCrash:
                event("crash during startup")
            except StorageFailed:
                assert self.disk.free_bytes is not None, "only a full disk may prevent startup"
                event("disk full during startup")
                self.disk.free_bytes = None

        self.disk.free_bytes = None
        self.disk.crash_at = None
        model = before.matching_model(self.store.directory)
        assert model is not None, (before.acknowledged, before.next, self.store.directory.recovered)
        self.store.acknowledged = model

    def power_off(self, rng: random.Random) -> None:
        survival_rate = rng.random()
        self.disk.power_off(
            choose=lambda _: rng.random() < survival_rate, names=lambda count: rng.randint(0, count)
        )

    # One method per `Step.action`.

    def append(self, step: Step) -> None:
        """Append a leader's entries, and commit some of the earlier ones."""
        last, _ = self.model.last
        current = self.model.hard_state
        entries = self.entries(last + 1, current.term, step)
        end = last + len(entries)
        commit = max(current.commit, end - step.depth)
        self.store.append(HardState(current.term, current.vote, commit), *entries)

    def replace(self, step: Step) -> None:
        """Replace an uncommitted tail by the entries of a new leader."""
        current = self.model.hard_state
        last, _ = self.model.last
        first = max(current.commit, last - step.depth) + 1
        term = current.term + 1
        self.store.append(
            HardState(term=term, vote=0, commit=current.commit), *self.entries(first, term, step)
        )

    def vote(self, step: Step) -> None:
        current = self.model.hard_state
        self.store.append(HardState(term=current.term + 1, vote=step.depth + 1, commit=current.commit))

    def take_snapshot(self, step: Step) -> None:
        """Take a snapshot of committed entries, and compact the log up to it or to an earlier entry."""
        commit = self.model.hard_state.commit
        newest = self.store.directory.snapshots.newest
        index = max(newest.index if newest is not None else 1, commit - step.depth // 2)
        terms = [item.term for entry_index, item in self.model.entries if entry_index == index]
        if terms and (newest is None or index > newest.index):
            self.store.take_snapshot(index, terms[0], step.keep)

    def receive_snapshot(self, step: Step) -> None:
        """Install a snapshot from a leader of a later term.

        The log ends before the snapshot does, or has uncommitted entries that the snapshot replaces.
        """
        current = self.model.hard_state
        index = current.commit + 1 + step.depth
        term = current.term + 1
        entries = self.entries(index + 1, term, step)
        committed_count = step.keep % (len(entries) + 1)
        hard_state = HardState(term=term, vote=0, commit=index + committed_count)
        self.store.receive_snapshot(index, term, hard_state, *entries, full=step.crash_seed % 2 == 0)

    def restart(self, step: Step) -> None:
        """Restart after a clean shutdown or, for half of the steps, after a power failure."""
        if step.depth % 2:
            self.store.directory.log.close()
            self.disk.kill_process()
            store = Store(self.disk)
            assert self.model.matches(store.directory)
            store.acknowledged = self.model
            self.store = store
        else:
            self.crash(step.crash_seed)

    @staticmethod
    def entries(first: int, term: int, step: Step) -> list[Entry]:
        return [entry(first + number, term=term, data=b"d" * size) for number, size in enumerate(step.sizes)]


@pytest.mark.ci
@settings(max_examples=150 * EFFORT)
@given(st.lists(STEPS, min_size=4, max_size=24))
def test_random_history_preserves_acknowledged_data(steps: list[Step]) -> None:
    history = History()
    for step in steps:
        history.apply(step)

    event(f"compacted: {history.was_compacted}")
    event(f"crashes: {min(history.crashes, 3)}")
    history.disk.power_off()
    assert history.model.matches(open_store(history.disk))
