"""How ``AttachLoop`` replaces an incarnation that the cluster has declared lost.

The executor starts as incarnation 1 and attaches to the fake leader n1; n2 is a second fake leader. A leader's
``rejection`` maps a Hello to an error. ``harness.incarnations`` stands for the counter on disk: while its
``rejection`` is set, an increment raises that error. ``harness.running`` is the task that runs the loop.
"""

import asyncio

import pytest

from raftd.errors import (
    DiskFull,
    DuplicateStore,
    IncarnationLost,
    RaftdError,
    StaleStore,
    StorageError,
    VersionTooOld,
)
from raftd.scheduler.attach.messages import AttachDown, Hello
from tests.raftd.executor.attach_harness import WAIT_S, start_harness
from tests.raftd.executor.fakes import (
    make_assignment,
    token,
)
from tests.support.waiting import eventually


async def test_incarnation_lost_mid_session_is_replaced() -> None:
    async with start_harness() as harness:
        await harness.wait_until_attached()
        harness.n1.push(AttachDown(start=(make_assignment(1),)))
        harness.declare_lost()
        await eventually(lambda: harness.n1.hellos[-1].incarnation == 2, WAIT_S, "another Hello")
        assert harness.slots.calls == [("start", token(1)), ("discard", token(1))]


async def test_rejected_incarnation_discards_attempts_and_is_replaced() -> None:
    async with start_harness() as harness:

        def reject_old_incarnation(hello: Hello) -> IncarnationLost | None:
            return IncarnationLost("declared lost") if hello.incarnation < 2 else None

        harness.n2.rejection = reject_old_incarnation
        harness.n1.start(make_assignment(1))
        await eventually(lambda: harness.slots.assignments, WAIT_S, "the attempt")
        await harness.wait_for_lease()

        harness.elect("n2")
        await harness.wait_until_attached("n2")
        assert [hello.incarnation for hello in harness.n2.hellos] == [1, 2]
        assert ("discard", token(1)) in harness.slots.calls


async def test_new_incarnation_waits_for_old_attempts_to_die() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.n1.start(make_assignment(1))
        await eventually(lambda: harness.slots.assignments, WAIT_S, "the attempt")

        harness.slots.is_killing = True  # discarded attempts do not exit yet
        harness.declare_lost()
        await eventually(
            lambda: ("discard", token(1)) in harness.slots.calls, WAIT_S, "all attempts to be killed"
        )
        assert harness.incarnations.value == 1

        hello_count = len(harness.n1.hellos)
        harness.slots.is_killing = False
        harness.loop.on_finished(None)  # the discarded attempt exits, without a report
        await eventually(lambda: len(harness.n1.hellos) > hello_count, WAIT_S, "another Hello")
        assert harness.n1.hellos[-1].incarnation == 2
        assert 0 in harness.slots.deadlines  # the old lease was dropped


async def test_full_disk_delays_the_next_incarnation_and_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.incarnations.rejection = DiskFull("no space left")
        hello_count = len(harness.n1.hellos)
        harness.declare_lost()
        await eventually(lambda: harness.incarnations.rejected_count > 2, WAIT_S, "several retries")
        assert len(harness.n1.hellos) == hello_count
        assert len([record for record in caplog.records if "no space left" in record.message]) == 1

        harness.incarnations.rejection = None
        await eventually(lambda: len(harness.n1.hellos) > hello_count, WAIT_S, "another Hello")
        assert harness.n1.hellos[-1].incarnation == 2


async def test_disk_failure_stops_executor() -> None:
    async with start_harness() as harness:
        await harness.wait_for_lease()
        harness.incarnations.rejection = StorageError("the disk is broken")
        assert harness.running is not None
        harness.declare_lost()
        with pytest.raises(StorageError, match="broken"):
            await asyncio.wait_for(harness.running, WAIT_S)
        assert harness.incarnations.rejected_count == 1


@pytest.mark.parametrize("error_type", [StaleStore, DuplicateStore, VersionTooOld])
async def test_permanent_rejection_stops_node_without_new_incarnation(error_type: type[RaftdError]) -> None:
    async with start_harness() as harness:
        harness.n2.rejection = lambda _: error_type("the cluster knows incarnation 9")
        await harness.wait_for_lease()
        harness.elect("n2")
        assert harness.running is not None
        with pytest.raises(error_type, match="incarnation 9"):
            await asyncio.wait_for(harness.running, WAIT_S)
        assert harness.incarnations.value == 1
