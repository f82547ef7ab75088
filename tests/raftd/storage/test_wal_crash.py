"""No acknowledged record is lost in a crash at any workload step, whichever sectors survive."""

from __future__ import annotations

from contextlib import suppress

import pytest

from raftd.raft.types import HardState
from tests.raftd.storage.crashes import surviving_sectors
from tests.raftd.storage.logs import (
    BOOTSTRAP_CONTENT,
    WORKLOAD,
    Content,
    content,
    entry,
    make_log,
    reopen,
    run_workload,
)
from tests.verification.sim.disk import SimulatedCrash, SimulatedDisk


def crashed_disk(step: int | None) -> tuple[SimulatedDisk, list[Content], int]:
    """Run the workload and crash before disk operation ``step``.

    Return the disk, the acknowledged contents and the number of the workload's first disk operation.
    """
    disk = SimulatedDisk()
    make_log(disk)
    acknowledged = [BOOTSTRAP_CONTENT]
    first = disk.step_count
    disk.crash_at = step
    try:
        wal, recovered = reopen(disk)
        assert content(recovered) == BOOTSTRAP_CONTENT
        run_workload(wal, acknowledged)
    except SimulatedCrash:
        assert step is not None
    return disk, acknowledged, first


def outcomes(acknowledged: list[Content]) -> list[Content]:
    """Return the allowed contents: everything acknowledged, with or without the unfinished append."""
    allowed = [acknowledged[-1]]
    if len(acknowledged) <= len(WORKLOAD):
        allowed.append(acknowledged[-1].after(*WORKLOAD[len(acknowledged) - 1]))
    return allowed


def all_steps() -> range:
    disk, _, first = crashed_disk(None)
    return range(first, disk.step_count + 1)


@pytest.mark.parametrize("names", ["none", "all"])
def test_nothing_acknowledged_is_missing_after_a_crash_at_any_step(names: str) -> None:
    torn = 0
    for step in all_steps():
        pending = crashed_disk(step)[0].pending_sectors()
        for choose in surviving_sectors(pending, step):
            disk, acknowledged, _ = crashed_disk(step)
            disk.power_off(choose, lambda count: count if names == "all" else 0)
            _, recovered = reopen(disk)
            assert content(recovered) in outcomes(acknowledged), disk.trace[-3:]
            torn += recovered.torn_tail is not None
    assert torn > 20, "too few crashes left a torn record"


def test_a_recovered_log_can_append_and_crash_again() -> None:
    for step in all_steps():
        pending = crashed_disk(step)[0].pending_sectors()
        for choose in list(surviving_sectors(pending, step))[:12]:
            disk, _, _ = crashed_disk(step)
            disk.power_off(choose, lambda count: count)
            wal, recovered = reopen(disk)
            before = content(recovered)
            index = len(before.entries) + 1
            more = (entry(index, 9, b"m" * 900), entry(index + 1, 9))
            hard_state = HardState(9, 1, before.hard_state.commit)
            wal.append(hard_state, more, sync=True)
            disk.power_off()
            assert content(reopen(disk)[1]) == before.after(hard_state, more)


def test_recovered_records_survive_a_second_crash() -> None:
    """A killed process leaves records only in the page cache. The next start must make them durable."""
    for step in all_steps():
        disk, acknowledged, _ = crashed_disk(step)
        disk.kill_process()
        _, recovered = reopen(disk)
        found = content(recovered)
        assert found in outcomes(acknowledged)
        disk.power_off()
        assert content(reopen(disk)[1]) == found, disk.trace[-3:]


def test_a_crash_during_recovery_loses_nothing() -> None:
    for step in all_steps():
        disk, acknowledged, _ = crashed_disk(step)
        disk.power_off(lambda n: n % 2 == 0, lambda count: count)
        recovered = None
        for steps in range(20):
            disk.crash_at = disk.step_count + steps
            try:
                _, recovered = reopen(disk)
                break
            except SimulatedCrash:
                disk.power_off(lambda n: n % 2 == 1, lambda count: count)
        assert recovered is not None
        assert content(recovered) in outcomes(acknowledged)


def test_a_torn_tail_is_cut_and_reported() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.crash_at = disk.step_count + 1
    with pytest.raises(SimulatedCrash):
        wal.append(None, [entry(2, 1, b"d" * 1200)], sync=True)
    disk.power_off(lambda n: n == 1)
    _, recovered = reopen(disk)
    assert content(recovered) == BOOTSTRAP_CONTENT
    assert recovered.torn_tail is not None
    assert (recovered.torn_tail.offset, recovered.torn_tail.end) == (1024, 2048)
    disk.power_off()
    assert reopen(disk)[1].torn_tail is None, "the removal of the torn tail must be durable"


def test_a_crash_during_creation_leaves_a_temporary_file_or_the_complete_log() -> None:
    made = False
    for step in range(2, 40):
        disk = SimulatedDisk()
        disk.crash_at = step
        with suppress(SimulatedCrash):
            make_log(disk)
            made = True
        disk.power_off(lambda n: n % 2 == 0, lambda count: count)
        names = disk.listdir("/log") if disk.exists("/log") else []
        if [name for name in names if name.endswith(".wal")]:
            assert content(reopen(disk)[1]) == BOOTSTRAP_CONTENT
        else:
            assert not made
    assert made


def test_a_commit_index_is_held_back_until_the_next_record() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(None, [entry(2)], sync=True)

    def steps() -> int:
        return sum(path.startswith("/log/") for _, path in disk.trace)

    before = steps()
    wal.append(HardState(1, 0, 2), (), sync=False)
    assert steps() == before
    wal.append(None, [entry(3)], sync=True)
    assert steps() == before + 2
    disk.power_off()
    assert reopen(disk)[1].hard_state == HardState(1, 0, 2)


def test_closing_writes_a_held_back_commit() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    wal.append(None, [entry(2)], sync=True)
    wal.append(HardState(1, 0, 2), (), sync=False)
    wal.close()
    disk.power_off()
    assert reopen(disk)[1].hard_state == HardState(1, 0, 2)


def test_a_prepared_segment_only_needs_to_be_renamed() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    index = 2
    creates = 0
    while wal.segment_sequence == 1:
        while wal.preallocate_step():
            pass
        creates = sum(what == "create" for what, _ in disk.trace)
        wal.append(None, [entry(index)], sync=True)
        index += 1
    assert sum(what == "create" for what, _ in disk.trace) == creates, (
        "the next segment must be prepared before it is needed"
    )


def test_entries_after_a_gap_are_refused() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    with pytest.raises(ValueError, match="cannot follow"):
        wal.append(None, [entry(3)], sync=True)
