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
    assignment,
    token,
)
from tests.support.waiting import eventually

WAIT_S = 20.0
LEASE_MS = 6_000


class AttachHarness:
    """An ``AttachLoop`` and two fake leaders. n1 is the first leader."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.one, self.two = FakeLeader("n1", LEASE_MS, 50), FakeLeader("n2", LEASE_MS, 50)
        self.leaders = FakeLeaderWatcher(("n1", "nowhere:1"))
        self.network = FakeNetwork(self.one, self.two)
        self.attempts = FakeSlotCore()
        self.incarnations = IncarnationCounter()
        self.supervised: list[int] = []
        self.running: asyncio.Task[None] | None = None
        self.loop = AttachLoop(
            ExecutorConfig(
                NodeConfig(Path("unused"), slots=2),
                store_id=9,
                name="n5",
                kinds=("noop",),
                progress_ms=10,
            ),
            1,
            self.incarnations.next,
            self.leaders,
            self.network,
            self.attempts,
            self.clock,
            self.supervised.append,
        )

    async def attached(self, name: str = "n1") -> None:
        await eventually(lambda: self.loop.attached_to == name, WAIT_S, f"the welcome of {name}")

    async def leased(self) -> None:
        await eventually(lambda: self.loop.lease_valid, WAIT_S, "a lease")

    def end(self, counter: int) -> AttemptFinished:
        return AttemptFinished(counter, 1, token(counter), AttemptOutcome.SUCCEEDED, None, None, (), 1, 2)


@asynccontextmanager
async def harness() -> AsyncIterator[AttachHarness]:
    built = AttachHarness()
    built.running = running = asyncio.create_task(built.loop.run())
    try:
        yield built
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def reported_tokens(leader: FakeLeader) -> list[FencingToken]:
    return [end.token for end in leader.finished]


async def test_hello_contains_identity_and_running_attempts() -> None:
    async with harness() as s:
        await s.attached()
        hello = s.one.hellos[0]
        assert (hello.store_id, hello.name, hello.incarnation) == (9, "n5", 1)
        assert (hello.slots, hello.kinds, hello.running) == (2, ("noop",), ())


async def test_lease_counts_from_the_sending_of_the_heartbeat() -> None:
    async with harness() as s:
        s.one.renewing = False
        await eventually(lambda: s.one.heartbeats, WAIT_S, "a heartbeat")
        sent_ms = s.clock.now_ms
        assert not s.loop.lease_valid
        s.clock.now_ms += 400
        s.one.push(AttachDown(renewal=Renewal(s.one.heartbeats[0].sequence)))
        await s.leased()
        assert s.supervised == [sent_ms + LEASE_MS]
        assert s.attempts.deadlines[-1] == sent_ms + LEASE_MS


async def test_renewal_from_an_earlier_stream_has_no_effect() -> None:
    async with harness() as s:
        s.one.renewing = False
        await eventually(lambda: s.one.heartbeats, WAIT_S, "a heartbeat")
        s.leaders.set(("n2", "nowhere:2"))
        s.two.renewing = False
        await s.attached("n2")
        s.two.push(AttachDown(renewal=Renewal(s.one.heartbeats[0].sequence), start=(assignment(1),)))
        await eventually(lambda: s.attempts.present, WAIT_S, "the executor to handle the message")
        assert not s.loop.lease_valid


async def test_executor_follows_a_new_leader_and_its_attempts_go_on() -> None:
    async with harness() as s:
        s.one.start(assignment(1))
        await eventually(lambda: s.attempts.present, WAIT_S, "the attempt")
        await s.leased()
        s.two.desired = dict(s.one.desired)
        s.leaders.set(("n2", "nowhere:2"))
        await s.attached("n2")
        assert s.two.hellos[0].running == (token(1),)
        assert s.attempts.calls == [("start", token(1))]
        assert s.loop.incarnation == 1
        assert s.one.streams[0].closed


async def test_welcome_kills_unlisted_attempts_and_starts_missing_ones() -> None:
    async with harness() as s:
        s.one.start(assignment(1), assignment(2))
        await eventually(lambda: len(s.attempts.present) == 2, WAIT_S, "both attempts")
        s.two.desired = {a.token: a for a in (assignment(2), assignment(3))}
        s.leaders.set(("n2", "nowhere:2"))
        await s.attached("n2")
        assert s.attempts.calls[2:] == [("discard", token(1)), ("start", token(3))]


async def test_ends_are_sent_until_they_are_recorded() -> None:
    async with harness() as s:
        await s.attached()
        s.one.recording = False
        s.loop.on_finished(s.end(1))
        await eventually(lambda: reported_tokens(s.one) == [token(1)], WAIT_S, "the end to be reported")
        # The next leader still lists the attempt as running. The executor must report its end again, not start it.
        s.two.desired = {token(1): assignment(1)}
        s.leaders.set(("n2", "nowhere:2"))
        await eventually(lambda: reported_tokens(s.two) == [token(1)], WAIT_S, "the end to be reported again")
        await asyncio.wait_for(s.loop.leave(0), WAIT_S)
        assert s.attempts.calls == []
        s.leaders.set(("n1", "nowhere:1"))
        await s.attached("n1")
        assert reported_tokens(s.one) == [token(1)]


async def test_leaving_is_sent_before_the_ends_and_to_every_leader() -> None:
    async with harness() as s:
        await s.attached()
        await s.leased()
        s.one.recording = False
        s.one.heartbeat_ms = 60_000
        assert not any(message.leaving for message in s.one.received)
        await s.loop.leave(0)
        s.loop.on_finished(s.end(1))
        await eventually(lambda: s.one.finished, WAIT_S, "the end to be reported")
        [telling] = [message for message in s.one.received if message.finished]
        assert telling.leaving
        s.leaders.set(("n2", "nowhere:2"))
        await eventually(lambda: s.two.finished, WAIT_S, "the end to be reported again")
        assert all(message.leaving for message in s.two.received if message.hello is None)


async def test_leaving_is_sent_without_running_attempts() -> None:
    async with harness() as s:
        s.one.heartbeat_ms = 60_000
        await s.attached()
        await s.leased()
        await s.loop.leave(0)
        await eventually(lambda: s.one.received[-1].leaving, WAIT_S, "the report to the leader")


async def test_late_rejection_does_not_prevent_lease_release() -> None:
    async with harness() as node:
        await node.attached()
        await node.loop.leave(0)
        node.one.recording = False
        node.loop.on_finished(
            AttemptFinished(1, 1, token(1), AttemptOutcome.NOT_STARTED, None, None, (), 0, 2)
        )
        release = asyncio.create_task(node.loop.release_lease())
        await eventually(lambda: node.one.received[-1].stopped, WAIT_S, "the lease release")
        await cancel_and_wait(release)


async def test_all_of_many_ends_are_sent() -> None:
    async with harness() as s:
        await s.attached()
        sent = len(s.one.finished)
        for counter in range(1, 601):
            s.loop.on_finished(s.end(counter))
        await asyncio.wait_for(s.loop.leave(0), WAIT_S)
        assert len(s.one.finished) - sent == 600


async def test_large_results_are_sent_in_several_messages() -> None:
    """A heartbeat must not wait until many megabytes are sent."""
    async with harness() as s:
        await s.attached()
        for counter in range(1, 21):
            s.loop.on_finished(replace(s.end(counter), result=bytes(256 * 1024)))
        await asyncio.wait_for(s.loop.leave(0), WAIT_S)
        counts = [len(message.finished) for message in s.one.received]
        assert sum(counts) == 20
        assert max(counts) == 4


async def test_ends_for_a_busy_leader_share_few_messages() -> None:
    """Otherwise a heartbeat would wait until the leader has read all of them, one at a time."""
    async with harness() as s:
        s.one.heartbeat_ms = 60_000
        await s.attached()
        await s.leased()
        s.one.recording = False
        for counter in range(1, 21):
            s.clock.now_ms += 1
            s.loop.on_finished(s.end(counter))
            await eventually(lambda: s.one.finished, WAIT_S, "the first end")
            await asyncio.sleep(0)
        s.one.push(AttachDown(recorded=tuple(reported_tokens(s.one))))
        await eventually(lambda: len(reported_tokens(s.one)) == 20, WAIT_S, "the other ends")
        assert sum(bool(message.finished) for message in s.one.received) <= MAX_INFLIGHT_REPORTS + 1


async def test_end_is_sent_again_without_an_answer() -> None:
    async with harness() as s:
        await s.leased()
        s.one.recording = False
        s.loop.on_finished(s.end(1))
        await eventually(lambda: len(reported_tokens(s.one)) == 1, WAIT_S, "the end to be reported")
        s.clock.now_ms += 5_500
        await eventually(lambda: len(reported_tokens(s.one)) >= 2, WAIT_S, "the end to be reported again")


async def test_attempts_and_incarnation_stay_when_the_lease_has_expired() -> None:
    async with harness() as s:
        await s.leased()
        s.one.start(assignment(1))
        await eventually(lambda: s.attempts.present, WAIT_S, "the attempt")
        s.clock.now_ms += LEASE_MS + 1
        assert not s.loop.lease_valid
        await s.leased()
        assert s.one.hellos[-1].incarnation == 1
        assert s.attempts.calls == [("start", token(1))], "only the supervisor kills what has no lease"


async def test_the_lease_of_an_attempt_counts_from_the_sending_of_the_heartbeat() -> None:
    async with harness() as s:
        s.one.renewing = False
        await eventually(lambda: s.one.heartbeats, WAIT_S, "a heartbeat")
        sent_ms = s.clock.now_ms
        s.clock.now_ms += 400
        own = AttemptLease(token(1), 50_000)
        s.one.push(AttachDown(renewal=Renewal(s.one.heartbeats[0].sequence, (own,))))
        await s.leased()
        assert s.attempts.leases == {token(1): sent_ms + 50_000}


async def test_a_lost_incarnation_ends_all_attempts_before_the_next_one() -> None:
    async with harness() as s:
        await s.leased()
        s.one.start(assignment(1))
        await eventually(lambda: s.attempts.present, WAIT_S, "the attempt")
        s.attempts.are_dying = True
        assert s.one.stream is not None
        s.one.stream.push(IncarnationLost("given up"))
        await eventually(
            lambda: ("discard", token(1)) in s.attempts.calls, WAIT_S, "all attempts to be killed"
        )
        assert s.incarnations.value == 1
        hellos = len(s.one.hellos)
        s.attempts.are_dying = False
        s.loop.on_finished(None)
        await eventually(lambda: len(s.one.hellos) > hellos, WAIT_S, "another Hello")
        assert s.one.hellos[-1].incarnation == 2
        assert 0 in s.attempts.deadlines


async def test_full_disk_delays_the_next_incarnation_and_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with harness() as s:
        await s.leased()
        s.incarnations.rejection = DiskFull("no room for the next incarnation")
        hellos = len(s.one.hellos)
        assert s.one.stream is not None
        s.one.stream.push(IncarnationLost("given up"))
        await eventually(lambda: s.incarnations.rejected_count > 2, WAIT_S, "several tries")
        assert len(s.one.hellos) == hellos
        assert [record.message for record in caplog.records if "no room" in record.message] == [
            "disk full; node n5 cannot run tasks: no room for the next incarnation"
        ]
        s.incarnations.rejection = None
        await eventually(lambda: len(s.one.hellos) > hellos, WAIT_S, "another Hello")
        assert s.one.hellos[-1].incarnation == 2


async def test_failing_disk_ends_the_executor() -> None:
    async with harness() as s:
        await s.leased()
        s.incarnations.rejection = StorageError("the disk is broken")
        assert s.running is not None
        assert s.one.stream is not None
        s.one.stream.push(IncarnationLost("given up"))
        with pytest.raises(StorageError, match="broken"):
            await asyncio.wait_for(s.running, WAIT_S)
        assert s.incarnations.rejected_count == 1


async def test_refused_incarnation_kills_all_attempts_and_is_replaced() -> None:
    async with harness() as s:

        def lost(hello: Hello) -> IncarnationLost | None:
            return IncarnationLost("given up") if hello.incarnation < 2 else None

        s.two.rejection = lost
        s.one.start(assignment(1))
        await eventually(lambda: s.attempts.present, WAIT_S, "the attempt")
        await s.leased()
        s.leaders.set(("n2", "nowhere:2"))
        await s.attached("n2")
        assert [hello.incarnation for hello in s.two.hellos] == [1, 2]
        assert ("discard", token(1)) in s.attempts.calls


@pytest.mark.parametrize("kind", [StaleStore, DuplicateStore, VersionTooOld])
async def test_a_node_that_can_never_attach_ends_and_does_not_raise_its_incarnation(
    kind: type[RaftdError],
) -> None:
    async with harness() as s:
        s.two.rejection = lambda _: kind("the cluster knows incarnation 9")
        await s.leased()
        s.leaders.set(("n2", "nowhere:2"))
        assert s.running is not None
        with pytest.raises(kind, match="incarnation 9"):
            await asyncio.wait_for(s.running, WAIT_S)
        assert s.incarnations.value == 1


async def test_incarnation_that_is_lost_during_a_session_is_replaced() -> None:
    async with harness() as s:
        await s.attached()
        s.one.push(AttachDown(start=(assignment(1),)))
        assert s.one.stream is not None
        s.one.stream.push(IncarnationLost("given up"))
        await eventually(lambda: s.one.hellos[-1].incarnation == 2, WAIT_S, "another Hello")
        assert s.attempts.calls == [("start", token(1)), ("discard", token(1))]


async def test_executor_reconnects_to_a_silent_leader_and_its_attempts_go_on() -> None:
    async with harness() as s:
        await s.leased()
        s.one.renewing = False
        beats = len(s.one.heartbeats)
        await eventually(lambda: len(s.one.heartbeats) > beats, WAIT_S, "a heartbeat")
        s.clock.now_ms += 1_500
        await eventually(lambda: len(s.one.streams) > 1, WAIT_S, "another stream")
        s.one.renewing = True
        await s.attached()
        assert s.loop.incarnation == 1
        assert s.attempts.calls == []


async def test_executor_reconnects_if_no_welcome_arrives() -> None:
    async with harness() as s:
        s.one.welcoming = False
        await eventually(lambda: len(s.one.streams) > 1, WAIT_S, "another stream")
        s.one.welcoming = True
        await s.attached()


async def test_refusal_is_kept_in_last_error_and_retried() -> None:
    async with harness() as s:
        s.one.rejection = lambda hello: WrongIdentity("another cluster")
        await eventually(lambda: len(s.one.hellos) > 2, WAIT_S, "several tries")
        assert isinstance(s.loop.last_error, WrongIdentity)
        s.one.rejection = lambda hello: NotLeader("not me")
        hellos = len(s.one.hellos)
        await eventually(lambda: len(s.one.hellos) > hellos, WAIT_S, "another try")
        s.one.rejection = lambda hello: None
        await s.attached()
        assert s.incarnations.value == 1


async def test_closed_stream_is_opened_again() -> None:
    async with harness() as s:
        await s.attached()
        assert s.one.stream is not None
        s.one.stream.push(None)
        await eventually(lambda: len(s.one.hellos) == 2, WAIT_S, "another Hello")


async def test_executor_waits_if_there_is_no_leader() -> None:
    async with harness() as s:
        s.leaders.set(None)
        await eventually(lambda: s.loop.attached_to == "", WAIT_S, "the stream to be dropped")
        dials = s.network.dials
        s.leaders.set(("n2", "nowhere:2"))
        await s.attached("n2")
        assert s.network.dials == dials + 1
