"""Tests for pack files: crashes and corruption lose no other acknowledged blob, and deletion reclaims space."""

from __future__ import annotations

import errno
import random
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from raftd.blobs.disk import HEADROOM_BYTES
from raftd.blobs.packs import SECTOR_BYTES, PackStore
from raftd.blobs.ref import compute_ref
from raftd.errors import DiskFull, RaftdError, StorageError
from tests.raftd.blobs.fakes import FaultyFileSystem
from tests.support import EFFORT
from tests.support.threads import frequent_thread_switches
from tests.verification.sim.disk import Choose, SimulatedCrash, SimulatedDisk

BIT_STEP = max(1, 41 // EFFORT)
PACK_BYTES = 4 * SECTOR_BYTES

GROUPS = tuple(
    tuple(random.Random(f"{group}.{number}").randbytes(size) for number, size in enumerate(sizes))
    for group, sizes in enumerate([(300, 0, 90), (700,), (20,), (400, 900), (5, 6, 7), (1300,), (60,)])
)
"""The workload's blobs in write order, enough to fill several packs."""


def open_packs(disk: SimulatedDisk) -> PackStore:
    return PackStore(disk, "/packs", pack_bytes=PACK_BYTES)


def put(packs: PackStore, *blobs: bytes) -> None:
    packs.put({compute_ref(blob).digest: blob for blob in blobs})


def digests(blobs: Iterable[bytes]) -> set[str]:
    return {compute_ref(blob).digest for blob in blobs}


def assert_has(packs: PackStore, blobs: Iterable[bytes]) -> None:
    expected = {compute_ref(blob).digest: blob for blob in blobs}
    assert packs.read(expected) == expected


def delete_blobs(packs: PackStore, blobs: Iterable[bytes]) -> None:
    wanted = digests(blobs)
    packs.delete_unchanged([one for one in packs.entries() if one[0] in wanted])


def names(disk: SimulatedDisk) -> list[str]:
    return disk.listdir("/packs")


def used_bytes(disk: SimulatedDisk) -> int:
    return sum(len(disk.read(f"/packs/{name}")) for name in names(disk))


# --- crashes ----------------------------------------------------------------------------------------------------------


def run_workload(packs: PackStore, acknowledged: list[bytes]) -> None:
    """Store all groups, interleaved with blob and pack deletions, and record what must survive a crash."""
    for number, group in enumerate(GROUPS):
        put(packs, *group)
        acknowledged += group
        if number in (3, 5):
            gone = [blob for blob in acknowledged if len(blob) in (300, 700, 900)]
            for blob in gone:
                acknowledged.remove(blob)
            delete_blobs(packs, gone)
            packs.compact()


def crashed_disk(step: int | None) -> tuple[SimulatedDisk, list[bytes], int]:
    """Run the workload and crash before disk operation ``step``.

    Return the disk, the acknowledged blobs and the number of the workload's first disk operation.
    """
    disk = SimulatedDisk()
    packs = open_packs(disk)
    acknowledged: list[bytes] = []
    first = disk.step_count
    disk.crash_at = step
    with suppress(SimulatedCrash):
        run_workload(packs, acknowledged)
        assert step is None or step >= disk.step_count
    return disk, acknowledged, first


def surviving_sectors(pending: int, seed: int) -> Iterator[Choose]:
    """Yield subsets of the unsynced sectors that survive a crash."""
    yield lambda _: False
    yield lambda _: True
    for sector in range(pending):
        yield {sector}.__contains__
    for number in range(4 * EFFORT):
        source = random.Random(f"{seed}.{number}")
        yield {sector for sector in range(pending) if source.random() < 0.5}.__contains__


@pytest.mark.parametrize("kept_names", ["none", "all"])
def test_no_acknowledged_blob_is_missing_after_a_crash_at_any_step(kept_names: str) -> None:
    last = crashed_disk(None)[0].step_count
    for step in range(crashed_disk(None)[2], last + 1):
        for choose in surviving_sectors(crashed_disk(step)[0].pending_sectors(), step):
            disk, acknowledged, _ = crashed_disk(step)
            disk.power_off(choose, lambda count: count if kept_names == "all" else 0)
            packs = open_packs(disk)
            assert_has(packs, acknowledged)
            found = [digest for digest, _ in packs.entries()]
            assert len(packs.read(found)) == len(found), "a start finds only complete blobs"


def test_what_a_start_has_found_survives_a_power_failure() -> None:
    """A killed process leaves blobs that are only in the page cache. The next start must make them durable."""
    for step in range(crashed_disk(None)[2], crashed_disk(None)[0].step_count + 1):
        disk, acknowledged, _ = crashed_disk(step)
        disk.kill_process()
        found = {digest for digest, _ in open_packs(disk).entries()}
        assert digests(acknowledged) <= found
        disk.power_off()
        packs = open_packs(disk)
        assert packs.read(found).keys() == found


def test_blobs_can_be_stored_after_a_crash_at_any_step() -> None:
    for step in range(crashed_disk(None)[2], crashed_disk(None)[0].step_count + 1):
        disk, acknowledged, _ = crashed_disk(step)
        disk.power_off(lambda sector: sector % 2 == 0, lambda count: count)
        put(open_packs(disk), b"later")
        disk.power_off()
        assert_has(open_packs(disk), [*acknowledged, b"later"])


# --- damage -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("with_indexes", [True, False])
def test_a_flipped_bit_costs_at_most_one_blob(with_indexes: bool) -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    stored = [blob for group in GROUPS for blob in group]
    for group in GROUPS:
        put(packs, *group)
    disk.power_off(lambda _: True, lambda count: count)
    missing = 0
    files = {f"/packs/{name}": disk.read(f"/packs/{name}") for name in names(disk)}
    assert len(files) >= 4, "there must be several packs"
    for path in [path for path in files if with_indexes or path.endswith(".pack")]:
        for bit in range(0, len(files[path]) * 8, BIT_STEP):
            disk = SimulatedDisk()
            disk.mkdir("/packs")
            for name, content in files.items():
                if with_indexes or name.endswith(".pack"):
                    disk.put(name, content)
            disk.flip_bit(path, bit)
            found = open_packs(disk).read(digests(stored))
            assert all(compute_ref(data).digest == digest for digest, data in found.items())
            assert len(found) >= len(stored) - 1, (path, bit)
            missing += len(stored) - len(found)
    assert missing, "some of the flipped bits must be in blobs"


def test_a_damaged_blob_counts_as_missing_and_can_be_stored_again() -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    put(packs, b"data", b"other")
    ref, other = compute_ref(b"data"), compute_ref(b"other")
    disk.flip_bit("/packs/0000000001.pack", 8 * disk.read("/packs/0000000001.pack").index(b"data"))
    packs.scrub_next()
    assert packs.size_bytes(ref.digest) is None
    assert packs.size_bytes(other.digest) == 5
    assert packs.read([ref.digest]) == {}
    put(packs, b"data")
    assert_has(packs, [b"data", b"other"])


def test_blobs_whose_pack_was_deleted_are_missing() -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    put(packs, b"data")
    ref = compute_ref(b"data")
    disk.remove("/packs/0000000001.pack")
    assert packs.read([ref.digest]) == {}
    assert packs.size_bytes(ref.digest) is None


def test_a_blob_that_contains_a_pack_hides_no_other_blob() -> None:
    """The header of the first blob is damaged, so the start searches for headers also in its bytes."""
    disk = SimulatedDisk()
    put(open_packs(disk), b"inner" * 9)
    forged = bytearray(disk.read("/packs/0000000001.pack"))
    disk = SimulatedDisk()
    put(open_packs(disk), bytes(forged), b"next")
    disk.flip_bit("/packs/0000000001.pack", 100)
    packs = open_packs(disk)
    assert_has(packs, [b"next", b"inner" * 9])
    assert packs.read(digests([bytes(forged)])) == {}


# --- deleting ---------------------------------------------------------------------------------------------------------


def test_deleted_blobs_take_at_most_as_much_space_as_the_others() -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    source = random.Random(7)
    kept: list[bytes] = []
    for _ in range(60):
        group = [source.randbytes(source.randrange(20, 300)) for _ in range(5)]
        put(packs, *group)
        kept += group[:2]
        delete_blobs(packs, group[2:])
        packs.compact()
        assert_has(packs, kept)
    headers = 44 * len(kept)
    assert used_bytes(disk) < 2 * (sum(map(len, kept)) + headers) + SECTOR_BYTES * len(names(disk)) * 6
    delete_blobs(packs, kept)
    packs.compact()
    assert names(disk) == []


def test_a_blob_that_is_stored_again_is_not_deleted_with_its_old_copy() -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    put(packs, b"data")
    places = packs.entries()
    put(packs, b"data")
    packs.delete_unchanged(places)
    assert_has(packs, [b"data"])


def test_a_blob_can_be_read_while_its_pack_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    put(packs, b"kept", b"gone" * 99)
    open_read = disk.open_read

    def remove_first(path: str) -> object:
        monkeypatch.setattr(disk, "open_read", open_read)
        delete_blobs(packs, [b"gone" * 99])
        packs.compact()
        return open_read(path)

    monkeypatch.setattr(disk, "open_read", remove_first)
    assert_has(packs, [b"kept"])
    assert names(disk) == ["0000000002.pack"]


# --- errors -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("what", ["create", "write", "sync", "fsync_dir"])
@pytest.mark.parametrize(("code", "kind"), [(errno.EIO, StorageError), (errno.ENOSPC, DiskFull)])
def test_after_a_failed_write_the_blobs_are_not_stored(what: str, code: int, kind: type[RaftdError]) -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    if what in ("write", "sync"):
        put(packs, b"before")
    disk.fail_on = lambda operation, path: code if operation == what else 0
    with pytest.raises(kind):
        put(packs, b"data")
    disk.fail_on = None
    assert packs.read(digests([b"data"])) == {}
    put(packs, b"later")
    disk.power_off()
    packs = open_packs(disk)
    assert_has(packs, [b"later"] if what in ("create", "fsync_dir") else [b"before", b"later"])
    packs.compact()
    assert len([name for name in names(disk) if name.endswith(".pack")]) <= 2, "no empty packs stay"


def test_small_blobs_leave_space_for_the_log() -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    disk.free_bytes = HEADROOM_BYTES + SECTOR_BYTES
    put(packs, b"fits")
    with pytest.raises(DiskFull, match="no space for 1 small blobs"):
        put(packs, b"does not fit")


def test_a_directory_that_cannot_be_read_is_an_error() -> None:
    disk = SimulatedDisk()
    disk.put("/packs", b"a file")
    with pytest.raises(StorageError, match="opening the blob packs in /packs"):
        open_packs(disk)


def test_one_write_and_one_fsync_store_many_blobs() -> None:
    disk = SimulatedDisk()
    packs = PackStore(disk, "/packs")
    put(packs, b"first")
    before = len(disk.trace)
    put(packs, *[b"%d" % number for number in range(100)])
    assert [what for what, _ in disk.trace[before:]] == ["write", "sync"]


def test_a_full_disk_can_still_free_the_space_of_deleted_blobs(tmp_path: Path) -> None:
    is_full = False
    packs = PackStore(FaultyFileSystem(lambda: is_full), str(tmp_path / "packs"))
    kept, deleted = b"kept", bytes(10_000)
    packs.put({compute_ref(data).digest: data for data in (kept, deleted)})
    is_full = True
    packs.delete_unchanged([one for one in packs.entries() if one[0] == compute_ref(deleted).digest])
    packs.compact()
    packs.close()
    assert list(packs.read([compute_ref(kept).digest]).values()) == [kept]
    assert sum(path.stat().st_size for path in (tmp_path / "packs").iterdir()) < len(deleted)


def test_compaction_keeps_a_pack_until_all_of_its_blobs_are_copied() -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    put(packs, b"in the bad sector")
    put(packs, b"readable", bytes(PACK_BYTES))
    delete_blobs(packs, [bytes(PACK_BYTES)])
    disk.is_unreadable = lambda offset: offset < SECTOR_BYTES
    packs.compact()
    disk.is_unreadable = lambda _: False
    packs.compact()
    assert names(disk) == ["0000000002.pack"]
    assert_has(open_packs(disk), [b"in the bad sector", b"readable"])


def test_an_unreadable_index_is_rebuilt_from_its_pack(tmp_path: Path) -> None:
    put(PackStore(FaultyFileSystem(), str(tmp_path), pack_bytes=1), b"data")
    index = tmp_path / "0000000001.index"
    index.unlink()
    index.symlink_to(index)
    assert_has(PackStore(FaultyFileSystem(), str(tmp_path)), [b"data"])


def test_compaction_survives_concurrent_renewals_of_corrupt_blobs() -> None:
    disk = SimulatedDisk()
    packs = open_packs(disk)
    blobs = [b"%d" % number for number in range(200)]
    put(packs, *blobs, bytes(20_000))
    delete_blobs(packs, [bytes(20_000)])
    disk.overwrite("/packs/0000000001.pack", bytes(20_000), 0)
    with frequent_thread_switches(), ThreadPoolExecutor(1) as threads:
        compaction = threads.submit(packs.compact)
        for digest, _ in packs.entries():
            for _ in range(100):
                packs.touch(digest)
        compaction.result()
    assert (names(disk), packs.bad_replica_count) == ([], len(blobs))
