"""How ``AttachLoop`` reports finished attempts and its own shutdown to the leader.

The executor starts as incarnation 1 and attaches to the fake leader n1 once the test first awaits; n2 is a second
fake leader. Their Welcome lists the attempts in ``desired``. They respond to Hellos, heartbeats and reports unless
``welcoming``, ``renewing`` or ``recording`` is cleared. Heartbeats are sent every 50 ms of real time, but
``harness.clock`` moves only when a test sets it. ``token(n)`` identifies the attempt of task n.
"""

import asyncio

from msgspec.structs import replace

from raftd.base.cancellation import cancel_and_wait
from raftd.executor.report_queue import MAX_INFLIGHT_REPORTS, MAX_REPORTS_PER_MESSAGE
from raftd.scheduler.attach.messages import AttachDown, AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.records import FencingToken
from tests.raftd.executor.attach_harness import WAIT_S, AttachHarness, start_harness
from tests.raftd.executor.fakes import (
    FakeLeader,
    make_assignment,
    token,
)
from tests.support.waiting import eventually


async def leave_once_reports_are_acknowledged(harness: AttachHarness) -> None:
    await asyncio.wait_for(harness.loop.leave(limit_ms=0), WAIT_S)


def make_report(task_id: int) -> AttemptFinished:
    return AttemptFinished(
        task_id=task_id,
        attempt=1,
        token=token(task_id),
        outcome=AttemptOutcome.SUCCEEDED,
        reason=None,
        result=None,
        blob_locations=(),
        started_at_ms=1,
        finished_at_ms=2,
    )


def reported_tokens(leader: FakeLeader) -> list[FencingToken]:
    return [report.token for report in leader.finished]


async def test_report_is_resent_until_recorded() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        harness.n1.recording = False
        harness.loop.on_finished(make_report(1))
        await eventually(lambda: reported_tokens(harness.n1) == [token(1)], WAIT_S, "the report")

        # The next leader still lists the attempt as running. The executor must resend the report, not restart it.
        harness.n2.desired = {token(1): make_assignment(1)}
        harness.elect("n2")
        await eventually(lambda: reported_tokens(harness.n2) == [token(1)], WAIT_S, "the resent report")
        await leave_once_reports_are_acknowledged(harness)
        assert harness.slots.calls == []

        # n2 has acknowledged the report, so n1 does not get it a second time.
        harness.elect("n1")
        await harness.wait_until_attached("n1")
        assert reported_tokens(harness.n1) == [token(1)]


async def test_unacknowledged_report_is_resent() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.n1.recording = False
        harness.loop.on_finished(make_report(1))
        await eventually(lambda: len(reported_tokens(harness.n1)) == 1, WAIT_S, "the report")
        harness.clock.now_ms += 5_500  # past the resend interval of 5 s, but within the lease
        await eventually(lambda: len(reported_tokens(harness.n1)) >= 2, WAIT_S, "the resent report")


async def test_large_report_backlog_is_flushed() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        backlog = 2 * MAX_REPORTS_PER_MESSAGE + 1
        for task_id in range(1, backlog + 1):
            harness.loop.on_finished(make_report(task_id))
        await leave_once_reports_are_acknowledged(harness)
        assert len(harness.n1.finished) == backlog


async def test_large_results_are_sent_in_several_messages() -> None:
    """A heartbeat must not wait until many megabytes are sent."""
    async with start_harness() as harness:
        await harness.wait_until_attached()
        for task_id in range(1, 21):
            harness.loop.on_finished(replace(make_report(task_id), result=bytes(64 * 1024)))
        await leave_once_reports_are_acknowledged(harness)
        counts = [len(message.finished) for message in harness.n1.received]
        assert sum(counts) == 20
        assert max(counts) == 4  # 256 KiB per message


async def test_reports_to_busy_leader_are_batched() -> None:
    """Otherwise a heartbeat would queue behind one message per report."""
    async with start_harness() as harness:
        harness.n1.heartbeat_ms = 60_000  # a heartbeat would flush the held reports
        await harness.wait_until_attached()
        await harness.wait_for_lease()
        harness.n1.recording = False
        for task_id in range(1, 21):
            harness.clock.now_ms += 1  # the loop counts in-flight messages by their distinct send times
            harness.loop.on_finished(make_report(task_id))
            await eventually(lambda: harness.n1.finished, WAIT_S, "the first report")
            await asyncio.sleep(0)  # give the loop a chance to send this report alone

        # Once the first reports are acknowledged, all the others follow in one message.
        harness.n1.push(AttachDown(recorded=tuple(reported_tokens(harness.n1))))
        await eventually(lambda: len(reported_tokens(harness.n1)) == 20, WAIT_S, "the remaining reports")
        assert sum(bool(message.finished) for message in harness.n1.received) <= MAX_INFLIGHT_REPORTS + 1


async def test_leaving_flag_accompanies_reports_to_every_leader() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        await harness.wait_for_lease()
        harness.n1.recording = False
        assert not any(message.leaving for message in harness.n1.received)

        await harness.loop.leave(limit_ms=0)
        harness.loop.on_finished(make_report(1))
        await eventually(lambda: harness.n1.finished, WAIT_S, "the report")
        [report_message] = [message for message in harness.n1.received if message.finished]
        assert report_message.leaving

        harness.elect("n2")
        await eventually(lambda: harness.n2.finished, WAIT_S, "the resent report")
        assert all(message.leaving for message in harness.n2.received if message.hello is None)


async def test_leaving_is_sent_without_running_attempts() -> None:
    async with start_harness() as harness:
        harness.n1.heartbeat_ms = 60_000  # the flag must not have to wait for a heartbeat
        await harness.wait_until_attached()
        await harness.wait_for_lease()
        await harness.loop.leave(limit_ms=0)
        await eventually(lambda: harness.n1.received[-1].leaving, WAIT_S, "the report to the leader")


async def test_late_rejection_does_not_prevent_lease_release() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        await harness.loop.leave(limit_ms=0)
        harness.n1.recording = False
        # An attempt arrives after the shutdown and is rejected. The leader never acknowledges that report.
        rejection = replace(make_report(1), outcome=AttemptOutcome.NOT_STARTED, started_at_ms=0)
        harness.loop.on_finished(rejection)

        release = asyncio.create_task(harness.loop.release_lease())
        await eventually(lambda: harness.n1.received[-1].stopped, WAIT_S, "the lease release")
        await cancel_and_wait(release)
