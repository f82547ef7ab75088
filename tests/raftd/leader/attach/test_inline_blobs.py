"""The leader stores the blobs that reports carry, and tells the executor if no task has retained them."""

import pytest

from raftd.blobs.ref import TooManyDisksFull, compute_ref
from raftd.scheduler.attach.messages import Assignment, AttachUp, AttemptFinished
from raftd.scheduler.state.commands import Cancel, NodeLost, RecordBlob
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.spec.limits import MAX_INLINE_RESULT_BYTES
from raftd.spec.records import BlobRef
from tests.raftd.leader.attach.attaching import WAIT_S, attach_executor, start_tasks
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.support.waiting import eventually


def make_report(assignment: Assignment, result: bytes | BlobRef | None = None) -> AttemptFinished:
    """Return a successful report that carries one output file."""
    data = f"output of t{assignment.task_id}".encode()
    ids = (assignment.task_id, assignment.attempt, assignment.token)
    files = (("out", compute_ref(data)),)
    return AttemptFinished(
        *ids, AttemptOutcome.SUCCEEDED, None, result, (), 0, 0, files, inline_blobs=(data,)
    )


async def test_outputs_of_many_tasks_share_one_commit_and_may_be_resent() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1, slots=8)
        reports = tuple(map(make_report, await start_tasks(leader, executor, count=8)))
        index = leader.state.applied_index

        executor.send(AttachUp(finished=reports))
        await eventually(lambda: len(executor.recorded) == 8, WAIT_S, "the acknowledgements")
        assert leader.state.applied_index == index + 1
        for report in reports:
            [(_, ref)] = leader.state.tasks[report.task_id].output_files
            assert leader.state.blob(ref.digest) is not None
            assert (cluster.network.small_blobs.blobs[ref.digest],) == report.inline_blobs

        executor.recorded.clear()
        executor.send(AttachUp(finished=reports))
        await eventually(lambda: len(executor.recorded) == 8, WAIT_S, "the acknowledgements")
        assert not executor.dropped
        await executor.detach()


@pytest.mark.parametrize("is_uploaded", [False, True])
async def test_result_gets_the_locations_of_the_outputs_only_if_stored_with_them(is_uploaded: bool) -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1)
        [assignment] = await start_tasks(leader, executor)
        ref = compute_ref(data := bytes(MAX_INLINE_RESULT_BYTES + 1))
        if is_uploaded:
            await leader.node.propose([RecordBlob(ref, ("n3",), assignment.task_id)], timeout=WAIT_S)

        executor.send(AttachUp(finished=(make_report(assignment, ref if is_uploaded else data),)))
        await eventually(lambda: executor.recorded, WAIT_S, "the acknowledgement")

        task = leader.state.tasks[assignment.task_id]
        records = [leader.state.blob(blob.digest) for blob in (ref, task.output_files[0][1])]
        assert task.result == ref
        assert [record and record.locations for record in records] == [
            ("n3",) if is_uploaded else ("n1", "n2"),
            ("n1", "n2"),
        ]
        await executor.detach()


async def test_report_waits_for_disk_space_until_its_task_is_cancelled() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1)
        [assignment] = await start_tasks(leader, executor)
        cluster.network.small_blobs.error = TooManyDisksFull(["n1"], "")
        session, message = leader.sessions.session("n1"), AttachUp(finished=(make_report(assignment),))
        assert session is not None

        executor.send(message)
        assert await eventually(session.blocked_uploads, WAIT_S, "the wait") == {assignment.token: ("n1",)}
        assert leader.state.tasks[assignment.task_id].state is TaskState.RUNNING

        await leader.node.propose([Cancel(task_id=assignment.task_id)], timeout=WAIT_S)
        executor.send(message)
        await eventually(lambda: executor.recorded, WAIT_S, "the acknowledgement")
        assert leader.state.tasks[assignment.task_id].state is TaskState.CANCELLED
        assert executor.dropped == [assignment.token]
        await executor.detach()


@pytest.mark.parametrize("is_full", [False, True])
async def test_report_after_lease_expiry_is_dropped(is_full: bool) -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "w1", store_id=101)
        [assignment] = await start_tasks(leader, executor)
        await executor.detach()
        await leader.node.propose([NodeLost("w1", 1)], timeout=WAIT_S)
        cluster.network.small_blobs.error = TooManyDisksFull(["n1"], "") if is_full else None

        executor = FakeExecutor("w1", store_id=101, incarnation=2).attach(leader)
        await eventually(lambda: executor.renewals, WAIT_S, "a renewal")
        executor.send(AttachUp(finished=(make_report(assignment),)))
        await eventually(lambda: executor.recorded, WAIT_S, "the acknowledgement")

        assert executor.dropped == [assignment.token]
        await executor.detach()
