"""Tests for attempts that wait on other tasks, and the extra slots that let those tasks run."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.errors import StaleToken
from raftd.executor import slot_core
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.syscalls import process_table
from tests.raftd.executor.fakes import WAIT_S, Rig, assignment, token
from tests.raftd.executor.slot_processes import slot_pid, wait_until_started
from tests.support.waiting import eventually


def waiting_reports(rig: Rig) -> list[list[int]]:
    """Return the attempt counters in each of the executor's reports of waiting attempts."""
    return [
        [one.counter for one in up.waiting.attempts] for up in rig.leader.received if up.waiting is not None
    ]


async def test_another_attempt_runs_while_one_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_core, "IDLE_TIMEOUT_MS", 100)
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "sleep", "1000"), assignment(2))
        await wait_until_started(rig, 1)
        with rig.executor.slots.declare_waiting(token(1)):
            assert (await rig.leader.wait_for_end(token(2))).outcome is AttemptOutcome.RETRACTED
            await eventually(lambda: waiting_reports(rig)[-1] == [1], WAIT_S, "the leader knows that 1 waits")
            assert (await rig.run(assignment(3))).outcome is AttemptOutcome.RETRACTED, "it would wait for 1"
            rig.leader.start(assignment(4, "sleep", "1000", slot=1))
            await wait_until_started(rig, 4)
            assert rig.executor.slots.slots_ready == 1, "added slots do not count"
            pid = slot_pid(rig, 1)
            rig.leader.stop(token(4))
            await rig.leader.wait_for_end(token(4))
        await eventually(lambda: waiting_reports(rig)[-1] == [], WAIT_S, "the leader knows that 1 goes on")
        await eventually(lambda: pid not in process_table(), WAIT_S, "the added process ends")
        assert (await rig.run(assignment(5, slot=1))).outcome is AttemptOutcome.SUCCEEDED, "it starts again"
        rig.leader.stop(token(1))


async def test_a_waiting_attempt_that_ends_does_not_wait_any_more(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "sleep", "1000"))
        await wait_until_started(rig, 1)
        with rig.executor.slots.declare_waiting(token(1)):
            await eventually(lambda: waiting_reports(rig)[-1] == [1], WAIT_S, "the leader knows that 1 waits")
            rig.leader.stop(token(1))
            await rig.leader.wait_for_end(token(1))
            await eventually(
                lambda: waiting_reports(rig)[-1] == [], WAIT_S, "the leader knows that 1 has ended"
            )
        with pytest.raises(StaleToken), rig.executor.slots.declare_waiting(token(1)):
            pass
