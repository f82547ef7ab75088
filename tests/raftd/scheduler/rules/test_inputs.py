"""Tests for task inputs: the total size limit, and retention of payload blobs."""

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

LONG = "x" * 60_000
REF = BlobRef("ab" * 32, 50_000)


def submit(world: SchedulerWorld, spec: TaskSpec, array: ArrayRange | None = None) -> Accepted | Rejection:
    """Submit a task or an array whose payload may be a blob on n1 and n2."""
    command = submission(world.new_request_id(), spec, array)
    reply = world.do(replace(command, payload_locations=("n1", "n2")))
    assert isinstance(reply, Accepted | Rejection)
    return reply


def accepted(reply: Accepted | Rejection) -> int:
    assert isinstance(reply, Accepted), reply
    return reply.first_task_id


def with_payload(number: int, size_bytes: int = 50_000) -> TaskSpec:
    return TaskSpec("noop", payload_ref=BlobRef(f"{number:064x}", size_bytes))


# --- how long payloads are kept ---------------------------------------------------------------------------------------


def test_a_payload_is_kept_until_its_task_has_succeeded() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = accepted(submit(world, TaskSpec("noop", retries=1, payload_ref=REF)))
    record = world.state.blob(REF.digest)
    assert record is not None
    assert record.locations == ("n1", "n2")
    world.occupy(task_id)
    assert build_assignment(world.task(task_id)).payload_ref == REF
    world.end(task_id, AttemptOutcome.FAILED)
    assert world.state.blob(REF.digest) is not None
    world.later(60_000)
    world.run(task_id)
    assert world.state.blob(REF.digest) is None


def test_the_payload_of_a_failed_task_is_kept_for_a_retry() -> None:
    world = SchedulerWorld(["n1", "n2"])
    first = accepted(submit(world, TaskSpec("noop", payload_ref=REF)))
    world.occupy(first)
    world.end(first, AttemptOutcome.FAILED)
    world.retry(first)
    assert world.state.blob(REF.digest) is not None
    world.run(first)
    assert world.state.blob(REF.digest) is None


@pytest.mark.parametrize("array_window", [1, 3])
def test_an_array_shares_its_payload(array_window: int) -> None:
    world = SchedulerWorld(["n1", "n2"], settings=Settings(array_window=array_window))
    first = accepted(submit(world, TaskSpec("noop", payload_ref=REF), ArrayRange(0, 2)))
    for task_id in range(first, first + 3):
        assert world.state.blob(REF.digest) is not None
        world.run(task_id)
    assert world.state.blob(REF.digest) is None


def test_a_cancelled_array_keeps_the_payload_of_its_tasks_without_records() -> None:
    world = SchedulerWorld(["n1", "n2"], settings=Settings(array_window=1))
    first = accepted(submit(world, TaskSpec("noop", payload_ref=REF), ArrayRange(0, 2)))
    world.machine.state = State.thaw(world.state.freeze())
    world.run(first)
    world.cancel_job(1)
    world.do(Purge(task_ids=(first + 1,)))
    assert world.state.blob(REF.digest) is not None
    world.do(Purge(job_ids=(1,)))
    assert world.state.blob(REF.digest) is None


def test_a_payload_that_a_client_has_also_stored_is_kept_like_other_blobs() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = accepted(submit(world, TaskSpec("noop", payload_ref=REF)))
    world.do(RecordBlob(REF, ("n1",)))
    world.run(task_id)
    assert world.state.blob(REF.digest) is not None


# --- limits -----------------------------------------------------------------------------------------------------------


def test_the_inputs_of_unfinished_tasks_are_limited() -> None:
    world = SchedulerWorld(["n1", "n2"], settings=Settings(max_queue_bytes=101_000))
    first, second = (accepted(submit(world, with_payload(number))) for number in (1, 2))
    refused = submit(world, with_payload(3))
    assert isinstance(refused, Rejection)
    assert (refused.code, refused.retryable) == ("queue_full", True)
    assert "the limit is 101000 (max_queue_bytes)" in refused.message
    world.occupy(first)
    assert isinstance(submit(world, with_payload(3)), Rejection), "a running task needs its input, too"
    world.end(first, AttemptOutcome.SUCCEEDED)
    accepted(submit(world, with_payload(3)))
    world.cancel(second)
    accepted(submit(world, with_payload(4)))


@pytest.mark.parametrize(
    "large",
    [
        {"args": (LONG,)},
        {"args": ("",) * 1_000},
        {"args": ("\U0001f600" * 15_000,)},
        {"env": (("A", LONG),)},
        *({name: LONG} for name in ("stdout", "stderr", "client", "submitter_id", "shell")),
    ],
    ids=lambda large: next(iter(large)),
)
def test_inputs_in_memory_have_a_lower_limit(large: dict[str, Any]) -> None:
    world = SchedulerWorld(settings=Settings(max_queue_memory_bytes=100_000))
    world.register("n1", kinds=("noop", "shell"))
    accepted(submit(world, TaskSpec("shell", **large)))
    accepted(submit(world, with_payload(1, 200_000)))
    refused = submit(world, TaskSpec("shell", **large))
    assert isinstance(refused, Rejection)
    assert "max_queue_memory_bytes" in refused.message


def test_an_array_that_exceeds_the_limit_by_itself_is_refused_for_good() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=1_000_000))
    refused = submit(world, TaskSpec("noop"), ArrayRange.each({"a": [LONG], "b": range(100)}))
    assert isinstance(refused, Rejection)
    assert (refused.code, refused.retryable) == ("payload_too_large", False)


def test_a_retry_needs_room_for_the_values_of_its_tasks() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=1_000_000))
    accepted(submit(world, TaskSpec("noop"), ArrayRange.each({"a": [LONG], "b": range(10)})))
    world.cancel_job(1)
    accepted(submit(world, TaskSpec("noop"), ArrayRange.each({"a": [LONG], "b": range(10)})))
    assert world.retry_job(1).skipped_count


def test_the_size_of_an_array_with_several_specs_returns_to_zero() -> None:
    world = SchedulerWorld(["n1"])
    first = accepted(submit(world, TaskSpec("noop"), ArrayRange(0, 2)))
    world.do(SetPriority(1_000_000, first + 2))
    for task_id in range(first, first + 3):
        world.run(task_id)
    assert world.state.indexes.inputs.memory_bytes == 0


def test_the_shared_inputs_of_an_array_count_once() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=100_000))
    spec = TaskSpec("noop", args=("x" * 60_000,))
    first = accepted(submit(world, spec, ArrayRange(0, 9)))
    world.do(SetPriority(3, job_id=1))
    assert isinstance(submit(world, spec), Rejection)
    for task_id in range(first, first + 10):
        assert isinstance(submit(world, spec), Rejection)
        world.run(task_id)
    accepted(submit(world, spec))


def test_a_large_input_is_accepted_if_there_is_no_other() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_bytes=10))
    accepted(submit(world, with_payload(1)))
    assert isinstance(submit(world, with_payload(2)), Rejection)


def test_the_leader_refuses_payloads_before_it_stores_them() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_bytes=100_000, max_queue_memory_bytes=10_000))
    accepted(submit(world, with_payload(1)))
    fits = TaskSpec("noop", payload=bytes(INLINE_PAYLOAD_BYTES + 1))
    assert validate_request(world.state, submission("a", fits)) is None
    too_large = TaskSpec("noop", payload=bytes(60_000))
    refused = validate_request(world.state, submission("b", too_large))
    assert refused is not None
    assert refused.code == "queue_full"
