"""The lifecycle of an Attach session on the leader: when it gets tasks, and how it ends.

``MemberCluster(n)`` runs the members n1, n2, ... with store ids 1, 2, ...; w1 and w2 are not members. Leases and
elections time out only when a test says so. A ``FakeExecutor`` has one slot by default. On ``attach``, it sends its
Hello and heartbeat 1. It records the acknowledged heartbeats in ``renewals``, its assignments in ``started``, the
acknowledged reports in ``recorded``, and why its stream closed in ``error``.

``HELLO`` is a valid Hello from n1.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftd.errors import (
    Unavailable,
)
from raftd.scheduler.attach.messages import (
    AttachDown,
    AttachUp,
)
from raftd.scheduler.state.commands import Cancel, NodeLost
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.scheduler.state.replies import Accepted
from tests.raftd.leader.attach.attaching import HELLO, WAIT_S, attach_executor, start_tasks
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_submit
from tests.support.waiting import eventually


async def test_executor_gets_no_tasks_before_its_first_heartbeat() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        # Register n1 through an earlier stream, so that only the missing heartbeat keeps tasks away from it.
        previous = await attach_executor(leader, "n1", store_id=1)
        await previous.detach()
        executor = FakeExecutor("n1", store_id=1).attach(leader, hello_only=True)
        await eventually(lambda: executor.welcomed, WAIT_S, "the welcome")

        # w1 cannot run tasks. Its renewals only show how far the leader has got.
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
        assert last_contact_ms < 60_000  # recent, even on a slow machine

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


async def test_unreachable_node_receives_stop_before_it_registers_again() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "w1", store_id=101)
        await leader.node.propose([make_submit("first")], timeout=WAIT_S)
        await eventually(lambda: executor.started, WAIT_S, "the Start")
        (assignment,) = executor.started.values()
        await leader.node.propose([NodeLost("w1", 1, kept=(assignment.token,))], timeout=WAIT_S)
        await executor.detach()

        # The Welcome confirms the attempt. The node re-registers only with its first heartbeat.
        executor.attach(leader, hello_only=True)
        await eventually(lambda: executor.welcomed, WAIT_S, "the Welcome")
        await leader.node.propose([Cancel(assignment.task_id)], timeout=WAIT_S)
        executor.heartbeat(2)
        await eventually(lambda: 2 in executor.renewals, WAIT_S, "the renewal")

        assert executor.stopped == [assignment.token]
        await executor.detach()
