"""A node whose installation was replaced takes no new tasks, and no task is charged a failure."""

import pytest

from raftd.scheduler.state.model import TaskSpec, TaskState
from tests.support import EFFORT
from tests.verification.sim.loop import sleep
from tests.verification.sim.scenario import Scenario

TASK_COUNT = 24


class ReplacedInstallation(Scenario):
    async def play(self) -> None:
        host = self.machines[self.plan.seed % len(self.machines)].host
        assert host is not None
        host.process.call_later(1.5, host.attach.set_restart_required, True)
        assert host.name in await self.run_job()
        assert (await self.leader()).sessions.restart_required(host.name)
        assert host.name not in await self.run_job()

        host.process.call_soon(host.attach.set_restart_required, False)
        await sleep(1)
        assert host.name in await self.run_job()

    async def run_job(self) -> set[str]:
        """Run tasks, check that none is charged, and return the nodes of all their attempts."""
        first = await self.submit(TaskSpec("sleep", ("1000",)), TASK_COUNT)
        nodes = set[str]()
        for task_id in range(first, first + TASK_COUNT):
            await self.wait_for_state(task_id, TaskState.SUCCEEDED, 40)
            task = self.task(task_id)
            assert (task.failures, task.crashes) == (0, 0)
            nodes.update(attempt.node for attempt in task.attempts)
        return nodes


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(2 * EFFORT))
def test_node_gets_no_tasks_until_its_version_is_restored(seed: int) -> None:
    ReplacedInstallation(seed).run().check()
