"""Tests for the leader's Attach sessions: rejected executors, message limits and errors."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from raftd import __version__
from raftd.base.formats import FORMAT
from raftd.base.reasons import Reason, ReasonCode, code_of
from raftd.codec.attach_messages import DOWN
from raftd.errors import (
    DuplicateStore,
    InvalidRequest,
    NameTaken,
    NoLeader,
    RaftdError,
    Unavailable,
    VersionTooOld,
    WrongIdentity,
)
from raftd.leader.attach.admission import register_command
from raftd.leader.attach.session import (
    MAX_HANDLERS,
    MAX_PROGRESS_CHARS,
    MAX_QUEUED_MESSAGES,
    MESSAGE_BYTES,
    Session,
)
from raftd.scheduler.state.attach import (
    Assignment,
    AttachDown,
    AttachUp,
    AttemptFinished,
    AttemptProgress,
    Heartbeat,
    Hello,
    Renewal,
    Stop,
    Welcome,
)
from raftd.scheduler.state.model import AttemptOutcome, NodeRole, StopReason, TaskState
from raftd.scheduler.state.replies import Accepted
from raftd.spec.records import BlobRef, FencingToken
from tests.raftd.codec.formats import previous_format
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_submit
from tests.support.waiting import eventually

WAIT_S = 10
HELLO = Hello(
    store_id=1,
    name="n1",
    incarnation=1,
    role="voter",
    slots=1,
    labels={},
    kinds=("noop",),
    address="127.0.0.1:1",
    running=(),
    pid=1,
)


async def try_hello(member: Member, hello: Hello) -> RaftdError | None:
    """Return the error that rejects a Hello, or None if it is accepted."""
    executor = FakeExecutor("n1", store_id=1)
    executor.hello = hello
    executor.attach(member)
    await eventually(lambda: executor.error or executor.renewals, WAIT_S, "a response")
    await executor.detach()
    return None if executor.renewals else executor.error


async def attach_executor(member: Member, name: str, store_id: int, *, slots: int = 1) -> FakeExecutor:
    executor = FakeExecutor(name, store_id, slots=slots).attach(member)
    await eventually(lambda: executor.renewals, WAIT_S, "a renewal")
    return executor


async def start_tasks(
    member: Member, executor: FakeExecutor, count: int = 1, **spec: Any
) -> list[Assignment]:
    """Submit tasks, wait until the executor has started them, and return their assignments."""
    replies = await member.node.propose([make_submit(f"t{n}", **spec) for n in range(count)], timeout=10)
    assert all(isinstance(reply, Accepted) for reply in replies)
    await eventually(lambda: len(executor.started) == count, WAIT_S, "the assignments")
    return list(executor.started.values())


# --- the Hello ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "overrides",
    [
        {"role": "unknown"},
        {"role": ""},
        {"role": "VOTER"},
        {"name": ""},
        {"name": "n" * 65},
        {"store_id": 0},
        {"incarnation": 0},
        {"slots": 4_000_000_000},
        {"labels": {f"l{number}": "" for number in range(65)}},
        {"labels": {"l": "x" * 257}},
        {"labels": {"x" * 257: ""}},
        {"kinds": tuple(f"k{number}" for number in range(257))},
        {"kinds": ("k" * 65,)},
        {"kinds": ("noop", "")},
        {"address": "h" * 257},
    ],
    ids=lambda overrides: next(iter(overrides)),
)
async def test_invalid_hello_is_rejected_without_log_entry(overrides: dict[str, Any]) -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        last_index = leader.node.status().last_index
        assert isinstance(await try_hello(leader, replace(HELLO, **overrides)), InvalidRequest)
        assert leader.node.status().last_index == last_index
        assert leader.sessions.session(replace(HELLO, **overrides).name) is None


@pytest.mark.parametrize("role", ["voter", "learner", "worker"])
def test_hello_role_maps_to_node_role(role: str) -> None:
    assert register_command(replace(HELLO, role=role)).role is NodeRole[role.upper()]


async def test_largest_valid_hello_is_accepted() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        hello = replace(
            HELLO,
            slots=1024,
            labels={f"l{number}": "x" * 256 for number in range(64)},
            kinds=tuple(f"{number:064}" for number in range(256)),
            address=".".join(["h" * 62] * 4) + ":1",
        )
        assert await try_hello(leader, hello) is None


async def test_impostor_does_not_displace_attached_executor() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        member = await attach_executor(leader, "n1", store_id=1)
        worker = await attach_executor(leader, "w1", store_id=101)

        assert isinstance(await try_hello(leader, replace(HELLO, store_id=77)), WrongIdentity)
        assert isinstance(await try_hello(leader, replace(HELLO, name="n9")), WrongIdentity)
        impostor = replace(HELLO, name="w1", store_id=102, role="worker")
        assert isinstance(await try_hello(leader, impostor), NameTaken)

        assert member.error is None
        assert worker.error is None
        member.heartbeat(sequence=2)
        worker.heartbeat(sequence=2)
        await eventually(lambda: 2 in member.renewals and 2 in worker.renewals, WAIT_S, "both renewals")
        await member.detach()
        await worker.detach()


# --- attached nodes -----------------------------------------------------------------------------------------------


async def test_executor_gets_no_tasks_before_its_first_heartbeat() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        previous = await attach_executor(leader, "n1", store_id=1)
        await previous.detach()
        executor = FakeExecutor("n1", store_id=1).attach(leader, hello_only=True)
        await eventually(lambda: executor.welcomed, WAIT_S, "the welcome")
        worker = FakeExecutor("w1", store_id=101, slots=0).attach(leader)
        await eventually(lambda: worker.renewals, WAIT_S, "a renewal")

        (reply,) = await leader.node.propose([make_submit("a")], timeout=10)
        assert isinstance(reply, Accepted)
        # If the leader considered n1 attached, it would assign the task before it renews the lease of w1.
        worker.heartbeat(sequence=2)
        await eventually(lambda: 2 in worker.renewals, WAIT_S, "a renewal")
        assert leader.state.tasks[reply.first_task_id].state is TaskState.PENDING

        executor.heartbeat(sequence=1)
        await eventually(lambda: executor.started, WAIT_S, "the assignment")
        await executor.detach()
        await worker.detach()


async def test_leaving_executor_gets_no_tasks_but_can_report_outcomes() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leaving = await attach_executor(leader, "n1", store_id=1)
        [assignment] = await start_tasks(leader, leaving)

        leaving.leave()
        # An attempt that is cancelled by a shutdown requeues its task.
        leaving.finish(assignment, AttemptOutcome.CANCELLED)
        await eventually(lambda: assignment.token in leaving.recorded, WAIT_S, "the outcome to be recorded")

        # If the leader still gave tasks to this executor, it would assign the task before it renews the lease.
        leaving.heartbeat(sequence=2)
        await eventually(lambda: 2 in leaving.renewals, WAIT_S, "a renewal")
        assert leader.state.tasks[assignment.task_id].state is TaskState.PENDING

        staying = FakeExecutor("w1", store_id=101).attach(leader)
        await eventually(lambda: staying.started, WAIT_S, "the assignment to w1")

        # After a restart, the node gets tasks again.
        await leaving.detach()
        restarted = FakeExecutor("n1", store_id=1, incarnation=2).attach(leader)
        (reply,) = await leader.node.propose([make_submit("b")], timeout=10)
        assert isinstance(reply, Accepted)
        await eventually(lambda: restarted.started, WAIT_S, "the assignment to the restarted node")
        assert list(leaving.started) == [assignment.token]
        await restarted.detach()
        await staying.detach()


async def test_last_contact_survives_detach_but_not_leadership_loss() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        assert leader.sessions.since_contact_ms("n1") is None
        executor = await attach_executor(leader, "n1", store_id=1)
        last_contact_ms = leader.sessions.since_contact_ms("n1")
        assert last_contact_ms is not None
        assert last_contact_ms < 60_000

        await executor.detach()
        await eventually(lambda: leader.sessions.session("n1") is None, WAIT_S, "the stream to close")
        leader.clock.shift_ms += 3_000
        since_contact_ms = leader.sessions.since_contact_ms("n1")
        assert since_contact_ms is not None
        assert since_contact_ms >= 3_000

        cluster.network.isolate(leader.store_id)
        leader.time_out()
        await eventually(lambda: not leader.node.is_leader, timeout_s=20, what="the leader to step down")
        assert leader.sessions.since_contact_ms("n1") is None, (
            "other leaders may have received messages since then"
        )


# --- messages from executors --------------------------------------------------------------------------------------


async def test_progress_reports_are_limited_in_number_and_size() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1, slots=4)
        tokens = [assignment.token for assignment in await start_tasks(leader, executor, count=4)]
        unknown_tokens = [FencingToken(epoch=9, counter=number) for number in range(1000)]
        fractions = [math.nan, math.inf, -math.inf, 0.5]
        progress = [
            AttemptProgress(token, fraction, "m" * 10_000)
            for token, fraction in zip(tokens, fractions, strict=True)
        ]
        progress += [AttemptProgress(token, fraction=0.5, message="") for token in unknown_tokens]

        executor.send(AttachUp(heartbeat=Heartbeat(sequence=2, progress=tuple(progress))))
        await eventually(lambda: 2 in executor.renewals, WAIT_S, "a renewal")
        session = leader.sessions.session("n1")
        assert session is not None
        # Fractions are clamped, and -1 means unknown.
        assert [session.progress[token].fraction for token in tokens] == [-1.0, 1.0, -1.0, 0.5]
        assert {len(report.message) for report in session.progress.values()} == {MAX_PROGRESS_CHARS}
        assert len(session.progress) == 4

        executor.send(AttachUp(heartbeat=Heartbeat(sequence=3)))
        await eventually(lambda: 3 in executor.renewals, WAIT_S, "a renewal")
        assert not session.progress, "each heartbeat replaces the previous progress"
        await executor.detach()


async def test_oversized_attempt_reports_are_acknowledged() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1, slots=3)
        first, second, third = await start_tasks(leader, executor, count=3)
        unknown_attempts = tuple(
            make_report(
                FencingToken(epoch=7, counter=number),
                reason=Reason("c" * 20_000, text="r" * 20_000),
                locations=("h" * 9_000,) * 200,
            )
            for number in range(600)
        )
        oversized_result = make_report(first.token, result=b"x" * (5 << 20), task_id=first.task_id)
        blob = BlobRef("z" * 100_000, size_bytes=1 << 63)
        invalid_blob = make_report(second.token, result=blob, task_id=second.task_id, locations=("n1",))
        failed = make_report(
            third.token, outcome=AttemptOutcome.FAILED, result=b"x" * 9_000, task_id=third.task_id
        )

        executor.send(AttachUp(finished=(*unknown_attempts, oversized_result, invalid_blob, failed)))
        await eventually(
            lambda: len(executor.recorded) == len(unknown_attempts) + 3,
            timeout_s=20,
            what="all acknowledgements",
        )
        tasks = [leader.state.tasks[assignment.task_id] for assignment in (first, second, third)]
        assert [task.state for task in tasks] == [TaskState.FAILED] * 3
        assert code_of(tasks[0].reason) == ReasonCode.RESULT_TOO_LARGE
        assert executor.error is None
        await executor.detach()


async def test_report_for_another_nodes_attempt_is_ignored() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        owner = await attach_executor(leader, "n1", store_id=1)
        forger = await attach_executor(leader, "w1", store_id=101, slots=0)
        [assignment] = await start_tasks(leader, owner)
        last_index = leader.node.status().last_index

        # The next attempt could be applied between the check of this report and its command.
        future_report = make_report(
            replace(assignment.token, counter=assignment.token.counter + 1), task_id=assignment.task_id + 1
        )
        forger.send(AttachUp(finished=(future_report,)))
        forger.finish(assignment, AttemptOutcome.SUCCEEDED, b"forged")
        await eventually(lambda: len(forger.recorded) == 2, WAIT_S, "both acknowledgements")
        assert leader.node.status().last_index == last_index

        owner.finish(assignment, AttemptOutcome.SUCCEEDED, b"genuine")
        await eventually(lambda: owner.recorded, WAIT_S, "the acknowledgement")
        assert leader.state.tasks[assignment.task_id].result == b"genuine"
        await owner.detach()
        await forger.detach()


def make_report(
    token: FencingToken,
    *,
    outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED,
    reason: Reason | None = None,
    result: bytes | BlobRef | None = None,
    task_id: int = 10**18 - 1,
    locations: Sequence[str] = (),
) -> AttemptFinished:
    max_uint64 = (1 << 64) - 1
    return AttemptFinished(
        task_id=task_id,
        attempt=1,
        token=token,
        outcome=outcome,
        reason=reason,
        result=result,
        blob_locations=tuple(locations),
        started_at_ms=max_uint64,
        finished_at_ms=max_uint64,
    )


async def test_in_flight_messages_per_session_are_bounded() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "w1", store_id=101)
        session = leader.sessions.session("w1")
        assert session is not None

        cluster.network.isolate(leader.store_id)
        for sequence in range(1000):
            executor.heartbeat(sequence + 2)
        await eventually(lambda: len(session.handlers) >= MAX_HANDLERS, WAIT_S, "backpressure")
        for _ in range(1000):
            await asyncio.sleep(0)
        assert len(session.handlers) <= MAX_HANDLERS + 1

        leader.time_out()
        await eventually(lambda: executor.error, WAIT_S, "the stream to close")
        assert isinstance(executor.error, NoLeader)


@pytest.mark.parametrize("error", [ZeroDivisionError("a bug"), OSError("gone")])
async def test_unexpected_error_is_logged_and_closes_only_its_stream(
    error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()

        async def incoming() -> AsyncIterator[AttachUp]:
            yield AttachUp(hello=HELLO)
            raise error

        async def ignore(_: AttachDown) -> None:
            return

        with pytest.raises(Unavailable):
            await asyncio.wait_for(leader.sessions.serve(incoming(), ignore), timeout=10)
        assert leader.sessions.session("n1") is None
        assert not leader.fatal_errors
    assert str(error) in caplog.text


# --- messages to executors ----------------------------------------------------------------------------------------


async def test_stream_closes_while_send_is_blocked() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        never = asyncio.Event()

        async def incoming() -> AsyncIterator[AttachUp]:
            yield AttachUp(hello=HELLO)
            await never.wait()

        async def blocked_send(_: AttachDown) -> None:
            await never.wait()

        serving = asyncio.create_task(leader.sessions.serve(incoming(), blocked_send))
        await eventually(lambda: leader.sessions.session("n1"), WAIT_S, "the session")
        leader.sessions.close_all(NoLeader("this node is no longer the leader"))
        with pytest.raises(NoLeader):
            await asyncio.wait_for(serving, timeout=30)


async def test_send_queue_overflow_closes_session() -> None:
    session = Session(HELLO)
    for sequence in range(MAX_QUEUED_MESSAGES):
        session.push(AttachDown(renewal=Renewal(sequence)))
    assert session.error is None
    session.push(AttachDown(renewal=Renewal(sequence=0)))
    assert isinstance(await session.wait_closed(), Unavailable)


@pytest.mark.parametrize(
    "fields", [{"payload": b"p" * 200_000}, {"submitter_id": "p" * 60_000}], ids=["payload", "other field"]
)
async def test_large_assignments_are_split_into_valid_messages(fields: dict[str, Any]) -> None:
    """40 large tasks are assigned at once. Together, they do not fit into one message."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1, slots=40)
        sizes: list[int] = []
        for number in range(40):
            await leader.node.propose([make_submit(f"t{number}", **fields)], timeout=10)
        await eventually(lambda: len(executor.started) == 40, WAIT_S, "the assignments")
        await executor.detach()

        reattached = FakeExecutor("n1", store_id=1, slots=40)
        tokens = sorted(executor.started)
        reattached.hello = replace(reattached.hello, running=tuple(tokens[:20]))
        reattached.on_message = lambda message: sizes.append(DOWN.to_message(message).ByteSize())
        reattached.attach(leader)
        await eventually(lambda: len(reattached.started) == 40, WAIT_S, "all assignments")
        assert {assignment.token for assignment in reattached.desired} >= set(tokens[:20]), (
            "the Welcome must list all running attempts"
        )
        assert all(reattached.started[token] == executor.started[token] for token in tokens[20:])
        assert max(sizes) <= MESSAGE_BYTES
        await reattached.detach()


async def test_queued_messages_are_coalesced_in_order() -> None:
    def make_assignment(number: int, size: int = 0) -> Assignment:
        return Assignment(
            task_id=number,
            attempt=1,
            token=FencingToken(epoch=1, counter=number),
            slot=0,
            kind="noop",
            args=(),
            payload=b"p" * size,
        )

    session = Session(HELLO)
    welcome = AttachDown(welcome=Welcome(lease_ms=6000, heartbeat_ms=2000, desired=(), leader="n1"))
    stop = AttachDown(stop=(Stop(FencingToken(epoch=1, counter=1), StopReason.CANCELLED),))
    for message in (
        welcome,
        AttachDown(renewal=Renewal(sequence=1)),
        AttachDown(start=(make_assignment(1),)),
        stop,
        stop,
        AttachDown(start=(make_assignment(2),)),
        AttachDown(renewal=Renewal(sequence=2)),
        AttachDown(renewal=Renewal(sequence=3)),
        AttachDown(start=(make_assignment(3, size=600_000),)),
        AttachDown(start=(make_assignment(4, size=600_000),)),
        AttachDown(start=(make_assignment(5, 2 * MESSAGE_BYTES),)),
        AttachDown(recorded=(FencingToken(epoch=1, counter=9),)),
    ):
        session.push(message)

    # A start that follows a stop must not overtake it.
    assert await session.next() == replace(
        welcome, renewal=Renewal(sequence=1), start=(make_assignment(1),), stop=stop.stop * 2
    )
    # A message has at most one renewal.
    assert await session.next() == AttachDown(renewal=Renewal(sequence=2), start=(make_assignment(2),))
    # The size limit separates the rest.
    assert await session.next() == AttachDown(
        renewal=Renewal(sequence=3), start=(make_assignment(3, size=600_000),)
    )
    assert await session.next() == AttachDown(start=(make_assignment(4, size=600_000),))
    assert await session.next() == AttachDown(start=(make_assignment(5, 2 * MESSAGE_BYTES),))
    assert await session.next() == AttachDown(recorded=(FencingToken(epoch=1, counter=9),))


async def test_worker_with_duplicate_store_is_rejected() -> None:
    async with MemberCluster(1) as cluster:
        member = await cluster.leader()
        first = replace(HELLO, store_id=9, name="w1", role="worker", start_id=77)
        assert await try_hello(member, first) is None
        assert await try_hello(member, first) is None, "the same worker may open a new stream"

        duplicate = replace(first, address="127.0.0.1:2", start_id=78)
        error = await try_hello(member, duplicate)
        assert isinstance(error, DuplicateStore)
        assert "raftctl node replace" in error.hint
        assert await try_hello(member, replace(duplicate, incarnation=2)) is None


async def test_out_of_memory_heartbeat_is_recorded_in_state() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1)
        for sequence in (2, 3):
            executor.send(AttachUp(heartbeat=Heartbeat(sequence, out_of_memory=True)))
        await eventually(lambda: executor.renewals[-1] == 3, WAIT_S, "both to be renewed")
        await eventually(
            lambda: leader.state.nodes["n1"].out_of_memory_at_ms, WAIT_S, "the node record to change"
        )


# --- versions -----------------------------------------------------------------------------------------------------


@pytest.fixture
def previous_format_supported() -> Iterator[None]:
    with previous_format():
        yield


@pytest.mark.usefixtures("previous_format_supported")
async def test_format_is_upgraded_once_all_members_support_it() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        for member in cluster.members:
            member.state.format = FORMAT - 1
        executors = [FakeExecutor(f"n{number}", number) for number in (1, 2, 3)]
        executors[2].hello = replace(executors[2].hello, version="0.0.7", format=FORMAT - 1)
        for executor in executors[:2]:
            executor.attach(leader)
        old = executors[2].attach(leader)

        await eventually(
            lambda: all(executor.renewals for executor in executors), WAIT_S, "all executors to attach"
        )
        assert leader.sessions.newest_format() == FORMAT - 1
        await leader.node.propose([make_submit("a", delay_ms=60_000)], timeout=10)
        assert leader.state.format == FORMAT - 1

        await old.detach()
        assert leader.sessions.newest_format() == 0, "a member that is down may still have the old version"
        executors[2] = new = FakeExecutor("n3", store_id=3, incarnation=2)
        new.attach(leader)
        await eventually(
            lambda: all(member.state.format == FORMAT for member in cluster.members),
            WAIT_S,
            "the format upgrade",
        )

        # After the upgrade, the old version is rejected.
        await new.detach()
        error = await try_hello(leader, replace(old.hello, incarnation=3))
        assert isinstance(error, VersionTooOld)
        assert error.message.startswith("n3 runs raftd 0.0.7")
        assert error.message.endswith(f"the cluster uses format {FORMAT} of raftd {__version__}")
        for executor in executors[:2]:
            await executor.detach()


@pytest.mark.usefixtures("previous_format_supported")
async def test_format_upgrade_waits_for_disconnected_worker() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = await attach_executor(leader, "w1", store_id=101)
        await start_tasks(leader, worker)
        await worker.detach()
        leader.state.format = FORMAT - 1
        worker.hello = replace(worker.hello, role="worker", format=FORMAT - 1)

        member = FakeExecutor("n1", store_id=1)
        member.attach(leader)
        await eventually(lambda: member.renewals, WAIT_S, "a renewal")
        assert leader.sessions.newest_format() == 0, "an upgrade would lock out a busy worker"

        worker.renewals.clear()
        worker.attach(leader)
        await eventually(lambda: worker.renewals, WAIT_S, "a renewal")
        assert leader.sessions.newest_format() == FORMAT - 1
        for executor in (worker, member):
            await executor.detach()
