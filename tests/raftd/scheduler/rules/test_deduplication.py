"""Tests for deduplicating submissions by request id and content digest.

An id with a creation time is remembered for the request retention period, and rejected afterwards. An id without one,
such as "nightly", is also retained while its tasks exist, and can then be reused.

``submission(request_id, spec)`` builds a command, and ``world.accept`` applies it and expects success.
Task and job ids count from 1, array ranges are inclusive, and n1 offers the kinds noop, render-tile and sleep.
"""

import pytest
from msgspec.structs import replace

from raftd.scheduler.rules.request_ids import created_ms, graph_digest, request_digest
from raftd.scheduler.state.commands import GraphTask, Purge, Submit
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Accepted, Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import RUNTIME_ENV
from raftd.spec.settings import Settings
from raftd.spec.task_variables import RUNTIME_ENV_VARIABLE
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.invariants import request_records
from tests.raftd.scheduler.world import START_MS, SchedulerWorld, submission

REQUEST_RETENTION_MS = 1_000
TASK_RETENTION_MS = 5_000


def pass_time(world: SchedulerWorld, ms: int) -> None:
    """Advance the clock and apply an empty entry, which evicts the expired records."""
    world.advance(ms)
    world.apply()


def test_repeated_request_creates_one_task() -> None:
    world = SchedulerWorld(["n1"])
    submit = submission("same", TaskSpec("noop"))
    first = world.accept(submit)
    replies = [world.accept(submit) for _ in range(19)]
    assert replies == [Accepted(first.first_task_id, count=1, duplicate=True)] * 19
    assert world.queue() == [first.first_task_id]
    assert not world.effects


def test_duplicate_within_entry_creates_one_task() -> None:
    world = SchedulerWorld(["n1"])
    submit = submission("same", TaskSpec("noop"))
    first, second = world.apply(submit, submit).replies
    assert first == Accepted(first_task_id=1, count=1)
    assert second == Accepted(first_task_id=1, count=1, duplicate=True)


def test_duplicate_is_detected_after_task_eviction() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    submit = submission("same", TaskSpec("noop"))
    task_id = world.accept(submit).first_task_id
    world.occupy(task_id)
    world.vacate(task_id)
    assert world.state.tasks.get(task_id) is None
    assert world.accept(submit) == Accepted(task_id, count=1, duplicate=True)


def test_different_request_with_same_id_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    world.accept(submission("same", TaskSpec("noop")))
    assert world.expect_rejection(submission("same", TaskSpec("sleep"))) == "request_id_conflict"
    as_array = submission("same", TaskSpec("noop"), ArrayRange(0, 0))
    assert world.expect_rejection(as_array) == "request_id_conflict"


def test_request_id_older_than_retention_is_rejected() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=REQUEST_RETENTION_MS))
    # ``submission`` takes the creation time from the hex prefix of the id.
    submit = submission(f"{START_MS:012x}-k3", TaskSpec("noop"))
    assert submit.created_ms == START_MS
    world.accept(submit)
    world.advance(REQUEST_RETENTION_MS)
    assert world.accept(submit).duplicate

    pass_time(world, 1)
    # If the record has been evicted, the request must be rejected, not accepted as new.
    reply = world.propose(submit)
    assert isinstance(reply, Rejection) or reply == Accepted(first_task_id=1, count=1, duplicate=True)

    pass_time(world, 10 * REQUEST_RETENTION_MS)
    assert not len(world.state.requests)
    assert world.expect_rejection(submit) == "request_expired"


@pytest.mark.parametrize("transit_ms", [0, 1, 250, 499, 500])
def test_delayed_duplicate_is_never_accepted_as_new(transit_ms: int) -> None:
    """``created_ms`` allows for a transit time of up to half the retention period, here 500 ms."""
    settings = Settings(request_retention_ms=REQUEST_RETENTION_MS)
    world = SchedulerWorld(["n1"], settings=settings)
    submit = submission("a", TaskSpec("noop"))
    world.accept(replace(submit, created_ms=created_ms(age_ms=0, now_ms=world.now_ms, settings=settings)))
    for elapsed_ms in range(0, 3 * REQUEST_RETENTION_MS, 50):
        # The client states the age of the request id when it sends the request, which arrives ``transit_ms`` later.
        age_ms = max(0, elapsed_ms - transit_ms)
        duplicate = replace(submit, created_ms=created_ms(age_ms, world.now_ms, settings))
        reply = world.propose(duplicate)
        assert reply == Accepted(first_task_id=1, count=1, duplicate=True) or isinstance(reply, Rejection), (
            elapsed_ms
        )
        pass_time(world, 50)


def test_id_without_timestamp_is_reusable_after_task_eviction() -> None:
    world = SchedulerWorld(
        ["n1"],
        settings=Settings(request_retention_ms=REQUEST_RETENTION_MS, task_retention_ms=TASK_RETENTION_MS),
    )
    submit = submission("nightly", TaskSpec("noop"))
    world.accept(submit)
    pass_time(world, 4 * TASK_RETENTION_MS)  # the task is still pending
    assert world.accept(submit) == Accepted(first_task_id=1, count=1, duplicate=True)

    world.run(task_id=1)
    pass_time(world, TASK_RETENTION_MS - 1_000)  # finished, but not yet evicted
    assert (
        world.expect_rejection(submission("nightly", TaskSpec("noop", priority=1))) == "request_id_conflict"
    )

    pass_time(world, 1_001)  # now evicted
    assert world.accept(submit) == Accepted(first_task_id=2, count=1)


def test_array_request_id_is_retained_until_job_is_evicted() -> None:
    world = SchedulerWorld(
        ["n1"],
        settings=Settings(request_retention_ms=REQUEST_RETENTION_MS, task_retention_ms=TASK_RETENTION_MS),
    )
    submit = submission("nightly", TaskSpec("noop"), ArrayRange(0, 1))
    world.accept(submit)
    world.run(task_id=1)
    pass_time(world, TASK_RETENTION_MS + 1)
    world.propose(Purge(task_ids=(1,)))
    assert world.state.tasks.get(1) is None
    assert world.accept(submit).duplicate

    world.run(task_id=2)
    pass_time(world, TASK_RETENTION_MS + 1)
    assert world.state.jobs.get(1) is None
    assert not world.accept(submit).duplicate


def test_snapshot_includes_retained_request_ids() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=REQUEST_RETENTION_MS))
    submit = submission("nightly", TaskSpec("noop"))
    world.accept(submit)
    world.accept(submission("another", TaskSpec("noop")))
    world.run(task_id=2)
    pass_time(world, REQUEST_RETENTION_MS + 1)
    world.accept(submission("young", TaskSpec("noop")))

    restored = State.thaw(world.state.freeze())
    invariants.check(restored)
    assert request_records(restored.requests) == request_records(world.state.requests)
    assert invariants.state_hash(restored) == invariants.state_hash(world.state)
    # ``oldest`` skips the two expired ids, which are retained only because their tasks exist.
    assert restored.requests.oldest == world.state.requests.get("young")


def test_purge_deletes_retained_request_id() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=REQUEST_RETENTION_MS))
    submit = submission("nightly", TaskSpec("noop"))
    world.accept(submit)
    world.run(task_id=1)
    world.advance(REQUEST_RETENTION_MS + 1)
    world.apply(Purge(task_ids=(1,)))
    assert len(world.state.requests) == 0


def test_rejected_request_is_not_recorded() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=1))
    world.submit()
    submit = submission("later", TaskSpec("noop"))
    assert world.expect_rejection(submit) == "queue_full"
    world.run(task_id=1)
    assert not world.accept(submit).duplicate


def test_similar_requests_have_different_digests() -> None:
    specs = [
        TaskSpec("noop", args=("ab", "c")),
        TaskSpec("noop", args=("a", "bc")),
        TaskSpec("noop", args=("abc",)),
        TaskSpec("noop", env=(("ab", "c"),)),
        TaskSpec("noop", name="abc"),
        TaskSpec("noop", payload=b"abc"),
        TaskSpec("noop", priority=1),
        TaskSpec("noop", retries=1),
        TaskSpec("noop", require=(("ab", "c"),)),
        TaskSpec("noop", queue_timeout_ms=1),
        TaskSpec("noop", delay_ms=1),
        TaskSpec("noop", slots=2),
    ]
    arrays = [None, ArrayRange(0, 1), ArrayRange(0, 1, max_failures=1)]
    digests = {request_digest(spec, array) for spec in specs for array in arrays}
    assert len(digests) == len(specs) * len(arrays)


def test_request_digest_ignores_runtime_environment() -> None:
    """A client must be able to resend a request after its environment has changed."""

    def make_spec(value: str) -> TaskSpec:
        files = (("a", "0" * 64), (RUNTIME_ENV, value * 64))
        return TaskSpec("shell", env=(("A", ""), (RUNTIME_ENV_VARIABLE, value)), files=files)

    first, second = make_spec("1"), make_spec("2")
    assert request_digest(first) == request_digest(second)
    assert request_digest(first) != request_digest(TaskSpec("shell"))
    assert graph_digest(name="", tasks=(GraphTask(first),), max_failures=0) == graph_digest(
        name="", tasks=(GraphTask(second),), max_failures=0
    )


def test_empty_digest_is_accepted() -> None:
    world = SchedulerWorld(["n1"])
    command = Submit("a", digest=b"", created_ms=0, spec=TaskSpec("noop"))
    assert world.propose(command) == Accepted(first_task_id=1, count=1)
    assert world.propose(command) == Accepted(first_task_id=1, count=1, duplicate=True)
