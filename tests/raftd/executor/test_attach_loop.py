"""Tests for ``AttachLoop``, an executor's connection to the leader, with a fake leader and fake slots."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.base.cancellation import cancel_and_wait
from raftd.base.config import NodeConfig
from raftd.errors import (
    DiskFull,
    DuplicateStore,
    IncarnationLost,
    NotLeader,
    RaftdError,
    StaleStore,
    StorageError,
    VersionTooOld,
    WrongIdentity,
)
from raftd.executor.attach_loop import MAX_INFLIGHT_REPORTS, AttachLoop
from raftd.executor.config import ExecutorConfig
from raftd.scheduler.state.attach import AttachDown, AttemptFinished, AttemptLease, Hello, Renewal
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.records import FencingToken
from tests.raftd.executor.fakes import (
    FakeClock,
    FakeLeader,
    FakeLeaderWatcher,
    FakeNetwork,
    FakeSlotCore,
    IncarnationCounter,
    make_assignment,
    token,
)
from tests.support.waiting import eventually

WAIT_S = 20.0
LEASE_MS = 6_000


class AttachHarness:
    """An ``AttachLoop`` and two fake leaders. n1 is the first leader."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.n1 = FakeLeader("n1", LEASE_MS, heartbeat_ms=50)
        self.n2 = FakeLeader("n2", LEASE_MS, heartbeat_ms=50)
        self.leaders = FakeLeaderWatcher(("n1", "nowhere:1"))
        self.network = FakeNetwork(self.n1, self.n2)
        self.slots = FakeSlotCore()
        self.incarnations = IncarnationCounter()
        self.supervisor_deadlines: list[int] = []
        self.running: asyncio.Task[None] | None = None
        self.loop = AttachLoop(
            config=ExecutorConfig(
                NodeConfig(Path("unused"), slots=2),
                store_id=9,
                name="n5",
                kinds=("noop",),
                progress_ms=10,
            ),
            incarnation=1,
            next_incarnation=self.incarnations.next,
            leaders=self.leaders,
            transport=self.network,
            attempts=self.slots,
            clock=self.clock,
            set_lease=self.supervisor_deadlines.append,
        )

    async def wait_until_attached(self, name: str = "n1") -> None:
        await eventually(lambda: self.loop.attached_to == name, WAIT_S, f"a Welcome from {name}")

    async def wait_for_lease(self) -> None:
        await eventually(lambda: self.loop.lease_valid, WAIT_S, "a lease")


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


@asynccontextmanager
async def start_harness() -> AsyncIterator[AttachHarness]:
    harness = AttachHarness()
    harness.running = running = asyncio.create_task(harness.loop.run())
    try:
        yield harness
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def reported_tokens(leader: FakeLeader) -> list[FencingToken]:
    return [report.token for report in leader.finished]


async def test_hello_contains_identity_and_running_attempts() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        hello = harness.n1.hellos[0]
        assert hello.store_id == 9
        assert hello.name == "n5"
        assert hello.incarnation == 1
        assert hello.slots == 2
        assert hello.kinds == ("noop",)
        assert hello.running == ()


async def test_lease_starts_when_heartbeat_is_sent() -> None:
    async with start_harness() as harness:
        harness.n1.renewing = False
        await eventually(lambda: harness.n1.heartbeats, WAIT_S, "a heartbeat")
        sent_ms = harness.clock.now_ms
        assert not harness.loop.lease_valid

        harness.clock.now_ms += 400
        harness.n1.push(AttachDown(renewal=Renewal(harness.n1.heartbeats[0].sequence)))
        await harness.wait_for_lease()
        assert harness.supervisor_deadlines == [sent_ms + LEASE_MS]
        assert harness.slots.deadlines[-1] == sent_ms + LEASE_MS


async def test_renewal_from_earlier_stream_is_ignored() -> None:
    async with start_harness() as harness:
        harness.n1.renewing = False
        await eventually(lambda: harness.n1.heartbeats, WAIT_S, "a heartbeat")
        harness.leaders.set(("n2", "nowhere:2"))
        harness.n2.renewing = False
        await harness.wait_until_attached("n2")

        harness.n2.push(
            AttachDown(renewal=Renewal(harness.n1.heartbeats[0].sequence), start=(make_assignment(1),))
        )
        await eventually(lambda: harness.slots.assignments, WAIT_S, "the executor to handle the message")
        assert not harness.loop.lease_valid


async def test_attempts_survive_leader_change() -> None:
    async with start_harness() as harness:
        harness.n1.start(make_assignment(1))
        await eventually(lambda: harness.slots.assignments, WAIT_S, "the attempt")
        await harness.wait_for_lease()

        harness.n2.desired = dict(harness.n1.desired)
        harness.leaders.set(("n2", "nowhere:2"))
        await harness.wait_until_attached("n2")
        assert harness.n2.hellos[0].running == (token(1),)
        assert harness.slots.calls == [("start", token(1))]
        assert harness.loop.incarnation == 1
        assert harness.n1.streams[0].closed


async def test_welcome_kills_unlisted_attempts_and_starts_missing_ones() -> None:
    async with start_harness() as harness:
        harness.n1.start(make_assignment(1), make_assignment(2))
        await eventually(lambda: len(harness.slots.assignments) == 2, WAIT_S, "both attempts")
        harness.n2.desired = {attempt.token: attempt for attempt in (make_assignment(2), make_assignment(3))}
        harness.leaders.set(("n2", "nowhere:2"))
        await harness.wait_until_attached("n2")
        assert harness.slots.calls[2:] == [("discard", token(1)), ("start", token(3))]


async def test_report_is_resent_until_recorded() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        harness.n1.recording = False
        harness.loop.on_finished(make_report(1))
        await eventually(lambda: reported_tokens(harness.n1) == [token(1)], WAIT_S, "the report")

        # The next leader still lists the attempt as running. The executor must resend the report, not restart it.
        harness.n2.desired = {token(1): make_assignment(1)}
        harness.leaders.set(("n2", "nowhere:2"))
        await eventually(lambda: reported_tokens(harness.n2) == [token(1)], WAIT_S, "the resent report")
        await asyncio.wait_for(harness.loop.leave(limit_ms=0), WAIT_S)
        assert harness.slots.calls == []

        harness.leaders.set(("n1", "nowhere:1"))
        await harness.wait_until_attached("n1")
        assert reported_tokens(harness.n1) == [token(1)]


async def test_leaving_flag_accompanies_reports_to_every_leader() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        await harness.wait_for_lease()
        harness.n1.recording = False
        harness.n1.heartbeat_ms = 60_000
        assert not any(message.leaving for message in harness.n1.received)

        await harness.loop.leave(limit_ms=0)
        harness.loop.on_finished(make_report(1))
        await eventually(lambda: harness.n1.finished, WAIT_S, "the report")
        [report_message] = [message for message in harness.n1.received if message.finished]
        assert report_message.leaving

        harness.leaders.set(("n2", "nowhere:2"))
        await eventually(lambda: harness.n2.finished, WAIT_S, "the resent report")
        assert all(message.leaving for message in harness.n2.received if message.hello is None)


async def test_leaving_is_sent_without_running_attempts() -> None:
    async with start_harness() as harness:
        harness.n1.heartbeat_ms = 60_000
        await harness.wait_until_attached()
        await harness.wait_for_lease()
        await harness.loop.leave(limit_ms=0)
        await eventually(lambda: harness.n1.received[-1].leaving, WAIT_S, "the report to the leader")


async def test_late_rejection_does_not_prevent_lease_release() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        await harness.loop.leave(limit_ms=0)
        harness.n1.recording = False
        harness.loop.on_finished(
            AttemptFinished(
                task_id=1,
                attempt=1,
                token=token(1),
                outcome=AttemptOutcome.NOT_STARTED,
                reason=None,
                result=None,
                blob_locations=(),
                started_at_ms=0,
                finished_at_ms=2,
            )
        )
        release = asyncio.create_task(harness.loop.release_lease())
        await eventually(lambda: harness.n1.received[-1].stopped, WAIT_S, "the lease release")
        await cancel_and_wait(release)


async def test_large_report_backlog_is_flushed() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        sent = len(harness.n1.finished)
        for task_id in range(1, 601):
            harness.loop.on_finished(make_report(task_id))
        await asyncio.wait_for(harness.loop.leave(limit_ms=0), WAIT_S)
        assert len(harness.n1.finished) - sent == 600


async def test_large_results_are_sent_in_several_messages() -> None:
    """A heartbeat must not wait until many megabytes are sent."""
    async with start_harness() as harness:
        await harness.wait_until_attached()
        for task_id in range(1, 21):
            harness.loop.on_finished(replace(make_report(task_id), result=bytes(256 * 1024)))
        await asyncio.wait_for(harness.loop.leave(limit_ms=0), WAIT_S)
        counts = [len(message.finished) for message in harness.n1.received]
        assert sum(counts) == 20
        assert max(counts) == 4  # 1 MiB per message


async def test_reports_to_busy_leader_are_batched() -> None:
    """Otherwise a heartbeat would queue behind one message per report."""
    async with start_harness() as harness:
        harness.n1.heartbeat_ms = 60_000
        await harness.wait_until_attached()
        await harness.wait_for_lease()
        harness.n1.recording = False
        for task_id in range(1, 21):
            harness.clock.now_ms += 1
            harness.loop.on_finished(make_report(task_id))
            await eventually(lambda: harness.n1.finished, WAIT_S, "the first report")
            await asyncio.sleep(0)

        harness.n1.push(AttachDown(recorded=tuple(reported_tokens(harness.n1))))
        await eventually(lambda: len(reported_tokens(harness.n1)) == 20, WAIT_S, "the remaining reports")
        assert sum(bool(message.finished) for message in harness.n1.received) <= MAX_INFLIGHT_REPORTS + 1


async def test_unacknowledged_report_is_resent() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.n1.recording = False
        harness.loop.on_finished(make_report(1))
        await eventually(lambda: len(reported_tokens(harness.n1)) == 1, WAIT_S, "the report")
        harness.clock.now_ms += 5_500  # past the resend interval, but within the lease
        await eventually(lambda: len(reported_tokens(harness.n1)) >= 2, WAIT_S, "the resent report")


async def test_lease_expiry_keeps_attempts_and_incarnation() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.n1.start(make_assignment(1))
        await eventually(lambda: harness.slots.assignments, WAIT_S, "the attempt")

        harness.clock.now_ms += LEASE_MS + 1
        assert not harness.loop.lease_valid
        await harness.wait_for_lease()
        assert harness.n1.hellos[-1].incarnation == 1
        assert harness.slots.calls == [("start", token(1))], (
            "killing expired attempts is the supervisor's job"
        )


async def test_attempt_lease_starts_when_heartbeat_is_sent() -> None:
    async with start_harness() as harness:
        harness.n1.renewing = False
        await eventually(lambda: harness.n1.heartbeats, WAIT_S, "a heartbeat")
        sent_ms = harness.clock.now_ms
        harness.clock.now_ms += 400
        attempt_lease = AttemptLease(token(1), lease_ms=50_000)
        harness.n1.push(AttachDown(renewal=Renewal(harness.n1.heartbeats[0].sequence, (attempt_lease,))))
        await harness.wait_for_lease()

        assert harness.slots.leases == {token(1): sent_ms + 50_000}


async def test_new_incarnation_waits_for_old_attempts_to_die() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.n1.start(make_assignment(1))
        await eventually(lambda: harness.slots.assignments, WAIT_S, "the attempt")

        harness.slots.is_killing = True
        assert harness.n1.stream is not None
        harness.n1.stream.push(IncarnationLost("declared lost"))
        await eventually(
            lambda: ("discard", token(1)) in harness.slots.calls, WAIT_S, "all attempts to be killed"
        )
        assert harness.incarnations.value == 1

        hello_count = len(harness.n1.hellos)
        harness.slots.is_killing = False
        harness.loop.on_finished(None)
        await eventually(lambda: len(harness.n1.hellos) > hello_count, WAIT_S, "another Hello")
        assert harness.n1.hellos[-1].incarnation == 2
        assert 0 in harness.slots.deadlines  # the old lease was dropped


async def test_full_disk_delays_the_next_incarnation_and_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.incarnations.rejection = DiskFull("no space left")
        hello_count = len(harness.n1.hellos)
        assert harness.n1.stream is not None
        harness.n1.stream.push(IncarnationLost("declared lost"))
        await eventually(lambda: harness.incarnations.rejected_count > 2, WAIT_S, "several retries")
        assert len(harness.n1.hellos) == hello_count
        assert len([record for record in caplog.records if "no space left" in record.message]) == 1

        harness.incarnations.rejection = None
        await eventually(lambda: len(harness.n1.hellos) > hello_count, WAIT_S, "another Hello")
        assert harness.n1.hellos[-1].incarnation == 2


async def test_disk_failure_stops_executor() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.incarnations.rejection = StorageError("the disk is broken")
        assert harness.running is not None
        assert harness.n1.stream is not None
        harness.n1.stream.push(IncarnationLost("declared lost"))
        with pytest.raises(StorageError, match="broken"):
            await asyncio.wait_for(harness.running, WAIT_S)
        assert harness.incarnations.rejected_count == 1


async def test_rejected_incarnation_discards_attempts_and_is_replaced() -> None:
    async with start_harness() as harness:

        def reject_old_incarnation(hello: Hello) -> IncarnationLost | None:
            return IncarnationLost("declared lost") if hello.incarnation < 2 else None

        harness.n2.rejection = reject_old_incarnation
        harness.n1.start(make_assignment(1))
        await eventually(lambda: harness.slots.assignments, WAIT_S, "the attempt")
        await harness.wait_for_lease()

        harness.leaders.set(("n2", "nowhere:2"))
        await harness.wait_until_attached("n2")
        assert [hello.incarnation for hello in harness.n2.hellos] == [1, 2]
        assert ("discard", token(1)) in harness.slots.calls


@pytest.mark.parametrize("error_type", [StaleStore, DuplicateStore, VersionTooOld])
async def test_permanent_rejection_stops_node_without_new_incarnation(error_type: type[RaftdError]) -> None:
    async with start_harness() as harness:
        harness.n2.rejection = lambda _: error_type("the cluster knows incarnation 9")
        await harness.wait_for_lease()
        harness.leaders.set(("n2", "nowhere:2"))
        assert harness.running is not None
        with pytest.raises(error_type, match="incarnation 9"):
            await asyncio.wait_for(harness.running, WAIT_S)
        assert harness.incarnations.value == 1


async def test_incarnation_lost_mid_session_is_replaced() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        harness.n1.push(AttachDown(start=(make_assignment(1),)))
        assert harness.n1.stream is not None
        harness.n1.stream.push(IncarnationLost("declared lost"))
        await eventually(lambda: harness.n1.hellos[-1].incarnation == 2, WAIT_S, "another Hello")
        assert harness.slots.calls == [("start", token(1)), ("discard", token(1))]


async def test_executor_reconnects_to_unresponsive_leader() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.n1.renewing = False
        heartbeat_count = len(harness.n1.heartbeats)
        await eventually(lambda: len(harness.n1.heartbeats) > heartbeat_count, WAIT_S, "a heartbeat")
        harness.clock.now_ms += 1_500
        await eventually(lambda: len(harness.n1.streams) > 1, WAIT_S, "another stream")

        harness.n1.renewing = True
        await harness.wait_until_attached()
        assert harness.loop.incarnation == 1
        assert harness.slots.calls == []


async def test_executor_reconnects_if_no_welcome_arrives() -> None:
    async with start_harness() as harness:
        harness.n1.welcoming = False
        await eventually(lambda: len(harness.n1.streams) > 1, WAIT_S, "another stream")
        harness.n1.welcoming = True
        await harness.wait_until_attached()


async def test_rejection_is_recorded_and_retried() -> None:
    async with start_harness() as harness:
        harness.n1.rejection = lambda hello: WrongIdentity("another cluster")
        await eventually(lambda: len(harness.n1.hellos) > 2, WAIT_S, "several retries")
        assert isinstance(harness.loop.last_error, WrongIdentity)

        harness.n1.rejection = lambda hello: NotLeader("not me")
        hello_count = len(harness.n1.hellos)
        await eventually(lambda: len(harness.n1.hellos) > hello_count, WAIT_S, "another retry")

        harness.n1.rejection = lambda hello: None
        await harness.wait_until_attached()
        assert harness.incarnations.value == 1


async def test_closed_stream_is_reopened() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        assert harness.n1.stream is not None
        harness.n1.stream.push(None)
        await eventually(lambda: len(harness.n1.hellos) == 2, WAIT_S, "another Hello")


async def test_executor_waits_if_there_is_no_leader() -> None:
    async with start_harness() as harness:
        harness.leaders.set(None)
        await eventually(lambda: harness.loop.attached_to == "", WAIT_S, "the stream to be dropped")
        dials = harness.network.dials
        harness.leaders.set(("n2", "nowhere:2"))
        await harness.wait_until_attached("n2")
        assert harness.network.dials == dials + 1
