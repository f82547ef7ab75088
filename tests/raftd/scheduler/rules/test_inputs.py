"""Tests for task inputs: the total size limit, and retention of payload blobs.

``max_queue_bytes`` limits all inputs of unfinished tasks, and ``max_queue_memory_bytes`` those that are not in blobs.
An array has records for only ``array_window`` unfinished tasks; the rest are *unmaterialized*.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from raftd.scheduler.reads.queries import build_assignment
from raftd.scheduler.rules.submission import validate_request
from raftd.scheduler.state.commands import Purge, RecordBlob, SetPriority
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Accepted, Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.limits import INLINE_PAYLOAD_BYTES
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission

LONG_TEXT = "x" * 60_000
REF = BlobRef("ab" * 32, size_bytes=50_000)


def submit(world: SchedulerWorld, spec: TaskSpec, array: ArrayRange | None = None) -> Accepted | Rejection:
    """Submit a task or an array whose payload may be a blob on n1 and n2."""
    command = submission(world.new_request_id(), spec, array)
    reply = world.propose(replace(command, payload_locations=("n1", "n2")))
    assert isinstance(reply, Accepted | Rejection)
    return reply


def assert_accepted(reply: Accepted | Rejection) -> int:
    assert isinstance(reply, Accepted), reply
    return reply.first_task_id


def spec_with_payload(number: int, size_bytes: int = 50_000) -> TaskSpec:
    """Return a task whose payload is a blob. Each number yields a different digest."""
    return TaskSpec("noop", payload_ref=BlobRef(f"{number:064x}", size_bytes))


# Payload retention.


def test_payload_is_retained_until_task_succeeds() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = assert_accepted(submit(world, TaskSpec("noop", retries=1, payload_ref=REF)))
    record = world.state.blob(REF.digest)
    assert record is not None
    assert record.locations == ("n1", "n2")

    world.occupy(task_id)
    assert build_assignment(world.task(task_id)).payload_ref == REF
    world.vacate(task_id, AttemptOutcome.FAILED)
    assert world.state.blob(REF.digest) is not None

    world.advance(60_000)  # past the retry backoff
    world.run(task_id)
    assert world.state.blob(REF.digest) is None


def test_failed_task_retains_payload_for_retry() -> None:
    world = SchedulerWorld(["n1", "n2"])
    first = assert_accepted(submit(world, TaskSpec("noop", payload_ref=REF)))
    world.occupy(first)
    world.vacate(first, AttemptOutcome.FAILED)
    world.retry(first)
    assert world.state.blob(REF.digest) is not None

    world.run(first)
    assert world.state.blob(REF.digest) is None


@pytest.mark.parametrize("array_window", [1, 3], ids=["large", "small"])
def test_array_shares_its_payload(array_window: int) -> None:
    world = SchedulerWorld(["n1", "n2"], settings=Settings(array_window=array_window))
    first = assert_accepted(
        submit(world, TaskSpec("noop", payload_ref=REF), ArrayRange(first_index=0, last_index=2))
    )
    for task_id in range(first, first + 3):
        assert world.state.blob(REF.digest) is not None
        world.run(task_id)
    assert world.state.blob(REF.digest) is None


def test_cancelled_array_retains_payload_for_unmaterialized_tasks() -> None:
    world = SchedulerWorld(["n1", "n2"], settings=Settings(array_window=1))
    first = assert_accepted(
        submit(world, TaskSpec("noop", payload_ref=REF), ArrayRange(first_index=0, last_index=2))
    )
    world.machine.state = State.thaw(world.state.freeze())  # rebuilds the reference counts
    world.run(first)
    world.cancel_job(1)
    # After this, only the third task, which never got a record, needs the payload.
    world.propose(Purge(task_ids=(first + 1,)))

    assert world.state.blob(REF.digest) is not None

    world.propose(Purge(job_ids=(1,)))
    assert world.state.blob(REF.digest) is None


def test_payload_also_stored_by_client_outlives_task() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = assert_accepted(submit(world, TaskSpec("noop", payload_ref=REF)))
    world.propose(RecordBlob(REF, ("n1",)))
    world.run(task_id)
    assert world.state.blob(REF.digest) is not None


# Size limits.


def test_max_queue_bytes_limits_unfinished_inputs() -> None:
    # Enough for two payloads of 50 kB and their specs.
    world = SchedulerWorld(["n1", "n2"], settings=Settings(max_queue_bytes=101_000))
    first = assert_accepted(submit(world, spec_with_payload(1)))
    second = assert_accepted(submit(world, spec_with_payload(2)))

    rejection = submit(world, spec_with_payload(3))
    assert isinstance(rejection, Rejection)
    assert rejection.code == "queue_full"
    assert rejection.retryable
    assert "101000 (max_queue_bytes)" in rejection.message

    world.occupy(first)
    # A running task needs its input, too.
    assert isinstance(submit(world, spec_with_payload(3)), Rejection)

    world.vacate(first, AttemptOutcome.SUCCEEDED)
    assert_accepted(submit(world, spec_with_payload(3)))
    world.cancel(second)
    assert_accepted(submit(world, spec_with_payload(4)))


@pytest.mark.parametrize(
    "large",
    [
        pytest.param({"args": (LONG_TEXT,)}, id="long argument"),
        pytest.param({"args": ("",) * 1_000}, id="many arguments"),  # about 64 bytes of overhead each
        pytest.param({"args": ("\U0001f600" * 15_000,)}, id="multi-byte argument"),
        pytest.param({"env": (("A", LONG_TEXT),)}, id="env"),
        pytest.param({"stdout": LONG_TEXT}, id="stdout"),
        pytest.param({"stderr": LONG_TEXT}, id="stderr"),
        pytest.param({"client": LONG_TEXT}, id="client"),
        pytest.param({"submitter_id": LONG_TEXT}, id="submitter_id"),
        pytest.param({"shell": LONG_TEXT}, id="shell"),
    ],
)
def test_inline_inputs_count_toward_memory_limit(large: dict[str, Any]) -> None:
    """Each case takes about 60 kB, so only one such task fits."""
    world = SchedulerWorld(settings=Settings(max_queue_memory_bytes=100_000))
    world.register("n1", kinds=("noop", "shell"))
    assert_accepted(submit(world, TaskSpec("shell", **large)))
    assert_accepted(submit(world, spec_with_payload(1, size_bytes=200_000)))  # blobs do not count

    rejection = submit(world, TaskSpec("shell", **large))
    assert isinstance(rejection, Rejection)
    assert "max_queue_memory_bytes" in rejection.message


def test_oversized_array_is_rejected_permanently() -> None:
    """Each of the 100 tasks stores its own 60 kB value, so the array would not fit even into an empty queue."""
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=1_000_000))
    rejection = submit(world, TaskSpec("noop"), ArrayRange.each({"a": [LONG_TEXT], "b": range(100)}))
    assert isinstance(rejection, Rejection)
    assert rejection.code == "payload_too_large"
    assert not rejection.retryable


def test_retry_skips_tasks_over_memory_limit() -> None:
    """Each array takes 600 kB, so the second leaves too little memory to retry all of the first."""
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=1_000_000))
    assert_accepted(submit(world, TaskSpec("noop"), ArrayRange.each({"a": [LONG_TEXT], "b": range(10)})))
    world.cancel_job(1)
    assert_accepted(submit(world, TaskSpec("noop"), ArrayRange.each({"a": [LONG_TEXT], "b": range(10)})))
    assert world.retry_job(1).skipped_count


def test_input_size_returns_to_zero_after_priority_change() -> None:
    world = SchedulerWorld(["n1"])
    first = assert_accepted(submit(world, TaskSpec("noop"), ArrayRange(first_index=0, last_index=2)))
    # This gives one task a spec of its own, with a longer encoding than the array's.
    world.propose(SetPriority(priority=1_000_000, task_id=first + 2))
    for task_id in range(first, first + 3):
        world.run(task_id)
    assert world.state.indexes.inputs.memory_bytes == 0


def test_shared_array_inputs_count_once() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=100_000))
    spec = TaskSpec("noop", args=("x" * 60_000,))
    first = assert_accepted(submit(world, spec, ArrayRange(first_index=0, last_index=9)))
    world.propose(SetPriority(priority=3, job_id=1))  # the updated specs must still count once
    assert isinstance(submit(world, spec), Rejection)

    # The 60 kB stay charged until the last task finishes.
    for task_id in range(first, first + 10):
        assert isinstance(submit(world, spec), Rejection)
        world.run(task_id)
    assert_accepted(submit(world, spec))


def test_oversized_input_is_accepted_into_empty_queue() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_bytes=10))
    assert_accepted(submit(world, spec_with_payload(1)))
    assert isinstance(submit(world, spec_with_payload(2)), Rejection)


def test_leader_rejects_payload_before_storing_it() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_bytes=100_000, max_queue_memory_bytes=10_000))
    assert_accepted(submit(world, spec_with_payload(1)))
    small = TaskSpec("noop", payload=bytes(INLINE_PAYLOAD_BYTES + 1))
    assert validate_request(world.state, submission("a", small)) is None

    # Together with the 50 kB in the queue, this exceeds max_queue_bytes.
    too_large = TaskSpec("noop", payload=bytes(60_000))
    rejection = validate_request(world.state, submission("b", too_large))
    assert rejection is not None
    assert rejection.code == "queue_full"
