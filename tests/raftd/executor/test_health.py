"""Which failures count as the node's fault, and what an unhealthy node does with its attempts."""

from pathlib import Path

from msgspec.structs import replace

from raftd.errors import StorageError
from raftd.executor.health import MAX_FREE_ATTEMPTS
from raftd.executor.slot_core import KILL_TIMEOUT_MS
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from tests.raftd.executor.fakes import Rig, assignment
from tests.raftd.executor.slot_world import GRACE_MS, SlotWorld


async def test_a_failure_is_a_crash_only_if_the_next_probe_fails(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        assert (await rig.run(assignment(1, "shell", "false"))).outcome is AttemptOutcome.FAILED
        script = f"cd {tmp_path}; until [ -f attempts ]; do rm -r attempts; touch attempts; done; false"
        assert (await rig.run(assignment(2, "shell", "sh", "-c", script))).outcome is AttemptOutcome.CRASHED
        assert (await rig.run(assignment(3, "shell", "true"))).outcome is AttemptOutcome.NOT_STARTED


async def test_an_input_that_never_fits_is_not_requeued_forever(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        for number, outcome in (
            (1, AttemptOutcome.NOT_STARTED),
            (MAX_FREE_ATTEMPTS + 1, AttemptOutcome.CRASHED),
        ):
            rig.store.pending_errors = [StorageError("no space")]
            start = replace(assignment(number, "shell", "true"), attempt=number, files={"in": "0" * 64})
            assert (await rig.run(start)).outcome is outcome
        assert not rig.executor.slots.fault


def test_an_unhealthy_node_returns_only_attempts_that_have_not_started() -> None:
    world = SlotWorld()
    world.assign(1, 2, 3)
    world.begin()
    world.core.set_fault("full")
    world.check()
    assert world.outcomes() == dict.fromkeys((2, 3), AttemptOutcome.NOT_STARTED)


def test_an_unkillable_attempt_does_not_cost_a_running_one_its_lease() -> None:
    world = SlotWorld(2)
    for slot in (0, 1):
        world.assign(slot + 1, slot=slot)
        world.begin(slot)
    for counter, is_stuck in ((1, False), (2, True)):
        world.stop(counter, StopReason.DRAINED)
        world.wait(2 * GRACE_MS + KILL_TIMEOUT_MS)
        assert world.core.is_stuck is is_stuck
