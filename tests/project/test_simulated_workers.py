"""The simulated workers' lease enforcement and overlap count, on which the `overload` check relies."""

from typing import cast

import pytest

from raftd.executor.attach_loop import AttachLoop
from raftd.scheduler.attach.messages import AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from scripts.lib.bench import workers
from scripts.lib.bench.fleet import count_overlaps
from tests.raftd.executor.fakes import make_assignment


class Outcomes(list[AttemptOutcome]):
    def on_finished(self, report: AttemptFinished, can_defer: bool) -> None:
        self.append(report.outcome)


async def test_attempt_runs_only_while_it_has_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ms = 1_000
    monkeypatch.setattr(workers, "boottime_ms", lambda: now_ms)
    slots, outcomes = workers.SimulatedSlots(1, task_s=1e12), Outcomes()
    slots.loop = cast(AttachLoop, outcomes)
    slots.assign(make_assignment(1))
    assert not slots.running()

    slots.set_deadline(7_000, {})
    assert slots.running()

    now_ms = 8_000
    slots.set_deadline(13_000, {})  # too late
    assert (outcomes, slots.killed_count) == ([AttemptOutcome.LOST], 1)
    assert slots.intervals() == [(1, 1_000, 7_000)]


def test_only_concurrent_attempts_of_one_task_overlap() -> None:
    assert count_overlaps([(1, 10, 20), (1, 0, 10), (2, 5, 15)]) == 0
    assert count_overlaps([(1, 30, 40), (1, 10, 20), (1, 0, 50)]) == 2
