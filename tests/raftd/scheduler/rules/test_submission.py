"""Tests for submissions: created tasks, limits and rejections.

``submission(request_id, spec)`` builds a command, and ``world.accept`` applies it and expects success.
Task and job ids count from 1, array ranges are inclusive, and n1 offers the kinds noop, render-tile and sleep.
"""

import pickle

import pytest
from msgspec.structs import replace

from raftd.scheduler.state.model import TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, JobChanged, Rejection, TaskChange, TaskChanged
from raftd.spec.arrays import ArrayRange
from raftd.spec.encoding import encode
from raftd.spec.limits import MAX_KIND_CHARS, MAX_LABELS, MAX_PAYLOAD_BYTES, MAX_SLOTS
from raftd.spec.records import Backoff
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import START_MS, SchedulerWorld, submission


def test_submission_creates_one_pending_task() -> None:
    world = SchedulerWorld(["n1"])
    reply = world.accept(submission("a", TaskSpec("noop", args=("x",), priority=3)))

    assert reply == Accepted(first_task_id=1, count=1)
    task = world.task(1)
    assert task.state is TaskState.PENDING
    assert task.request_id == "a"
    assert task.submitted_at_ms == START_MS
    assert [change.change for change in world.last_effects(TaskChanged)] == [TaskChange.SUBMITTED]
    assert world.last_effects(TaskChanged)[0].task == task


def test_array_is_one_job_with_contiguous_task_ids() -> None:
    world = SchedulerWorld(["n1"])
    world.submit()
    reply = world.accept(submission("job", TaskSpec("render-tile", args=("{}",)), ArrayRange(10, 13)))

    assert reply == Accepted(first_task_id=2, count=4, job_id=1)
    assert [world.task(task_id).array_index for task_id in reply.task_ids] == [10, 11, 12, 13]
    job = world.state.jobs[1]
    assert job.total == 4
    assert job.pending == 4
    assert list(job.task_ids) == [2, 3, 4, 5]
    assert world.last_effects(JobChanged)[0].job == job
    assert len(world.last_effects(TaskChanged)) == 4

    # All tasks share one spec.
    assert len({id(world.task(task_id).spec) for task_id in reply.task_ids}) == 1


def test_array_can_be_resubmitted_after_queue_full() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=5))
    for _ in range(3):
        world.submit()
    submit = submission("job", TaskSpec("noop"), ArrayRange(0, 2))
    reply = world.propose(submit)
    assert isinstance(reply, Rejection)
    assert reply.code == "queue_full"
    assert reply.retryable
    assert "5" in reply.message  # the limit

    world.run(task_id=1)
    assert world.accept(submit).count == 3


@pytest.mark.parametrize(
    ("spec", "array", "code"),
    [
        pytest.param(TaskSpec("never-heard-of"), None, "unknown_kind", id="unknown kind"),
        pytest.param(TaskSpec(kind=""), None, "invalid_request", id="empty kind"),
        pytest.param(TaskSpec("n" * (MAX_KIND_CHARS + 1)), None, "invalid_request", id="long kind"),
        pytest.param(
            TaskSpec("noop", payload=bytes(MAX_PAYLOAD_BYTES + 1)),
            None,
            "payload_too_large",
            id="large payload",
        ),
        pytest.param(TaskSpec("noop", args=("x" * 100,)), None, "payload_too_large", id="large args"),
        pytest.param(TaskSpec("noop", env=(("K", "x" * 100),)), None, "payload_too_large", id="large env"),
        pytest.param(TaskSpec("noop", name="x" * 100), None, "payload_too_large", id="long name"),
        pytest.param(
            TaskSpec("noop", require=(("zone", "x" * 100),)), None, "payload_too_large", id="long label"
        ),
        pytest.param(TaskSpec("noop", require=(("", "a"),)), None, "invalid_request", id="empty label key"),
        pytest.param(TaskSpec("noop", require=(("", ""),)), None, "invalid_request", id="empty label"),
        pytest.param(TaskSpec("noop", slots=0), None, "invalid_request", id="no slots"),
        pytest.param(TaskSpec("noop", slots=MAX_SLOTS + 1), None, "invalid_request", id="too many slots"),
        pytest.param(
            TaskSpec("noop", queue_timeout_ms=2**63), None, "invalid_request", id="huge queue timeout"
        ),
        pytest.param(TaskSpec("noop", delay_ms=-1), None, "invalid_request", id="negative delay"),
        pytest.param(TaskSpec("noop", delay_ms=2**63), None, "invalid_request", id="huge delay"),
        pytest.param(TaskSpec("noop", priority=2**31), None, "invalid_request", id="huge priority"),
        pytest.param(TaskSpec("noop", retries=-1), None, "invalid_request", id="negative retries"),
        pytest.param(TaskSpec("noop", retries=10**7), None, "invalid_request", id="too many retries"),
        pytest.param(TaskSpec("noop", run_timeout_ms=-1), None, "invalid_request", id="negative run timeout"),
        pytest.param(
            TaskSpec("noop", backoff=Backoff(first_ms=2**63)), None, "invalid_request", id="huge backoff"
        ),
        pytest.param(TaskSpec("noop"), ArrayRange(5, 4), "invalid_request", id="reversed range"),
        pytest.param(TaskSpec("noop"), ArrayRange(-1, 4), "invalid_request", id="negative index"),
        pytest.param(TaskSpec("noop"), ArrayRange(0, 100), "invalid_request", id="array exceeds queue"),
        pytest.param(TaskSpec("noop"), ArrayRange(0, 2**63), "invalid_request", id="huge index"),
        pytest.param(
            TaskSpec("noop"), ArrayRange(0, 3, max_failures=-1), "invalid_request", id="negative max_failures"
        ),
    ],
)
def test_invalid_submission_is_rejected(spec: TaskSpec, array: ArrayRange | None, code: str) -> None:
    """Arguments, environment, name and labels all count toward ``max_args_bytes``."""
    world = SchedulerWorld(["n1"], settings=Settings(max_args_bytes=100, max_queue=100))
    assert world.expect_rejection(submission("a", spec, array)) == code


def test_number_of_required_labels_is_limited() -> None:
    world = SchedulerWorld(["n1"])
    labels = tuple((f"label-{number:02}", "") for number in range(MAX_LABELS + 1))
    assert world.expect_rejection(submission("a", TaskSpec("noop", require=labels))) == "invalid_request"
    assert (
        world.accept(submission("a", TaskSpec("noop", require=labels[:MAX_LABELS], slots=MAX_SLOTS))).count
        == 1
    )


def test_equal_specs_of_one_entry_are_stored_once() -> None:
    world = SchedulerWorld(["n1"])
    # The specs are large, because a small one is stored with each task.
    world.apply(*(submission(f"r{number}", TaskSpec("noop", args=("x" * 2000,))) for number in range(9)))
    specs = [world.task(task_id).spec for task_id in range(1, 10)]
    assert all(spec is specs[0] for spec in specs)


def test_empty_and_long_request_ids_are_rejected() -> None:
    world = SchedulerWorld(["n1"])
    for request_id in ("", "x" * 129):
        assert world.expect_rejection(submission(request_id, TaskSpec("noop"))) == "invalid_request"


def test_rejection_does_not_affect_other_commands_in_entry() -> None:
    world = SchedulerWorld(["n1"])
    replies = world.apply(
        submission("a", TaskSpec("noop")), submission("b", TaskSpec("bad")), submission("c", TaskSpec("noop"))
    ).replies
    assert [type(reply) for reply in replies] == [Accepted, Rejection, Accepted]
    assert world.queue() == [1, 2]


def test_kind_stays_known_after_its_nodes_are_lost() -> None:
    world = SchedulerWorld(["n1"])
    world.lose_node("n1")
    assert world.submit("render-tile") == 1


def test_equal_specs_have_equal_encodings() -> None:
    """Nodes compare the bytes of their snapshots, which contain only one of several equal specs."""
    plain = TaskSpec("noop")
    for name in plain.__struct_fields__:
        # Pickling yields a value that equals the default, but need not be the same object.
        equal = replace(plain, **{name: pickle.loads(pickle.dumps(getattr(plain, name)))})
        assert encode(equal) == encode(plain), name
