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

HELLO = Hello(1, "n1", 1, "voter", 1, {}, ("noop",), "127.0.0.1:1", (), 1)


async def hello_error(member: Member, hello: Hello) -> RaftdError | None:
    """Return the error that rejects a Hello, or None if it is accepted."""
    executor = FakeExecutor("n1", 1)
    executor.hello = hello
    executor.attach(member)
    await eventually(lambda: executor.error or executor.renewals, 10, "an answer")
    await executor.detach()
    return None if executor.renewals else executor.error


async def attach_executor(member: Member, name: str, store_id: int, *, slots: int = 1) -> FakeExecutor:
    executor = FakeExecutor(name, store_id, slots=slots).attach(member)
    await eventually(lambda: executor.renewals, 10, "a renewal")
    return executor


async def start_tasks(
    member: Member, executor: FakeExecutor, count: int = 1, **spec: Any
) -> list[Assignment]:
    """Submit tasks, wait until the executor has started them, and return their assignments."""
    replies = await member.node.propose([make_submit(f"t{n}", **spec) for n in range(count)], timeout=10)
    assert all(isinstance(reply, Accepted) for reply in replies)
    await eventually(lambda: len(executor.started) == count, 10, "the assignments")
    return list(executor.started.values())


# --- the Hello ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "changes",
    [
        {"role": "king"},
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
    ids=lambda changes: next(iter(changes)),
)
async def test_an_invalid_hello_is_refused_before_it_is_in_the_log(changes: dict[str, Any]) -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        before = leader.node.status().last_index
        assert isinstance(await hello_error(leader, replace(HELLO, **changes)), InvalidRequest)
        assert leader.node.status().last_index == before
        assert leader.sessions.session(replace(HELLO, **changes).name) is None


@pytest.mark.parametrize("role", ["voter", "learner", "worker"])
def test_every_role_can_attach(role: str) -> None:
    assert register_command(replace(HELLO, role=role)).role is NodeRole[role.upper()]


async def test_the_state_machine_accepts_every_checked_hello() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        widest = replace(
            HELLO,
            slots=1024,
            labels={f"l{number}": "x" * 256 for number in range(64)},
            kinds=tuple(f"{number:064}" for number in range(256)),
            address=".".join(["h" * 62] * 4) + ":1",
        )
        assert await hello_error(leader, widest) is None


async def test_an_executor_with_a_wrong_identity_does_not_replace_the_real_one() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        member = await attach_executor(leader, "n1", 1)
        worker = await attach_executor(leader, "w1", 101)
        assert isinstance(await hello_error(leader, replace(HELLO, store_id=77)), WrongIdentity)
        assert isinstance(await hello_error(leader, replace(HELLO, name="n9")), WrongIdentity)
        stranger = replace(HELLO, name="w1", store_id=102, role="worker")
        assert isinstance(await hello_error(leader, stranger), NameTaken)
        assert (member.error, worker.error) == (None, None)
        member.beat(2)
        worker.beat(2)
        await eventually(lambda: 2 in member.renewals and 2 in worker.renewals, 10, "both streams continue")
        await member.detach()
        await worker.detach()


# --- attached nodes -----------------------------------------------------------------------------------------------


async def test_an_executor_is_attached_only_after_its_own_answer() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        known = await attach_executor(leader, "n1", 1)
        await known.detach()
        silent = FakeExecutor("n1", 1).attach(leader, silent=True)
        await eventually(lambda: silent.welcomed, 10, "the welcome")
        other = FakeExecutor("w1", 101, slots=0).attach(leader)
        await eventually(lambda: other.renewals, 10, "a renewal")
        (reply,) = await leader.node.propose([make_submit("a")], timeout=10)
        assert isinstance(reply, Accepted)
        # If the leader considered n1 attached, it would assign the task before it renews the lease of w1.
        other.beat(2)
        await eventually(lambda: 2 in other.renewals, 10, "a renewal")
        assert leader.state.tasks[reply.first_task_id].state is TaskState.PENDING
        silent.beat(1)
        await eventually(lambda: silent.started, 10, "the assignment")
        await silent.detach()
        await other.detach()


async def test_a_leaving_executor_gets_no_tasks_but_can_report_ends() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leaving = await attach_executor(leader, "n1", 1)
        [ran] = await start_tasks(leader, leaving)
        leaving.leave()
        # The leaving executor has cancelled the attempt. This does not end the task: it is pending again.
        leaving.end(ran, AttemptOutcome.CANCELLED)
        await eventually(lambda: ran.token in leaving.recorded, 10, "the end to be recorded")
        # If the leader still gave tasks to this executor, it would assign the task before it renews the lease.
        leaving.beat(2)
        await eventually(lambda: 2 in leaving.renewals, 10, "a renewal")
        assert leader.state.tasks[ran.task_id].state is TaskState.PENDING
        staying = FakeExecutor("w1", 101).attach(leader)
        await eventually(lambda: staying.started, 10, "the assignment to another")
        await leaving.detach()
        back = FakeExecutor("n1", 1, incarnation=2).attach(leader)
        (reply,) = await leader.node.propose([make_submit("b")], timeout=10)
        assert isinstance(reply, Accepted)
        await eventually(lambda: back.started, 10, "the assignment to the node that has registered again")
        assert list(leaving.started) == [ran.token]
        await back.detach()
        await staying.detach()


async def test_the_time_of_the_last_message_is_kept_after_the_stream_has_ended() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        assert leader.sessions.since_contact_ms("n1") is None, "a node without messages has no time"
        executor = await attach_executor(leader, "n1", 1)
        last_contact_ms = leader.sessions.since_contact_ms("n1")
        assert last_contact_ms is not None
        assert last_contact_ms < 60_000
        await executor.detach()
        await eventually(lambda: leader.sessions.session("n1") is None, 10, "the stream's end")
        leader.clock.shift_ms += 3_000
        since_contact_ms = leader.sessions.since_contact_ms("n1")
        assert since_contact_ms is not None
        assert since_contact_ms >= 3_000
        cluster.wire.isolate(leader.store_id)
        leader.time_out()
        await eventually(lambda: not leader.node.is_leader, 20, "leadership is lost")
        assert leader.sessions.since_contact_ms("n1") is None, (
            "other leaders may have received messages since then"
        )


# --- messages from executors --------------------------------------------------------------------------------------


async def test_progress_reports_are_limited_in_number_and_size() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", 1, slots=4)
        tokens = [assignment.token for assignment in await start_tasks(leader, executor, 4)]
        strange = [FencingToken(9, number) for number in range(1000)]
        said = [math.nan, math.inf, -math.inf, 0.5]
        progress = [AttemptProgress(t, f, "m" * 10_000) for t, f in zip(tokens, said, strict=True)]
        progress += [AttemptProgress(token, 0.5, "") for token in strange]
        executor.send(AttachUp(heartbeat=Heartbeat(2, tuple(progress))))
        await eventually(lambda: 2 in executor.renewals, 10, "a renewal")
        session = leader.sessions.session("n1")
        assert session is not None
        assert [session.progress[token].fraction for token in tokens] == [-1.0, 1.0, -1.0, 0.5]
        assert {len(kept.message) for kept in session.progress.values()} == {MAX_PROGRESS_CHARS}
        assert len(session.progress) == 4
        executor.send(AttachUp(heartbeat=Heartbeat(3)))
        await eventually(lambda: 3 in executor.renewals, 10, "a renewal")
        assert not session.progress, "progress that is not repeated is deleted"
        await executor.detach()


async def test_ends_of_any_size_are_answered() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", 1, slots=3)
        first, second, third = await start_tasks(leader, executor, 3)
        strangers = tuple(
            make_end(
                FencingToken(7, number),
                reason=Reason("c" * 20_000, text="r" * 20_000),
                locations=("h" * 9_000,) * 200,
            )
            for number in range(600)
        )
        huge = make_end(first.token, result=b"x" * (5 << 20), task_id=first.task_id)
        blob = BlobRef("z" * 100_000, 1 << 63)
        odd = make_end(second.token, result=blob, task_id=second.task_id, locations=("n1",))
        failed = make_end(
            third.token, outcome=AttemptOutcome.FAILED, result=b"x" * 9_000, task_id=third.task_id
        )
        executor.send(AttachUp(finished=(*strangers, huge, odd, failed)))
        await eventually(lambda: len(executor.recorded) == 603, 20, "all are answered")
        tasks = [leader.state.tasks[a.task_id] for a in (first, second, third)]
        assert [task.state for task in tasks] == [TaskState.FAILED] * 3
        assert code_of(tasks[0].reason) == ReasonCode.RESULT_TOO_LARGE
        assert executor.error is None
        await executor.detach()


async def test_only_the_node_of_an_attempt_can_report_its_end() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        honest = await attach_executor(leader, "n1", 1)
        forger = await attach_executor(leader, "w1", 101, slots=0)
        [ran] = await start_tasks(leader, honest)
        before = leader.node.status().last_index
        # The next attempt could be applied between the check of this report and its command.
        later = make_end(replace(ran.token, counter=ran.token.counter + 1), task_id=ran.task_id + 1)
        forger.send(AttachUp(finished=(later,)))
        forger.end(ran, AttemptOutcome.SUCCEEDED, b"forged")
        await eventually(lambda: len(forger.recorded) == 2, 10, "both answers")
        assert leader.node.status().last_index == before
        honest.end(ran, AttemptOutcome.SUCCEEDED, b"true")
        await eventually(lambda: honest.recorded, 10, "the record")
        assert leader.state.tasks[ran.task_id].result == b"true"
        await honest.detach()
        await forger.detach()


def make_end(
    token: FencingToken,
    *,
    outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED,
    reason: Reason | None = None,
    result: bytes | BlobRef | None = None,
    task_id: int = 10**18 - 1,
    locations: Sequence[str] = (),
) -> AttemptFinished:
    return AttemptFinished(
        task_id, 1, token, outcome, reason, result, tuple(locations), (1 << 64) - 1, (1 << 64) - 1
    )


async def test_the_number_of_unanswered_messages_of_an_executor_is_limited() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "w1", 101)
        session = leader.sessions.session("w1")
        assert session is not None
        cluster.wire.isolate(leader.store_id)
        for sequence in range(1000):
            executor.beat(sequence + 2)
        await eventually(
            lambda: len(session.handlers) >= MAX_HANDLERS, 10, "the leader reads no further messages"
        )
        for _ in range(1000):
            await asyncio.sleep(0)
        assert len(session.handlers) <= MAX_HANDLERS + 1
        leader.time_out()
        await eventually(lambda: executor.error, 10, "the end of the stream")
        assert isinstance(executor.error, NoLeader)


@pytest.mark.parametrize("error", [ZeroDivisionError("a bug"), OSError("gone")])
async def test_an_unexpected_error_ends_only_its_stream_and_is_logged(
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
            await asyncio.wait_for(leader.sessions.serve(incoming(), ignore), 10)
        assert leader.sessions.session("n1") is None
        assert not leader.fatal
    assert str(error) in caplog.text


# --- messages to executors ----------------------------------------------------------------------------------------


async def test_a_stream_ends_although_the_executor_reads_nothing() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        never = asyncio.Event()

        async def incoming() -> AsyncIterator[AttachUp]:
            yield AttachUp(hello=HELLO)
            await never.wait()

        async def deaf(_: AttachDown) -> None:
            await never.wait()

        serving = asyncio.create_task(leader.sessions.serve(incoming(), deaf))
        await eventually(lambda: leader.sessions.session("n1"), 10, "the session")
        leader.sessions.close_all(NoLeader("this node is no longer the leader"))
        with pytest.raises(NoLeader):
            await asyncio.wait_for(serving, 30)


async def test_the_queue_for_an_executor_that_does_not_read_is_limited() -> None:
    session = Session(HELLO)
    for sequence in range(MAX_QUEUED_MESSAGES):
        session.push(AttachDown(renewal=Renewal(sequence)))
    assert session.error is None
    session.push(AttachDown(renewal=Renewal(0)))
    assert isinstance(await session.wait_closed(), Unavailable)


@pytest.mark.parametrize(
    "large", [{"payload": b"p" * 200_000}, {"submitter_id": "p" * 60_000}], ids=["payload", "other field"]
)
async def test_large_assignments_are_split_into_valid_messages(large: dict[str, Any]) -> None:
    """40 large tasks are assigned at once. Together, they do not fit into one message."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        first = await attach_executor(leader, "n1", 1, slots=40)
        sizes: list[int] = []
        for number in range(40):
            await leader.node.propose([make_submit(f"t{number}", **large)], timeout=10)
        await eventually(lambda: len(first.started) == 40, 10, "the assignments")
        await first.detach()

        again = FakeExecutor("n1", 1, slots=40)
        tokens = sorted(first.started)
        again.hello = replace(again.hello, running=tuple(tokens[:20]))
        again.on_message = lambda message: sizes.append(DOWN.to_message(message).ByteSize())
        again.attach(leader)
        await eventually(lambda: len(again.started) == 40, 10, "all assignments")
        assert {assignment.token for assignment in again.desired} >= set(tokens[:20]), (
            "the executor kills none of them"
        )
        assert all(again.started[token] == first.started[token] for token in tokens[20:])
        assert max(sizes) <= MESSAGE_BYTES
        await again.detach()


async def test_messages_are_merged_without_changing_their_meaning() -> None:
    def task(number: int, size: int = 0) -> Assignment:
        return Assignment(number, 1, FencingToken(1, number), 0, "noop", (), b"p" * size)

    session = Session(HELLO)
    welcome = AttachDown(welcome=Welcome(6000, 2000, (), "n1"))
    stop = AttachDown(stop=(Stop(FencingToken(1, 1), StopReason.CANCELLED),))
    for message in (
        welcome,
        AttachDown(renewal=Renewal(1)),
        AttachDown(start=(task(1),)),
        stop,
        stop,
        AttachDown(start=(task(2),)),
        AttachDown(renewal=Renewal(2)),
        AttachDown(renewal=Renewal(3)),
        AttachDown(start=(task(3, 600_000),)),
        AttachDown(start=(task(4, 600_000),)),
        AttachDown(start=(task(5, 2 * MESSAGE_BYTES),)),
        AttachDown(recorded=(FencingToken(1, 9),)),
    ):
        session.push(message)
    told = [down for _ in range(6) if (down := await session.next()) is not None]
    shape = [
        (
            m.welcome is not None,
            m.renewal and m.renewal.sequence,
            [a.task_id for a in m.start],
            len(m.stop),
        )
        for m in told
    ]
    assert shape == [
        (True, 1, [1], 2),  # a start that follows a stop must not overtake it
        (False, 2, [2], 0),
        (False, 3, [3], 0),
        (False, None, [4], 0),
        (False, None, [5], 0),
        (False, None, [], 0),
    ]
    assert told[-1].recorded == (FencingToken(1, 9),)


async def test_a_second_worker_with_the_same_data_directory_is_refused() -> None:
    async with MemberCluster(1) as cluster:
        member = await cluster.leader()
        first = replace(HELLO, store_id=9, name="w1", role="worker", start_id=77)
        assert await hello_error(member, first) is None
        assert await hello_error(member, first) is None, "the same worker may open a new stream"
        copy = replace(first, address="127.0.0.1:2", start_id=78)
        refused = await hello_error(member, copy)
        assert isinstance(refused, DuplicateStore)
        assert "raftctl node replace" in refused.hint, "raftctl suggests this command, with the node's name"
        assert await hello_error(member, replace(copy, incarnation=2)) is None


async def test_the_log_records_a_lack_of_memory_before_the_node_is_lost() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", 1)
        for sequence in (2, 3):
            executor.send(AttachUp(heartbeat=Heartbeat(sequence, out_of_memory=True)))
        await eventually(lambda: executor.renewals[-1] == 3, 10, "both to be renewed")
        await eventually(lambda: leader.state.nodes["n1"].out_of_memory_at_ms, 10, "the note in the record")


# --- versions -----------------------------------------------------------------------------------------------------


@pytest.fixture
def two_formats() -> Iterator[None]:
    with previous_format():
        yield


@pytest.mark.usefixtures("two_formats")
async def test_the_cluster_uses_a_new_format_when_all_members_know_it() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        for member in cluster.members:
            member.state.format = FORMAT - 1
        executors = [FakeExecutor(f"n{number}", number) for number in (1, 2, 3)]
        executors[2].hello = replace(executors[2].hello, version="0.0.7", format=FORMAT - 1)
        for executor in executors[:2]:
            executor.attach(leader)
        old = executors[2].attach(leader)
        await eventually(lambda: all(executor.renewals for executor in executors), 10, "all are attached")
        assert leader.sessions.newest_format() == FORMAT - 1
        await leader.node.propose([make_submit("a", delay_ms=60_000)], timeout=10)
        assert leader.state.format == FORMAT - 1

        await old.detach()
        assert leader.sessions.newest_format() == 0, "a member that is down may still have the old version"
        executors[2] = new = FakeExecutor("n3", 3, incarnation=2)
        new.attach(leader)
        await eventually(
            lambda: all(member.state.format == FORMAT for member in cluster.members),
            10,
            "all members use the new format",
        )
        await new.detach()
        error = await hello_error(leader, replace(old.hello, incarnation=3))
        assert isinstance(error, VersionTooOld)
        assert error.message.startswith("n3 runs raftd 0.0.7")
        assert error.message.endswith(f"the cluster uses format {FORMAT} of raftd {__version__}")
        for executor in executors[:2]:
            await executor.detach()


@pytest.mark.usefixtures("two_formats")
async def test_a_new_format_waits_for_workers_that_are_not_connected_at_the_moment() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = await attach_executor(leader, "w1", 101)
        await start_tasks(leader, worker)
        await worker.detach()
        leader.state.format = FORMAT - 1
        worker.hello = replace(worker.hello, role="worker", format=FORMAT - 1)
        member = FakeExecutor("n1", 1)
        member.attach(leader)
        await eventually(lambda: member.renewals, 10, "a renewal")
        assert leader.sessions.newest_format() == 0, "the worker runs a task, and would be refused"
        worker.renewals.clear()
        worker.attach(leader)
        await eventually(lambda: worker.renewals, 10, "a renewal")
        assert leader.sessions.newest_format() == FORMAT - 1
        for executor in (worker, member):
            await executor.detach()
