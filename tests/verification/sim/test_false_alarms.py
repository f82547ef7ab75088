"""Valid histories that the simulator's checkers once rejected.

A change to the simulator or the nodes can change a seed's run, so each test asserts the events that caused the false
alarm. If they no longer occur, write a ``Scenario`` for them, or find another seed.
"""

import pytest

from raftd.scheduler.state.commands import SetSettings
from tests.verification.sim.plan import generate_plan
from tests.verification.sim.scenario import Scenario
from tests.verification.sim.world import run

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

EVENTS_BY_SEED = {
    20817240: ["committed after a successor"],
    20817345: ["last replica on a lost disk", "stranded task cancelled"],
    20817589: ["purge named a task and its job"],
    20818257: ["replica recorded on a leaving member"],
    20818483: ["committed after a successor", "committed and stepped down in one event"],
    20818681: ["sole voter's replica on a lost disk", "stranded task cancelled"],
}


@pytest.mark.parametrize("seed", EVENTS_BY_SEED)
def test_checker_accepts_valid_history(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # Stay in the format in which the seeds were found. The switch and newer features would change their runs.
    monkeypatch.setattr("raftd.leader.leadership.FORMAT", 8)
    outcome = run(generate_plan(seed))
    outcome.check()
    for event in EVENTS_BY_SEED[seed]:
        assert outcome.counters[event], f"seed {seed} no longer reaches the event {event!r}"


class SettingChangedTwice(Scenario):
    async def play(self) -> None:
        leader = await self.leader()
        index = leader.state.applied_index
        commands = [SetSettings((("prefetch_depth", depth),)) for depth in (3, 5)]
        await leader.process.spawn(leader.node.propose(commands, timeout=10))
        assert leader.state.applied_index == index + 1
        assert leader.state.settings.prefetch_depth == 5


def test_checker_accepts_setting_changed_twice_in_one_entry() -> None:
    SettingChangedTwice(seed=0).run().check()
