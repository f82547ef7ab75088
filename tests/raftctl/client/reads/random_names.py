"""Random submissions under two names, with three members and the real SDK in simulated time (``test_selectors.py``)."""

import asyncio
import os
import sys
from contextlib import suppress
from random import Random

from raftctl import ArrayRange, AsyncClient, Submission
from raftctl.client.models import Dependency, Graph, GraphTask
from raftctl.client.reads import pagination
from raftd.errors import InvalidRequest, NotFound, Rejected
from raftd.scheduler.state.replicated import State
from tests.verification.budget.workloads import Workloads


async def apply_random_change(client: AsyncClient, state: State, random: Random) -> None:
    """Submit, cancel or retry something."""
    name = random.choice("ab")
    task = f"t{max(1, state.next_task_id - random.randint(1, 6))}"
    job = f"j{max(1, state.next_job_id - random.randint(1, 2))}"

    def make_submission(array: ArrayRange | None = None) -> Submission:
        fails = random.random() < 0.3  # no node has the label, so the queue timeout expires
        return Submission(
            "noop",
            name=random.choice((name, name, "b")),
            array=array,
            delay=random.choice((0, 0.02, 0.1, 0.4)),
            require={"no": "node"} if fails else {},
            queue_timeout=0.01 if fails else 0,
            after=(Dependency(random.choice((task, job))),) * (random.random() < 0.3),
        )

    with suppress(InvalidRequest, NotFound, Rejected):
        match random.randrange(10):
            case 0 | 1:
                await client.submit(make_submission())
            case 2 | 3:
                await client.submit(make_submission(ArrayRange(1, 3)))
            case 4:
                await client.submit_graph(
                    Graph((GraphTask(make_submission()), GraphTask(make_submission())), name)
                )
            case 5:
                await client.submit(Submission("noop", name="a", cron="* * * * * *", replace=True))
            case 6:
                await client.cancel(random.choice((task, job, name)))
            case 7:
                await client.retry(job, failed_only=True)
            case _:
                await client.retry(task)


async def wait(client: AsyncClient, state: State, name: str) -> int:
    """Wait for a name and assert that its tasks finished. Return how many were unfinished at the start."""

    def unfinished() -> set[int]:
        graphs = {job.id for _, job in state.jobs.items_from(1) if job.name == name}
        tasks = [one for one in state.tasks.values_from(1) if not one.state.terminal and not one.spec.cron]
        return {one.id for one in tasks if one.spec.name == name or one.job_id in graphs}

    before = unfinished()
    with suppress(NotFound):
        await client.wait(name)
    assert not before & unfinished(), f"the wait for {name} has missed {before & unfinished()}"
    return len(before)


async def check_waits(client: AsyncClient, state: State, random: Random, rounds: int) -> None:
    """Wait for names while tasks are concurrently submitted, cancelled and retried."""
    count = 0
    for _ in range(rounds):
        for _ in range(6):
            await apply_random_change(client, state, random)
        waiting = asyncio.create_task(wait(client, state, random.choice("ab")))
        for _ in range(3):
            await asyncio.wait([waiting], timeout=random.choice((0, 0.002, 0.05)))
            await apply_random_change(client, state, random)
        count += await waiting
    assert count > rounds, "the waits had too little to wait for"


if __name__ == "__main__":
    pagination.PAGE_SIZE = 3  # the state can change between two pages
    workloads, (seed, total) = Workloads(), map(int, sys.argv[1:])
    workloads._loop.run_until_complete(
        check_waits(workloads._client._async, workloads._servers[0].member.state, Random(seed), total)
    )
    os._exit(0)  # the fake components cannot shut down
