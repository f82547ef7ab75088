"""No acknowledged record is lost in a crash at any workload step, whichever sectors survive.

A step is one disk operation, and `WORKLOAD` is a fixed series of appends. A new log contains only entry 1.
``disk.power_off()`` discards everything unsynced, except for the sectors that ``choose`` selects and the directory
operations (create, rename, unlink) that ``names`` keeps.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import pytest

from raftd.raft.types import HardState
from raftd.storage.replay import RecoveredLog
from raftd.storage.segment import SECTOR_BYTES
from tests.raftd.storage.crashes import surviving_sectors
from tests.raftd.storage.logs import (
    BOOTSTRAP_CONTENT,
    WORKLOAD,
    LogContent,
    content,
    entry,
    make_log,
    reopen,
    run_workload,
)
from tests.verification.sim.disk import Choose, SimulatedCrash, SimulatedDisk


def keep_all(operation_count: int) -> int:
    return operation_count


def keep_none(_operation_count: int) -> int:
    return 0


def run_until_crash(step: int | None) -> tuple[SimulatedDisk, list[LogContent], int]:
    """Run the workload and crash before disk operation ``step``.

    Return the disk, the log's content initially and after each acknowledged append, and the workload's first step.
    """
    disk = SimulatedDisk()
    make_log(disk)
    acknowledged = [BOOTSTRAP_CONTENT]
    first_step = disk.step_count
    disk.crash_at = step
    try:
        wal, recovered = reopen(disk)
        assert content(recovered) == BOOTSTRAP_CONTENT
        run_workload(wal, acknowledged)
    except SimulatedCrash:
        assert step is not None
    return disk, acknowledged, first_step


def allowed_contents(acknowledged: list[LogContent]) -> list[LogContent]:
    """Return the allowed contents: everything acknowledged, with or without the unfinished append."""
    allowed = [acknowledged[-1]]
    finished_count = len(acknowledged) - 1
    if finished_count < len(WORKLOAD):
        hard_state, entries = WORKLOAD[finished_count]
        allowed.append(acknowledged[-1].after(hard_state, entries))
    return allowed


def recover(disk: SimulatedDisk) -> RecoveredLog:
    _, recovered = reopen(disk)
    return recovered


def all_steps() -> range:
    disk, _, first_step = run_until_crash(None)
    return range(first_step, disk.step_count + 1)


def sector_subsets(step: int) -> list[Choose]:
    """Return subsets of the sectors that are unsynced at this step, as predicates."""
    disk, _, _ = run_until_crash(step)
    return list(surviving_sectors(disk.pending_sectors(), seed=step))


@pytest.mark.parametrize("surviving_names", [keep_none, keep_all])
def test_crash_at_any_step_preserves_acknowledged_records(surviving_names: Callable[[int], int]) -> None:
    torn_count = 0
    for step in all_steps():
        for keep_sector in sector_subsets(step):
            disk, acknowledged, _ = run_until_crash(step)
            disk.power_off(choose=keep_sector, names=surviving_names)
            _, recovered = reopen(disk)
            assert content(recovered) in allowed_contents(acknowledged), disk.trace[-3:]
            if recovered.torn_tail is not None:
                torn_count += 1
    assert torn_count > 20, "too few crashes left a torn record"


def test_recovered_log_accepts_durable_appends() -> None:
    for step in all_steps():
        for keep_sector in sector_subsets(step)[:12]:  # a sample
            disk, _, _ = run_until_crash(step)
            disk.power_off(choose=keep_sector, names=keep_all)
            wal, recovered = reopen(disk)
            before = content(recovered)

            index = len(before.entries) + 1
            new_entries = (entry(index, term=9, data=b"m" * 900), entry(index + 1, term=9))
            hard_state = HardState(term=9, vote=1, commit=before.hard_state.commit)
            wal.append(hard_state, new_entries, sync=True)
            disk.power_off()
            assert content(recover(disk)) == before.after(hard_state, new_entries)


def test_recovered_records_survive_second_crash() -> None:
    """A killed process leaves records only in the page cache. The next start must make them durable."""
    for step in all_steps():
        disk, acknowledged, _ = run_until_crash(step)
        disk.kill_process()
        _, recovered = reopen(disk)
        after_restart = content(recovered)
        assert after_restart in allowed_contents(acknowledged)
        disk.power_off()
        assert content(recover(disk)) == after_restart, disk.trace[-3:]


def test_crash_during_recovery_loses_nothing() -> None:
    for step in all_steps():
        disk, acknowledged, _ = run_until_crash(step)
        disk.power_off(choose=lambda sector: sector % 2 == 0, names=keep_all)

        # Crash the recovery too, one step later each time, until it completes.
        recovered = None
        for steps in range(20):
            disk.crash_at = disk.step_count + steps
            try:
                _, recovered = reopen(disk)
                break
            except SimulatedCrash:
                disk.power_off(choose=lambda sector: sector % 2 == 1, names=keep_all)
        assert recovered is not None
        assert content(recovered) in allowed_contents(acknowledged)


def test_torn_tail_is_truncated_and_reported() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.crash_at = disk.step_count + 1  # between the write and its sync
    with pytest.raises(SimulatedCrash):
        wal.append(None, [entry(2, term=1, data=b"d" * 1200)], sync=True)
    disk.power_off(choose=lambda sector: sector == 1)

    _, recovered = reopen(disk)
    assert content(recovered) == BOOTSTRAP_CONTENT
    assert recovered.torn_tail is not None

    # The header and the bootstrap entry take two sectors. Only the torn record's second sector survived.
    assert recovered.torn_tail.offset == 2 * SECTOR_BYTES
    assert recovered.torn_tail.end == 4 * SECTOR_BYTES

    disk.power_off()
    assert recover(disk).torn_tail is None, "the removal of the torn tail must be durable"


def test_log_creation_is_atomic() -> None:
    is_created = False
    # Steps 0 and 1 create the directory. The range extends past the last step, so the final runs do not crash.
    for step in range(2, 40):
        disk = SimulatedDisk()
        disk.crash_at = step
        with suppress(SimulatedCrash):
            make_log(disk)
            is_created = True
        disk.power_off(choose=lambda sector: sector % 2 == 0, names=keep_all)

        names = disk.listdir("/log") if disk.exists("/log") else []
        if any(name.endswith(".wal") for name in names):
            assert content(recover(disk)) == BOOTSTRAP_CONTENT
        else:
            assert not is_created
    assert is_created


def test_commit_index_write_is_deferred_to_next_record() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(None, [entry(2)], sync=True)

    def count_log_operations() -> int:
        return sum(path.startswith("/log/") for _, path in disk.trace)

    before = count_log_operations()
    wal.append(HardState(term=1, vote=0, commit=2), (), sync=False)
    assert count_log_operations() == before
    wal.append(None, [entry(3)], sync=True)
    assert count_log_operations() == before + 2  # one write and one sync
    disk.power_off()
    assert recover(disk).hard_state == HardState(term=1, vote=0, commit=2)


def test_close_writes_deferred_commit_index() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(None, [entry(2)], sync=True)
    wal.append(HardState(term=1, vote=0, commit=2), (), sync=False)
    wal.close()
    disk.power_off()
    assert recover(disk).hard_state == HardState(term=1, vote=0, commit=2)


def test_rollover_uses_preallocated_segment() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)

    def count_creates() -> int:
        return sum(operation == "create" for operation, _ in disk.trace)

    # Append until the log rolls over. The append that causes the rollover must not create a file.
    index = 2
    creates_before_append = 0
    while wal.segment_sequence == 1:
        while wal.preallocate_step():
            pass
        creates_before_append = count_creates()
        wal.append(None, [entry(index)], sync=True)
        index += 1
    assert count_creates() == creates_before_append, "the next segment must be prepared before it is needed"


def test_append_after_gap_is_rejected() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with pytest.raises(ValueError, match="cannot follow"):
        wal.append(None, [entry(3)], sync=True)
