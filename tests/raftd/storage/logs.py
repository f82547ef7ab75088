"""Small logs on a simulated disk, and a model of their expected contents."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from raftd.raft.types import Entry, EntryType, HardState
from raftd.storage.replay import RecoveredLog
from raftd.storage.wal import Wal, create_log, open_log
from tests.verification.sim.disk import SimulatedDisk

CLUSTER_ID = 0xC1
STORE_ID = 0x51
SEGMENT_BYTES = 4096
BOOTSTRAP = Entry(term=1, index=1, type=EntryType.CONFIGURATION, data=b"bootstrap")
BOOTSTRAP_HARD_STATE = HardState(term=1, vote=0, commit=1)


def entry(index: int, term: int = 1, data: bytes | None = None) -> Entry:
    """Return a NORMAL entry whose data contains its index and term."""
    return Entry(term, index, EntryType.NORMAL, b"%d.%d" % (term, index) if data is None else data)


@dataclass(frozen=True, slots=True)
class LogContent:
    """The expected content of a log, as ``RecoveredLog`` reports it."""

    hard_state: HardState
    entries: tuple[Entry, ...]

    def after(self, hard_state: HardState | None, entries: Sequence[Entry]) -> LogContent:
        """Return the content after an append, which overwrites any conflicting suffix."""
        prefix = self.entries[: entries[0].index - 1] if entries else self.entries
        return replace(self, hard_state=hard_state or self.hard_state, entries=(*prefix, *entries))


BOOTSTRAP_CONTENT = LogContent(BOOTSTRAP_HARD_STATE, (BOOTSTRAP,))


def content(recovered: RecoveredLog) -> LogContent:
    return LogContent(recovered.hard_state, tuple(recovered.entries))


def make_log(disk: SimulatedDisk, *, store_id: int = STORE_ID, segment_bytes: int = SEGMENT_BYTES) -> None:
    """Create a log in /log that contains the bootstrap entry."""
    if not disk.exists("/log"):
        disk.mkdir("/log")
        disk.fsync_dir("")
    create_log(
        disk,
        "/log",
        cluster_id=CLUSTER_ID,
        store_id=store_id,
        hard_state=BOOTSTRAP_HARD_STATE,
        entries=[BOOTSTRAP],
        segment_bytes=segment_bytes,
    )


def reopen(
    disk: SimulatedDisk, *, store_id: int = STORE_ID, segment_bytes: int = SEGMENT_BYTES
) -> tuple[Wal, RecoveredLog]:
    return open_log(
        disk,
        "/log",
        cluster_id=CLUSTER_ID,
        store_id=store_id,
        segment_bytes=segment_bytes,
        mark_path="/log-end",
    )


Step = tuple[HardState | None, tuple[Entry, ...]]

WORKLOAD: tuple[Step, ...] = (
    (HardState(term=2, vote=7, commit=1), ()),
    (None, (entry(2, term=2), entry(3, term=2), entry(4, term=2))),
    # Overwrites entry 4 with whole sectors of zeros, which look like unused space.
    (
        HardState(term=3, vote=0, commit=2),
        (entry(4, term=3, data=bytes(1200)), entry(5, term=3, data=b"x" * 700)),
    ),
    (HardState(term=3, vote=9, commit=3), (entry(6, term=3),)),
    (None, (entry(7, term=3, data=b"y" * 2000),)),  # does not fit, so the log rolls over to a new segment
    (HardState(term=4, vote=0, commit=5), (entry(6, term=4), entry(7, term=4))),
    (None, (entry(8, term=4, data=b"z" * 6000),)),  # larger than a segment
    (HardState(term=5, vote=3, commit=8), ()),
    (None, (entry(9, term=5, data=bytes(1500)),)),
    (None, (entry(10, term=5), entry(11, term=5))),
)
"""Writes for crash tests: votes, replaced entries, new segments, a very large entry, and sectors of zeros."""


def run_workload(wal: Wal, acknowledged: list[LogContent], steps: Sequence[Step] = WORKLOAD) -> None:
    """Append every step. Add the expected content to ``acknowledged`` after each one."""
    for hard_state, entries in steps:
        wal.append(hard_state, entries, sync=True)
        wal.acknowledge()
        acknowledged.append(acknowledged[-1].after(hard_state, entries))
        wal.preallocate_step()
