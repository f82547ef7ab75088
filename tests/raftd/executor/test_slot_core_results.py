"""How ``SlotCore`` handles large results, which a slot leaves in a file for raftd to store as a blob.

``SlotWorld`` starts with one ready slot and a lease of ``LEASE_MS``. Attempts are identified by task id.
``start_next`` and ``finish`` act in the slot process, and raftd notices only at ``deliver``; ``run_one`` does all
three, and ``run`` repeats that. ``calls`` lists raftd's requests, such as "stop 1" (SIGTERM for attempt 1).
"""

from __future__ import annotations

from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.reason_messages import describe_reason
from raftd.spec.records import BlobRef
from tests.raftd.executor.slot_world import GRACE_MS, SlotWorld

BLOB = BlobRef("ab" * 32, size_bytes=100_000)


def test_next_attempt_runs_while_result_is_stored() -> None:
    world = SlotWorld()
    world.assign(1, 2)
    world.start_next()
    world.finish(result="file", path=b"1.result")
    world.deliver()
    world.run()
    assert world.outcomes() == {2: AttemptOutcome.SUCCEEDED}

    world.finish_storing(1, BLOB)
    assert world.finished[1].result == BLOB


def test_attempt_fails_if_result_cannot_be_stored() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish(result="file")
    world.deliver()
    world.finish_storing(1, "disk error")

    assert world.finished[1].outcome == AttemptOutcome.FAILED
    assert describe_reason(world.finished[1].reason) == "disk error"


def test_stop_aborts_result_upload() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.finish(result="file")
    world.deliver()
    world.stop(1)

    assert world.outcomes() == {1: AttemptOutcome.CANCELLED}
    assert world.storing == []


def test_result_upload_after_stop_is_limited_to_grace_period() -> None:
    world = SlotWorld()
    world.assign(1)
    world.start_next()
    world.stop(1)
    world.finish(result="file")
    world.deliver()
    world.advance_time(GRACE_MS - 1)
    assert world.storing == [1]

    world.advance_time(1)
    assert world.outcomes() == {1: AttemptOutcome.CANCELLED}


def test_unneeded_result_files_are_removed() -> None:
    world = SlotWorld(slots=2)
    world.assign(1)
    world.assign(2, slot=1)
    world.start_next(slot=0)
    world.start_next(slot=1)

    world.stop(1, StopReason.CANCELLED)
    world.discard(2)
    world.finish(slot=0, result="file", path=b"result-0", sigterm=True)
    world.deliver(slot=0)
    world.finish(slot=1, result="file", path=b"result-1")
    world.deliver(slot=1)
    assert world.calls == ["stop 1", "kill slot 1", "remove result-0", "remove result-1"]
