"""Tests for a slot's prefetch queue: the slot starts attempts on its own, and raftd can retract them."""

import os
import signal
import socket
from pathlib import Path
from typing import Any

from raftd.executor.slot_link import SlotLink
from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.slot.frames import Frame, LargeRequest, QueueReader, QueueWriter, RunRequest
from tests.raftd.executor.fakes import WAIT_S, Rig, assignment, token
from tests.raftd.executor.slot_processes import slot_pid
from tests.raftd.slot.assignments import call, rig
from tests.support.waiting import eventually, wait_until


def wait_for(pipe: Path) -> None:
    pipe.with_name("begun").touch()
    pipe.read_bytes()


def rig_without_renewals(directory: Path, **settings: Any) -> Rig:
    """Return a rig without lease renewals, each of which would make raftd retract the queued attempts."""
    one = rig(directory, lease_ms=600_000, **settings)
    one.leader.heartbeat_ms = 2**40  # heartbeats are sent when the clock reaches a multiple of this
    return one


async def busy_slot(one: Rig, directory: Path, *behind: Assignment) -> Path:
    """Start attempts 1 and 2, and wait until the others are queued behind attempt 2.

    Returns:
        A named pipe. Writing to it finishes attempt 2.
    """
    go_on = directory / "go-on"
    os.mkfifo(go_on)
    one.leader.start(assignment(1), call(2, wait_for, go_on), *behind)
    await eventually((directory / "begun").exists, WAIT_S, "attempt 2 to begin")
    assert one.executor.slots.sent_count(0) == 1 + len(behind)
    return go_on


async def test_slot_runs_its_queue_without_raftd_and_reports_all_ends_together(tmp_path: Path) -> None:
    async with rig_without_renewals(tmp_path) as one:
        last = tmp_path / "last"
        behind = [assignment(counter) for counter in range(3, 50)]
        go_on = await busy_slot(one, tmp_path, *behind, call(50, last.touch))
        pool = one.executor._pool
        batches: list[int] = []
        handle = pool.on_frames

        def on_frames(link: SlotLink, frames: list[Frame]) -> bool:
            batches.append(len(frames))
            return handle(link, frames)

        pool.on_frames = on_frames  # type: ignore[method-assign]  # counts the wake-ups
        go_on.write_bytes(b"x")
        # This blocks the event loop, so that reports accumulate.
        wait_until(last.exists, WAIT_S, "the last attempt")
        finished = [(await one.leader.wait_for_end(token(counter))).outcome for counter in range(1, 51)]
        assert finished == [AttemptOutcome.SUCCEEDED] * 50
        assert [end.token.counter for end in one.leader.finished] == list(range(1, 51))
        assert len(batches) <= 2


async def test_queued_attempt_can_be_stopped_while_the_slot_is_suspended(tmp_path: Path) -> None:
    async with rig_without_renewals(tmp_path) as one:
        go_on = await busy_slot(one, tmp_path, *(assignment(counter) for counter in range(3, 7)))
        os.kill(slot_pid(one), signal.SIGSTOP)
        one.leader.stop(token(4), StopReason.RETRACTED)
        one.leader.stop(token(5))
        for counter, outcome in ((4, AttemptOutcome.RETRACTED), (5, AttemptOutcome.CANCELLED)):
            end = await one.leader.wait_for_end(token(counter))
            assert (end.outcome, end.started_at_ms) == (outcome, 0)
        os.kill(slot_pid(one), signal.SIGCONT)
        go_on.write_bytes(b"x")
        for counter in (2, 3, 6):
            assert (await one.leader.wait_for_end(token(counter))).outcome is AttemptOutcome.SUCCEEDED


async def test_queued_attempts_run_on_the_next_process_of_a_dead_slot(tmp_path: Path) -> None:
    async with rig_without_renewals(tmp_path) as one:
        await busy_slot(one, tmp_path, assignment(3), assignment(4))
        before = slot_pid(one)
        os.kill(before, signal.SIGKILL)
        outcomes = [(await one.leader.wait_for_end(token(counter))).outcome for counter in (2, 3, 4)]
        assert outcomes == [AttemptOutcome.CRASHED, AttemptOutcome.SUCCEEDED, AttemptOutcome.SUCCEEDED]
        assert slot_pid(one) != before


async def test_queued_attempts_survive_the_kill_of_the_one_before(tmp_path: Path) -> None:
    async with rig_without_renewals(tmp_path, stop_grace_ms=0) as one:
        await busy_slot(one, tmp_path, assignment(3), assignment(4))
        os.kill(slot_pid(one), signal.SIGSTOP)
        one.leader.stop(token(2))  # the suspended process cannot end attempt 2, so raftd kills the process
        outcomes = [(await one.leader.wait_for_end(token(counter))).outcome for counter in (2, 3, 4)]
        assert outcomes == [AttemptOutcome.CANCELLED, AttemptOutcome.SUCCEEDED, AttemptOutcome.SUCCEEDED]


async def test_output_belongs_to_the_attempt_that_has_written_it(tmp_path: Path) -> None:
    async with rig_without_renewals(tmp_path) as one:
        behind = [
            call(counter, print, counter) if counter % 3 else assignment(counter) for counter in range(3, 60)
        ]
        (await busy_slot(one, tmp_path, *behind)).write_bytes(b"x")
        await one.leader.wait_for_end(token(59))
        for counter in range(3, 60):
            assert one.output(counter) == (b"%d\n" % counter if counter % 3 else b"")


async def test_request_that_is_too_large_for_the_queue_arrives(tmp_path: Path) -> None:
    async with Rig(tmp_path) as one:
        end = await one.run(assignment(1, "shell", "wc", "-c", payload=bytes(200_000)))
        assert end.result == b"200000\n"


def request(counter: int, payload: bytes = b"") -> RunRequest:
    return RunRequest(counter, 1, f"1.{counter}", "noop", (), payload, {}, None, 5, 6, 7)


def test_each_attempt_in_a_queue_is_either_begun_or_taken_back() -> None:
    writer_end, reader_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    writer = QueueWriter(writer_end, reader_end.dup())
    reader = QueueReader(reader_end.detach())
    for counter in (1, 2, 3):
        assert writer.put(request(counter))
    assert reader.pop() == request(1)
    assert writer.drain_queue() == {"1.2", "1.3"}
    assert writer.drain_queue() == set()
    assert writer.put(request(4, bytes(70_000)))
    assert reader.pop() == LargeRequest("1.4")
    sent = 0
    while writer.put(request(5 + sent)):
        sent += 1
    assert len(writer.drain_queue()) == sent > 50
    writer.close()
    assert reader.pop() is None
    reader._sock.close()


class RacingSocket:
    """A queue socket on which the slot races raftd's retraction.

    After each of the first two reads, the slot starts the next attempt, so their dequeues interleave.
    """

    def __init__(self, sock: socket.socket, reader: QueueReader) -> None:
        self._sock = sock
        self._reader = reader
        self.begun: list[Any] = []

    def recv(self, size: int, flags: int) -> bytes:
        data = self._sock.recv(size, flags)
        if len(self.begun) < 2:
            self.begun.append(self._reader.pop())
        return data


def test_attempts_that_begin_while_others_are_taken_back_are_told_apart() -> None:
    writer_end, reader_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    own_end = reader_end.dup()
    writer = QueueWriter(writer_end, own_end)
    reader = QueueReader(reader_end.detach())
    for counter in range(1, 7):
        assert writer.put(request(counter))
    racing = RacingSocket(own_end, reader)
    writer._reader = racing  # type: ignore[assignment]  # makes the race certain
    assert writer.drain_queue() == {"1.1", "1.3", "1.5", "1.6"}
    assert [one.task_id for one in racing.begun] == [2, 4]
    for end in (writer_end, own_end, reader._sock):
        end.close()
