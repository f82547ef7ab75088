"""Counts the log entries and messages of a single task, which determine its latency on an idle cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

from raftd.raft.messages import Message
from raftd.scheduler.attach.messages import AttachDown
from raftd.scheduler.state.model import AttemptOutcome
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import submit
from tests.support.waiting import eventually


async def test_task_costs_two_entries_and_no_commit_broadcasts() -> None:
    counts: Counter[str] = Counter()
    executor = FakeExecutor("n2", store_id=2)
    recorded = asyncio.Event()

    def on_raft_messages(messages: Sequence[Message]) -> None:
        counts.update(type(message).__name__ for message in messages)

    def on_attach_message(message: AttachDown) -> None:
        counts["AttachDown"] += 1
        for assignment in message.start:
            executor.finish(assignment, AttemptOutcome.SUCCEEDED)
        if message.recorded:
            recorded.set()

    # With such long ticks, no heartbeat is due during the test.
    async with MemberCluster(3, tick_ms=600_000) as cluster:
        leader = await cluster.leader()
        executor.attach(leader)
        await eventually(lambda: leader.sessions.attached, timeout_s=10, what="the executor to attach")
        leader.node.loop.on_messages(on_raft_messages)
        executor.on_message = on_attach_message

        async def run_task(request_id: str) -> None:
            recorded.clear()
            await submit(leader, request_id)
            await recorded.wait()

        await run_task("warm-up")
        # A follower that is still being probed would receive several entries in one append.
        peers = [progress for _, progress in leader.raw.state.tracker.peers()]
        await eventually(
            lambda: all(peer.match_index for peer in peers), timeout_s=10, what="both followers to reply"
        )

        counts.clear()
        first_index = leader.node.status().last_index
        task_count = 10
        for number in range(task_count):
            await run_task(f"r{number}")

        # One entry submits and starts the task, and the other records its result.
        assert leader.node.status().last_index - first_index == 2 * task_count
        assert counts["AppendEntries"] == 2 * task_count * len(peers)
        assert counts["AttachDown"] == 2 * task_count, "one assignment and one acknowledgement per task"
        await executor.detach()
