"""How workers register and leave, and when another worker may reuse a name.

``MemberCluster(n)`` runs the members n1, n2, ... with store ids 1, 2, ...; w1 and w2 are not members. Leases and
elections time out only when a test says so. A ``FakeExecutor`` has one slot by default. On ``attach``, it sends its
Hello and heartbeat 1. It records the acknowledged heartbeats in ``renewals``, its assignments in ``started``, the
acknowledged reports in ``recorded``, and why its stream closed in ``error``.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftd.errors import IncarnationLost, NameTaken, Unavailable
from raftd.leader.attach.admission import register_command
from raftd.scheduler.attach.messages import AttachUp
from raftd.scheduler.state.model import AttemptOutcome, Health, TaskState
from tests.raftd.leader.submissions import submit_task
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.support.waiting import eventually

WAIT_S = 10


def make_worker(store_id: int, incarnation: int = 1) -> FakeExecutor:
    """Return an executor named w1 that keeps renewing its lease."""
    worker = FakeExecutor("w1", store_id, incarnation=incarnation)
    worker.hello = replace(worker.hello, role="worker")
    worker.auto_heartbeat = True
    return worker


async def test_new_worker_can_reuse_name_of_stopped_worker() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, WAIT_S, "assignment")
        (assignment,) = old.started.values()

        # The old worker stops cleanly, which frees its name.
        old.leave()
        old.finish(assignment, AttemptOutcome.SUCCEEDED)
        await eventually(lambda: leader.state.tasks[task_id].state is TaskState.SUCCEEDED, WAIT_S, "success")
        old.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: old.error, WAIT_S, "the stream to close")
        assert type(old.error) is IncarnationLost  # how the leader confirms a clean stop
        assert leader.state.nodes["w1"].health_status == "stopped"

        new = make_worker(store_id=102).attach(leader)
        await eventually(lambda: new.renewals, WAIT_S, "a renewal for the new worker")
        assert leader.state.nodes["w1"].store_id == 102

        # The old worker cannot take the name back.
        restarted = make_worker(store_id=101, incarnation=2).attach(leader)
        await eventually(lambda: restarted.error, WAIT_S, "the rejection")
        assert type(restarted.error) is NameTaken
        assert f"store {102:016x} (this is store {101:016x})" in restarted.error.message
        await submit_task(leader, "b")
        await eventually(lambda: new.started, WAIT_S, "assignment to the new worker")
        assert new.error is None
        assert restarted.started == {}
        await new.detach()


async def test_name_of_silent_worker_is_not_refused_for_good() -> None:
    """A machine that loses power leaves its stream open, and the next heartbeat is not yet due."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(store_id=101)
        old.auto_heartbeat = False
        old.attach(leader)
        await eventually(lambda: old.renewals, WAIT_S, "a renewal")
        leader.clock.shift_ms += 5_000

        replacement = make_worker(store_id=102).attach(leader)
        await eventually(lambda: replacement.error, WAIT_S, "the rejection")
        assert type(replacement.error) is Unavailable
        await old.detach()


async def test_new_worker_can_reuse_name_only_after_lease_expires() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, WAIT_S, "assignment")
        (assignment,) = old.started.values()
        await old.detach()
        detached_ms = leader.cluster_clock.now_ms()

        early = make_worker(store_id=102).attach(leader)
        await eventually(lambda: early.error, WAIT_S, "the rejection")
        assert type(early.error) is Unavailable, "the rejection must be retryable"

        # The lease expires 2 s after the last contact, so that the two times can be told apart.
        leader.clock.shift_ms += 2_000
        leader.expire_lease("w1")
        await eventually(
            lambda: leader.state.nodes["w1"].health is Health.LOST, timeout_s=20, what="w1 to be lost"
        )
        new = make_worker(store_id=102).attach(leader)
        await eventually(lambda: new.started, WAIT_S, "the task on the new worker")
        lost_attempt, _ = leader.state.tasks[task_id].attempts
        tolerance_ms = 1_000  # half of the clock shift
        assert lost_attempt.finished_at_ms <= detached_ms + tolerance_ms, "should be the time of last contact"

        # Both workers have the same incarnation number, but the old one and its attempt are fenced off.
        stale = old.attach(leader)
        await eventually(lambda: stale.error, WAIT_S, "the rejection")
        assert type(stale.error) is NameTaken
        new.finish(assignment, AttemptOutcome.SUCCEEDED, b"stale")
        await eventually(lambda: assignment.token in new.recorded, WAIT_S, "the acknowledgement")
        assert leader.state.tasks[task_id].state is TaskState.RUNNING
        assert new.error is None
        await new.detach()


async def test_temporary_worker_cannot_reuse_names_and_leaves_no_record() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        permanent = make_worker(store_id=101).attach(leader)
        permanent.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: permanent.error, WAIT_S, "the stream to close")

        async def attach_and_stop(name: str) -> Exception | None:
            worker = make_worker(store_id=102)
            worker.hello = replace(worker.hello, name=name, temporary=True)
            worker.attach(leader).send(AttachUp(leaving=True, stopped=True))
            await eventually(lambda: worker.error, WAIT_S, "the stream to close")
            return worker.error

        # The names of a member and of a stopped worker are both taken.
        member_name_error = await attach_and_stop("n1")
        assert type(member_name_error) is NameTaken
        worker_name_error = await attach_and_stop("w1")
        assert type(worker_name_error) is NameTaken

        # A free name is accepted, and the leader confirms the clean stop with IncarnationLost.
        confirmation = await attach_and_stop("w2")
        assert type(confirmation) is IncarnationLost
        assert {name: node.store_id for name, node in leader.state.nodes.items()} == {"w1": 101}
        assert leader.sessions.since_contact_ms("w2") is None


async def test_registration_race_for_one_name_has_one_winner() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        # This worker is welcomed while the name is free, but registers only with its first heartbeat.
        second = make_worker(store_id=102).attach(leader, hello_only=True)
        await eventually(lambda: second.welcomed, WAIT_S, "the welcome")

        # The first worker has sent its registration before, but it is applied only now.
        first = make_worker(store_id=101)
        await leader.node.propose([register_command(first.hello)], timeout=30)
        await submit_task(leader, "a")
        second.heartbeat(sequence=1)
        await eventually(lambda: second.error or second.renewals, WAIT_S, "a response")
        assert isinstance(second.error, Unavailable)

        first.attach(leader)
        await eventually(lambda: first.started, WAIT_S, "the task")
        assert second.started == {}
        await first.detach()


async def test_worker_time_limit_is_updated_on_reattach() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = make_worker(store_id=101)
        hour_ms = 3_600_000
        for remaining_ms in (2 * hour_ms, hour_ms):
            worker.hello = replace(worker.hello, remaining_ms=remaining_ms)
            worker.auto_heartbeat = False
            worker.renewals.clear()
            worker.attach(leader)
            await eventually(lambda: worker.renewals, WAIT_S, "a renewal")
            recorded_ms = leader.state.nodes["w1"].expires_at_ms - leader.state.cluster_time_ms
            # The lower bound is loose, because real time passes after the Hello.
            assert remaining_ms / 2 < recorded_ms <= remaining_ms
            await worker.detach()


async def test_leaving_worker_with_running_task_keeps_its_lease() -> None:
    """The worker may not have killed the task yet."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = make_worker(store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        await submit_task(leader, "a")
        await eventually(lambda: worker.started, WAIT_S, "assignment")
        worker.leave()
        await worker.detach()
        remaining_ms = leader.leadership.leases.ttl_ms("w1", incarnation=1)
        assert remaining_ms is not None
        assert remaining_ms > 0
