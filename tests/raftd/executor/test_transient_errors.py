"""Errors that a task or the machine can cause do not escape from the executor's callbacks, where they are fatal."""

import os
import resource
from pathlib import Path

from raftd.executor.oom_monitor import OomMonitor
from raftd.executor.slot_link import BlobTransfers
from raftd.output.store import OutputStore
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.frames import Continue, encode
from raftd.slot.syscalls import boottime_ms, is_running, process_id
from tests.raftd.executor.fakes import FakeStore, Rig, assignment


async def test_slot_that_sends_a_torn_frame_is_replaced(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        rig.executor._pool._links[0]._decoder.feed(encode(Continue())[:-1])
        assert (await rig.run(assignment(1, "sleep", "600"))).outcome is AttemptOutcome.CRASHED
        assert (await rig.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


def test_process_queries_survive_a_descriptor_shortage() -> None:
    process, oom = process_id(os.getpid()), OomMonitor(boottime_ms)
    expected = is_running(process), False
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))
    try:
        actual = is_running(process), oom.killed_recently()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert actual == expected


def test_cleanup_survives_a_broken_directory(tmp_path: Path) -> None:
    store = OutputStore(tmp_path / "attempts", 2048, max_attempts=0)
    store.load()
    output = store.begin(1, 1)
    output.write("stdout", b"text")
    store.directory.rename(tmp_path / "moved")
    assert store.disk_is_nearly_full()
    store.directory.touch()
    output.end()
    assert not store.finished_after(0)
    BlobTransfers(FakeStore(tmp_path), 0).remove_file(bytes(store.directory / "result"))
