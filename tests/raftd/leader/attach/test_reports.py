"""The leader validates the progress and results that executors report.

``MemberCluster(n)`` runs the members n1, n2, ... with store ids 1, 2, ...; w1 and w2 are not members. Leases and
elections time out only when a test says so. A ``FakeExecutor`` has one slot by default. On ``attach``, it sends its
Hello and heartbeat 1. It records the acknowledged heartbeats in ``renewals``, its assignments in ``started``, the
acknowledged reports in ``recorded``, and why its stream closed in ``error``.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec.structs import replace

from raftd.leader.attach.session import (
    MAX_PROGRESS_CHARS,
)
from raftd.scheduler.attach.messages import (
    AttachUp,
    AttemptFinished,
    AttemptProgress,
    Heartbeat,
)
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.spec.reasons import Reason, ReasonCode, code_of
from raftd.spec.records import BlobRef, FencingToken
from tests.raftd.leader.attach.attaching import WAIT_S, attach_executor, start_tasks
from tests.raftd.node.cluster import MemberCluster
from tests.support.waiting import eventually


def make_report(
    token: FencingToken,
    *,
    outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED,
    reason: Reason | None = None,
    result: bytes | BlobRef | None = None,
    task_id: int = 10**18 - 1,
    locations: Sequence[str] = (),
) -> AttemptFinished:
    """Return a report with the largest possible timestamps, by default for a task that does not exist."""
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


async def test_progress_reports_are_limited_in_number_and_size() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1, slots=4)
        tokens = [assignment.token for assignment in await start_tasks(leader, executor, count=4)]
        unknown_tokens = [FencingToken(epoch=9, counter=number) for number in range(1000)]
        fractions = [math.nan, math.inf, -math.inf, 0.5]
        progress = [
            AttemptProgress(token, fraction, "m" * 10_000, output_line="o" * 10_000)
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
        assert {len(report.output_line) for report in session.progress.values()} == {MAX_PROGRESS_CHARS}
        assert len(session.progress) == 4

        executor.send(AttachUp(heartbeat=Heartbeat(sequence=3)))
        await eventually(lambda: 3 in executor.renewals, WAIT_S, "a renewal")
        assert not session.progress, "each heartbeat replaces the previous progress"
        await executor.detach()


async def test_oversized_attempt_reports_are_acknowledged() -> None:
    """The executor would resend an unacknowledged report forever."""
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
        assert code_of(leader.state.tasks[first.task_id].reason) == ReasonCode.RESULT_TOO_LARGE
        assert executor.error is None
        await executor.detach()


async def test_report_for_another_nodes_attempt_is_ignored() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        owner = await attach_executor(leader, "n1", store_id=1)
        forger = await attach_executor(leader, "w1", store_id=101, slots=0)
        [assignment] = await start_tasks(leader, owner)
        last_index = leader.node.status().last_index

        # The forger also guesses the next attempt, which could exist by the time its report is applied.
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


async def test_out_of_memory_heartbeat_is_recorded_in_state() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = await attach_executor(leader, "n1", store_id=1)
        # Heartbeats with this flag still renew the lease.
        for sequence in (2, 3):
            executor.send(AttachUp(heartbeat=Heartbeat(sequence, out_of_memory=True)))
        await eventually(lambda: executor.renewals[-1] == 3, WAIT_S, "both to be renewed")
        await eventually(
            lambda: leader.state.nodes["n1"].out_of_memory_at_ms, WAIT_S, "the node record to change"
        )
