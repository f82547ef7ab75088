"""WAL corruption is reported with its file and offset, and never alters the recovered contents."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from raftd.raft.types import Entry, HardState
from raftd.storage.errors import CorruptStore, StorageFailed, StorageFull
from raftd.storage.segment import SECTOR_BYTES
from tests.raftd.storage.logs import (
    BOOTSTRAP_CONTENT,
    STORE,
    WORKLOAD,
    Content,
    content,
    entry,
    make_log,
    reopen,
    run_workload,
)
from tests.support import EFFORT
from tests.verification.sim.disk import SimulatedDisk

BIT_STEP = max(1, 29 // EFFORT)
"""Which bits to flip: every 29th, or each one in ``scripts/nightly``."""


def finished_log(store_id: int = STORE) -> tuple[SimulatedDisk, Content]:
    """Return a log after the whole workload: four segments or more, the last one with records."""
    disk = SimulatedDisk()
    make_log(disk, store_id=store_id)
    wal, _ = reopen(disk, store_id=store_id)
    acknowledged = [BOOTSTRAP_CONTENT]
    run_workload(wal, acknowledged)
    wal.close()
    disk.power_off()
    return disk, acknowledged[-1]


def segments(disk: SimulatedDisk) -> list[str]:
    return [f"/log/{name}" for name in disk.listdir("/log") if name.endswith(".wal")]


def corruption_error(disk: SimulatedDisk) -> CorruptStore:
    with pytest.raises(CorruptStore) as raised:
        reopen(disk)
    return raised.value


def test_the_workload_makes_several_segments() -> None:
    disk, expected = finished_log()
    assert len(segments(disk)) >= 4
    assert content(reopen(disk)[1]) == expected


@pytest.mark.ci
def test_a_flipped_bit_anywhere_is_damage_or_changes_nothing() -> None:
    disk, expected = finished_log()
    tried = noticed = 0
    for path in segments(disk):
        for bit in range(0, len(disk.read(path)) * 8, BIT_STEP):
            disk.flip_bit(path, bit)
            tried += 1
            try:
                found = content(reopen(disk)[1])
            except CorruptStore:
                noticed += 1
            else:
                assert found == expected, (path, bit)
            disk.flip_bit(path, bit)
    assert noticed == tried, "the zeros after the end of the log must be checked too"


def test_a_zeroed_sector_is_damage_except_in_the_last_record_where_it_is_torn() -> None:
    disk, expected = finished_log()
    last = segments(disk)[-1]
    last_record_at = last_record_offset(disk, last)
    torn = 0
    for path in segments(disk):
        raw = disk.read(path)
        for start in range(0, len(raw), SECTOR_BYTES):
            sector = raw[start : start + SECTOR_BYTES]
            if not any(sector):
                continue
            disk.overwrite(path, bytes(SECTOR_BYTES), start)
            if path == last and start >= last_record_at:
                recovered = reopen(disk)[1]
                assert recovered.torn_tail is not None or start == last_record_at
                assert content(recovered) == without_last_step()
                torn += 1
                disk.overwrite(path, raw, 0)
            else:
                corruption_error(disk)
                disk.overwrite(path, sector, start)
    assert torn >= 1
    assert content(reopen(disk)[1]) == expected


def without_last_step() -> Content:
    result = BOOTSTRAP_CONTENT
    for hard_state, entries in WORKLOAD[:-1]:
        result = result.after(hard_state, entries)
    return result


def last_record_offset(disk: SimulatedDisk, path: str) -> int:
    """Return the offset of the last record, which fits into one sector."""
    return (len(disk.read(path).rstrip(b"\0")) - 1) // SECTOR_BYTES * SECTOR_BYTES


def test_a_torn_record_in_a_segment_that_is_not_the_last_is_damage() -> None:
    disk, _ = finished_log()
    second = segments(disk)[1]
    length = len(disk.read(second))
    disk.overwrite(second, bytes(length - 2 * SECTOR_BYTES), 2 * SECTOR_BYTES)
    found = corruption_error(disk)
    assert (found.file, found.offset) == (second, SECTOR_BYTES)
    assert "incomplete record" in found.detail


def test_any_missing_segment_is_damage() -> None:
    for number in range(1, len(segments(finished_log()[0]))):
        disk, _ = finished_log()
        disk.remove(segments(disk)[number])
        corruption_error(disk)


def test_a_log_without_its_first_segment_reports_its_base() -> None:
    disk, expected = finished_log()
    disk.remove(segments(disk)[0])
    _, recovered = reopen(disk)
    assert recovered.base_index > 0, (
        "the log alone is valid, but a data directory without that snapshot refuses it (see test_compaction)"
    )
    assert tuple(recovered.entries) == expected.entries[recovered.base_index :]
    assert recovered.base_term == expected.entries[recovered.base_index - 1].term
    assert recovered.hard_state == expected.hard_state


def test_no_segment_at_all_is_damage() -> None:
    disk, _ = finished_log()
    for path in segments(disk):
        disk.remove(path)
    assert "no segment" in corruption_error(disk).detail


def test_swapped_segments_are_damage() -> None:
    disk, _ = finished_log()
    one, two = segments(disk)[:2]
    one_raw, two_raw = disk.read(one), disk.read(two)
    disk.put(one, two_raw)
    disk.put(two, one_raw)
    assert "wrong file name" in corruption_error(disk).detail


def test_a_duplicated_segment_is_damage() -> None:
    disk, _ = finished_log()
    one = segments(disk)[1]
    disk.put(one.replace("-0", "-1", 1), disk.read(one))
    assert "duplicate" in corruption_error(disk).detail


def test_a_copy_of_a_segment_at_the_end_is_damage() -> None:
    disk, _ = finished_log()
    paths = segments(disk)
    disk.put(f"/log/{len(paths) + 1:016x}-{12:016x}.wal", disk.read(paths[-1]))
    assert "wrong file name" in corruption_error(disk).detail


def test_the_error_for_another_stores_segment_names_both_stores() -> None:
    disk, _ = finished_log()
    other, _ = finished_log(store_id=0x99)
    path = segments(disk)[1]
    disk.put(path, other.read(path))
    found = corruption_error(disk)
    assert f"{0x99:016x}" in found.detail
    assert f"{STORE:016x}" in found.detail


def test_a_segment_with_another_history_is_damage() -> None:
    """The segment comes from another log with the same store, number and first index.

    Its header contains the last checksum of the previous segment. That checksum is wrong in this log.
    """
    disk, _ = finished_log()
    other = SimulatedDisk()
    make_log(other)
    wal, _ = reopen(other)
    changed = ((HardState(2, 8, 1), ()), *WORKLOAD[1:])
    run_workload(wal, [BOOTSTRAP_CONTENT], changed)
    assert segments(other) == segments(disk)
    path = segments(disk)[1]
    disk.put(path, other.read(path))
    assert "does not continue the previous one" in corruption_error(disk).detail


def test_a_shortened_segment_is_damage() -> None:
    disk, _ = finished_log()
    for path in segments(disk):
        raw = disk.read(path)
        disk.put(path, raw[:-SECTOR_BYTES])
        corruption_error(disk)
        disk.put(path, raw)


@pytest.mark.parametrize("target", ["elsewhere in the log", "in the zeros after it"])
def test_a_misdirected_write_is_damage(target: str) -> None:
    disk, _ = finished_log()
    last = segments(disk)[-1]
    raw = disk.read(last)
    end = last_record_offset(disk, last) + SECTOR_BYTES
    record = raw[end - SECTOR_BYTES : end]
    disk.overwrite(last, bytes(SECTOR_BYTES), end - SECTOR_BYTES)
    disk.overwrite(last, record, SECTOR_BYTES if target == "elsewhere in the log" else end + SECTOR_BYTES)
    assert corruption_error(disk).file == last


def test_other_files_are_ignored() -> None:
    disk, expected = finished_log()
    disk.put("/log/notes.txt", b"hello")
    assert content(reopen(disk)[1]) == expected
    assert disk.read("/log/notes.txt") == b"hello"


def test_the_error_names_the_place_and_the_next_step() -> None:
    disk, _ = finished_log()
    path = segments(disk)[0]
    disk.flip_bit(path, SECTOR_BYTES * 8 + 100)
    found = corruption_error(disk)
    assert (found.file, found.offset) == (path, SECTOR_BYTES)
    assert path in found.message
    assert str(SECTOR_BYTES) in found.message
    assert "do not reuse this directory" in found.hint


def forge_log(*steps: tuple[HardState | None, tuple[Entry, ...]]) -> SimulatedDisk:
    """Create a log whose records are valid but whose history breaks a rule of Raft."""
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    for hard_state, entries in steps:
        wal.append(hard_state, entries, sync=True)
    return disk


@pytest.mark.parametrize(
    ("steps", "found"),
    [
        ([(HardState(2, 7, 1), ()), (HardState(2, 8, 1), ())], "second vote"),
        ([(HardState(3, 7, 1), ()), (HardState(2, 7, 1), ())], "term or commit decreased"),
        ([(HardState(2, 7, 5), ())], "commit is 5"),
        ([(None, (entry(2, 4),))], "term exceeds"),
        ([(HardState(2, 0, 2), (entry(2, 1),)), (None, (entry(2, 2),))], "replaces a committed one"),
    ],
)
def test_a_history_that_breaks_a_rule_of_raft_is_damage(
    steps: list[tuple[HardState | None, tuple[Entry, ...]]], found: str
) -> None:
    assert found in corruption_error(forge_log(*steps)).detail


def test_an_entry_of_a_lower_term_may_replace_an_uncommitted_one() -> None:
    """Figure 7 of the paper: a new leader's entries can replace a follower's entries of a later term."""
    disk = forge_log((HardState(3, 0, 1), (entry(2, 3),)), (HardState(4, 0, 1), (entry(2, 2), entry(3, 4))))
    assert [one.term for one in reopen(disk)[1].entries] == [1, 2, 4]


REFUSALS: list[tuple[str, int]] = [("write", errno.EIO), ("sync", errno.EIO), ("write", errno.ENOSPC)]


@pytest.mark.parametrize(("what", "code"), REFUSALS)
def test_after_a_disk_error_nothing_is_written_or_synced_again(what: str, code: int) -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.fail_on = lambda step, _: code if step == what else 0
    with pytest.raises(StorageFailed) as raised:
        wal.append(None, [entry(2)], sync=True)
    assert raised.value.errno == code
    steps = disk.step_count
    for again in (lambda: wal.append(None, [entry(3)], sync=True), wal.preallocate_step):
        with pytest.raises(StorageFailed):
            again()
    wal.close()
    assert disk.step_count == steps


def test_a_record_whose_fsync_failed_is_written_again_at_startup() -> None:
    """After a failed fsync, the kernel treats the pages as written. They can be read, but a crash loses them."""
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.fail_on = lambda step, _: errno.EIO if step == "sync" else 0
    with pytest.raises(StorageFailed):
        wal.append(None, [entry(2)], sync=True)
    disk.kill_process()
    _, recovered = reopen(disk)
    assert recovered.entries[-1] == entry(2)
    disk.power_off()
    assert reopen(disk)[1].entries[-1] == entry(2)


def test_a_full_disk_at_preallocation_is_reported() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    disk.free_bytes = 1000
    acknowledged = [BOOTSTRAP_CONTENT]
    with pytest.raises(StorageFull) as raised:
        run_workload(wal, acknowledged)
    assert "space" in raised.value.hint
    assert content(reopen(disk)[1]) == acknowledged[-1], "the log must not have changed"


def test_the_next_segment_needs_no_new_file_descriptor() -> None:
    disk = SimulatedDisk()
    make_log(disk)
    wal, _ = reopen(disk)
    assert wal.preallocate_step(), "the next segment must be opened early"
    disk.fail_on = lambda step, _: errno.EMFILE if step == "create" else 0
    for index in (2, 3):
        wal.append(None, [entry(index, data=bytes(1500))], sync=True)
    assert wal.segment_sequence == 2
    assert len(reopen(disk)[1].entries) == 3


def fail_operation(what: str) -> Callable[[str, str], int]:
    return lambda step, _: errno.EIO if step == what else 0


@pytest.mark.parametrize("what", ["write", "sync", "fsync_dir"])
def test_a_disk_error_at_startup_is_not_reported_as_damage(what: str) -> None:
    disk, _ = finished_log()
    disk.fail_on = fail_operation(what)
    with pytest.raises(StorageFailed):
        reopen(disk)
