"""Job arrays on a simulated cluster where one node fails everything, or some inputs fail everywhere."""

from collections.abc import Callable
from random import Random

import pytest

from raftd.scheduler.planning.exclusions import FIRST_BACKOFF_MS, Exclusions
from raftd.scheduler.state.model import TaskSpec, TaskState
from tests.support import EFFORT
from tests.verification.sim.executor import SlotProcess
from tests.verification.sim.scenario import Scenario

pytestmark = [pytest.mark.ci, pytest.mark.parametrize("seed", range(min(EFFORT, 5)))]

COUNT = 60


@pytest.fixture(autouse=True)
def exact_run_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep retractions from finishing running attempts early."""
    monkeypatch.setattr(SlotProcess, "race", lambda _: None)


class Sweep(Scenario):
    """Runs an array on single-slot nodes. The inputs selected by ``fails`` fail on ``nodes``."""

    def __init__(
        self, seed: int, nodes: str, fails: Callable[[int], bool], retries: int = 0, failure_s: float = 0.001
    ) -> None:
        super().__init__(seed, slots=1)
        self._faulty, self._fails, self._failure_s = nodes.split(), fails, failure_s
        self._spec = TaskSpec("sleep", ("500",), retries=retries)
        self.failed = self.elapsed_ms = 0
        self.run().check()

    async def play(self) -> None:
        for name in self._faulty:
            self.by_name(name).supervisor.fails = lambda request: self._fails(request.task_id)
            self.by_name(name).supervisor.failure_s = self._failure_s
        first = await self.submit(self._spec, COUNT)
        ids = range(first, first + COUNT)
        await self._wait_until(
            lambda: all(self.task(id_).state.terminal for id_ in ids), 120, "NoneStarves", "the job"
        )
        self.failed = sum(self.task(id_).state is TaskState.FAILED for id_ in ids)
        self.elapsed_ms = max(self.task(id_).finished_at_ms for id_ in ids) - self.task(first).submitted_at_ms


def test_a_node_that_fails_everything_does_not_drain_the_queue(seed: int) -> None:
    assert 0 < Sweep(seed, "n1", lambda _: True).failed <= 6


@pytest.mark.parametrize("nodes", ["n1", "n1 n2"])
def test_one_retry_is_enough(seed: int, nodes: str) -> None:
    assert Sweep(seed, nodes, lambda _: True, retries=1).failed == 0


@pytest.mark.parametrize(("retries", "failure_s"), [(0, 0.001), (1, 0.5)])
@pytest.mark.parametrize("inputs", ["all", "random half", "second half", "blocks"])
def test_bad_inputs_do_not_slow_a_sweep_down(
    seed: int, inputs: str, retries: int, failure_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = list(range(1, COUNT + 1))
    bad = {
        "all": ids,
        "random half": Random(seed).sample(ids, COUNT // 2),
        "second half": ids[COUNT // 2 :],
        "blocks": [id_ for id_ in ids if id_ % 10 < 5],
    }[inputs]
    sweep = Sweep(seed, "n1 n2 n3", bad.__contains__, retries, failure_s)
    monkeypatch.setattr(Exclusions, "observe", lambda _self, _state, report, _now_ms: report)
    baseline = Sweep(seed, "n1 n2 n3", bad.__contains__, retries, failure_s)
    assert sweep.failed == len(bad)
    assert sweep.elapsed_ms <= baseline.elapsed_ms + FIRST_BACKOFF_MS  # a false alarm
