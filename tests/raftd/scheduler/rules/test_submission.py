"""Tests for submissions: idempotency, limits and rejections."""

import pickle

import pytest
from msgspec.structs import replace

from raftd.scheduler.rules.request_ids import created_ms, graph_digest, request_digest
from raftd.scheduler.state.commands import GraphTask, Purge, Submit
from raftd.scheduler.state.model import TaskSpec, TaskState
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Accepted, JobChanged, Rejection, TaskChange, TaskChanged
from raftd.spec.arrays import ArrayRange
from raftd.spec.encoding import encode
from raftd.spec.file_names import RUNTIME_ENV, RUNTIME_ENV_VARIABLE
from raftd.spec.limits import MAX_KIND_CHARS, MAX_LABELS, MAX_PAYLOAD_BYTES, MAX_SLOTS
from raftd.spec.records import Backoff
from raftd.spec.settings import Settings
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.invariants import request_records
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
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=1_000))
    submit = submission(f"{START_MS:012x}-k3", TaskSpec("noop"))
    assert submit.created_ms == START_MS
    world.accept(submit)
    world.advance(1_000)
    assert world.accept(submit).duplicate

    world.advance(1)
    world.apply()
    # If the record has been evicted, the request must be rejected, not accepted as new.
    reply = world.propose(submit)
    assert isinstance(reply, Rejection) or reply == Accepted(first_task_id=1, count=1, duplicate=True)

    world.advance(10_000)
    world.apply()
    assert not len(world.state.requests)
    assert world.expect_rejection(submit) == "request_expired"


@pytest.mark.parametrize("transit_ms", [0, 1, 250, 499, 500])
def test_delayed_duplicate_is_never_accepted_as_new(transit_ms: int) -> None:
    settings = Settings(request_retention_ms=1_000)
    world = SchedulerWorld(["n1"], settings=settings)
    submit = submission("a", TaskSpec("noop"))
    world.accept(replace(submit, created_ms=created_ms(age_ms=0, now_ms=world.now_ms, settings=settings)))
    for elapsed_ms in range(0, 3_000, 50):
        # The client states the age of the request id when it sends the request, which arrives ``transit_ms`` later.
        age_ms = max(0, elapsed_ms - transit_ms)
        duplicate = replace(submit, created_ms=created_ms(age_ms, world.now_ms, settings))
        reply = world.propose(duplicate)
        assert reply == Accepted(first_task_id=1, count=1, duplicate=True) or isinstance(reply, Rejection), (
            elapsed_ms
        )
        world.advance(50)
        world.apply()


def test_id_without_timestamp_is_reusable_after_task_eviction() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=1_000, task_retention_ms=5_000))
    submit = submission("nightly", TaskSpec("noop"))
    world.accept(submit)
    world.advance(20_000)
    world.apply()
    assert world.accept(submit) == Accepted(first_task_id=1, count=1, duplicate=True)

    world.run(1)
    world.advance(4_000)
    world.apply()
    assert (
        world.expect_rejection(submission("nightly", TaskSpec("noop", priority=1))) == "request_id_conflict"
    )

    world.advance(1_001)
    world.apply()
    assert world.accept(submit) == Accepted(first_task_id=2, count=1)


def test_array_request_id_is_retained_until_job_is_evicted() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=1_000, task_retention_ms=5_000))
    submit = submission("nightly", TaskSpec("noop"), ArrayRange(0, 1))
    world.accept(submit)
    world.run(1)
    world.advance(5_001)
    world.apply()
    world.propose(Purge(task_ids=(1,)))
    assert world.state.tasks.get(1) is None
    assert world.accept(submit).duplicate

    world.run(2)
    world.advance(5_001)
    world.apply()
    assert world.state.jobs.get(1) is None
    assert not world.accept(submit).duplicate


def test_snapshot_includes_retained_request_ids() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=1_000))
    submit = submission("nightly", TaskSpec("noop"))
    world.accept(submit)
    world.accept(submission("another", TaskSpec("noop")))
    world.run(2)
    world.advance(1_001)
    world.apply()
    world.accept(submission("young", TaskSpec("noop")))

    restored = State.thaw(world.state.freeze())
    invariants.check(restored)
    assert request_records(restored.requests) == request_records(world.state.requests)
    assert invariants.state_hash(restored) == invariants.state_hash(world.state)
    assert restored.requests.oldest == world.state.requests.get("young")


def test_purge_deletes_retained_request_id() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(request_retention_ms=1_000))
    submit = submission("nightly", TaskSpec("noop"))
    world.accept(submit)
    world.run(1)
    world.advance(1_001)
    world.apply(Purge(task_ids=(1,)))
    assert len(world.state.requests) == 0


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
    assert "5" in reply.message

    world.run(1)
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


def test_rejected_request_is_not_recorded() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=1))
    world.submit()
    submit = submission("later", TaskSpec("noop"))
    assert world.expect_rejection(submit) == "queue_full"
    world.run(1)
    assert not world.accept(submit).duplicate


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


def test_equal_specs_have_equal_encodings() -> None:
    """Nodes compare the bytes of their snapshots, which contain only one of several equal specs."""
    plain = TaskSpec("noop")
    for name in plain.__struct_fields__:
        equal = replace(plain, **{name: pickle.loads(pickle.dumps(getattr(plain, name)))})
        assert encode(equal) == encode(plain), name
