"""Tests for the client API codec."""

import pytest

from raftd.codec.api import (
    decode_graph,
    decode_submission,
    encode_attempt,
    encode_job,
    encode_page,
    encode_task,
)
from raftd.errors import InvalidRequest
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import GraphEdge, GraphTask
from raftd.scheduler.state.model import Attempt, Condition, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.wall_clock import WallClock
from raftd.spec.records import FencingToken
from raftd.spec.task_variables import RUNTIME_ENV_VARIABLE
from tests.raftd.scheduler.world import SchedulerWorld, graph, submission

WALL_CLOCK = WallClock()
PAGE_BYTES = 100_000


def test_attempt_duration_is_unaffected_by_wall_clock_jump() -> None:
    # Each sample maps cluster time to wall-clock time. The wall clock jumps while the attempt runs.
    wall_clock = (
        WallClock()
        .with_sample(time_ms=1_000, wall_ms=2_000_000)
        .with_sample(time_ms=5_000, wall_ms=99_000_000)
    )
    attempt = Attempt(
        number=1,
        node="n1",
        slot=0,
        incarnation=1,
        token=FencingToken(epoch=1, counter=1),
        occupied_at_ms=2_000,
        started_at_ms=2_000,
        finished_at_ms=6_000,
    )
    message = encode_attempt(attempt, wall_clock)
    assert message.occupied_at_ms == 2_001_000  # 1 s after the first sample
    assert message.finished_at_ms == 99_001_000  # 1 s after the second
    assert message.finished_at_ms - message.started_at_ms == 4_000


def test_listed_task_includes_attempts_but_not_env_values() -> None:
    world = SchedulerWorld(["n1", "n2"])
    job = world.accept(
        submission("r1", TaskSpec("noop", env=(("LIGHT", "dim"), (RUNTIME_ENV_VARIABLE, "key"))))
    )
    task_id = job.first_task_id
    world.occupy(task_id, "n1")
    world.lose_node("n1")
    world.occupy(task_id, "n2")

    [task], has_more = encode_page([world.state.tasks[task_id]], PAGE_BYTES, WALL_CLOCK)
    assert not has_more
    assert [(attempt.number, attempt.node) for attempt in task.attempts] == [(1, "n1"), (2, "n2")]
    assert task.env_names == ["LIGHT"]  # the internal variable is hidden
    assert b"dim" not in task.SerializeToString()
    assert b"key" not in task.SerializeToString()


def test_page_size_is_limited() -> None:
    world = SchedulerWorld(["n1"])
    spec = TaskSpec("noop", args=("x" * 20_000,))
    replies = [world.accept(submission(f"r{number}", spec)) for number in range(9)]
    tasks = [world.task(reply.first_task_id) for reply in replies]
    max_task_bytes = 21_000  # a page may exceed its limit by one task

    remaining = list(tasks)
    listed_ids = []
    while remaining:
        page, has_more = encode_page(remaining, PAGE_BYTES, WALL_CLOCK)
        assert 0 < sum(task.ByteSize() for task in page) < PAGE_BYTES + max_task_bytes
        assert has_more == (len(page) < len(remaining))
        listed_ids += [task.task_id for task in page]
        remaining = remaining[len(page) :]
    assert listed_ids == [encode_task(task, WALL_CLOCK).task_id for task in tasks]


def test_oversized_task_gets_its_own_page() -> None:
    world = SchedulerWorld(["n1"])
    reply = world.accept(submission("r", TaskSpec("noop", args=("x" * 500,))))
    huge = world.task(reply.first_task_id)

    page, has_more = encode_page([huge, huge], page_bytes=100, wall_clock=WALL_CLOCK)

    assert page == [encode_task(huge, WALL_CLOCK)]
    assert has_more


def test_empty_listing_is_one_empty_page() -> None:
    page, has_more = encode_page([], page_bytes=100, wall_clock=WALL_CLOCK)
    assert page == []
    assert not has_more


def test_prefetched_task_is_encoded_as_pending() -> None:
    world = SchedulerWorld(["n1"])
    head = world.submit()
    task_id = world.submit()
    world.occupy(head)
    world.prefetch(task_id)
    task = encode_task(world.state.tasks[task_id], WALL_CLOCK)
    assert int(task.state) == int(TaskState.PENDING)
    assert task.attempts[0].prefetched

    # The prefetched task starts when the one ahead of it finishes.
    world.vacate(head)
    task = encode_task(world.state.tasks[task_id], WALL_CLOCK)
    assert int(task.state) == int(TaskState.RUNNING)
    assert not task.attempts[0].prefetched


def test_dependencies_are_decoded_and_affect_digest() -> None:
    finished = pb.Dependency(id="j3", condition=pb.DEPENDENCY_CONDITION_ANY)
    message = pb.Submission(kind="noop", after=[pb.Dependency(id="t17"), finished])
    submit = decode_submission(message, created_ms=0)
    assert submit.after == (Dependency(17), Dependency(3, job=True, condition=Condition.ANY))
    assert submit.digest == submission("r", TaskSpec("noop"), array=None, after=submit.after).digest
    assert submit.digest != decode_submission(pb.Submission(kind="noop"), created_ms=0).digest


@pytest.mark.parametrize("name", ["", "17x", "x17", "jt1"])
def test_invalid_dependency_id_is_rejected(name: str) -> None:
    with pytest.raises(InvalidRequest):
        decode_submission(pb.Submission(kind="noop", after=[pb.Dependency(id=name)]), created_ms=0)


def test_graph_is_decoded_with_dependencies() -> None:
    noop = pb.Submission(kind="noop", after=[pb.Dependency(id="t17")])
    last = pb.GraphTask(
        submission=pb.Submission(kind="noop"),
        after=[pb.GraphEdge(position=0), pb.GraphEdge(position=0, condition=pb.DEPENDENCY_CONDITION_ANY)],
    )
    message = pb.Graph(
        request_id="r", name="graph", tasks=[pb.GraphTask(submission=noop), last], max_failures=2
    )

    command = decode_graph(message, created_ms=0)
    assert command == graph(
        "r",
        GraphTask(TaskSpec("noop"), after=(), external_after=(Dependency(17),)),
        GraphTask(TaskSpec("noop"), (GraphEdge(position=0), GraphEdge(position=0, condition=Condition.ANY))),
        max_failures=2,
    )


@pytest.mark.parametrize(
    "task", [pb.Submission(kind="noop", array=pb.Array()), pb.Submission(kind="noop", request_id="r")]
)
def test_graph_task_rejects_array_and_request_id(task: pb.Submission) -> None:
    with pytest.raises(InvalidRequest, match="task 0 of the graph"):
        decode_graph(pb.Graph(tasks=[pb.GraphTask(submission=task)]), created_ms=0)


def test_encoded_task_lists_pending_dependencies() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    job = world.submit_array(count=1)
    after = (Dependency(first), Dependency(job.job_id or 0, job=True, condition=Condition.ANY))
    task_id = world.submit_after(*after).first_task_id

    waiting = encode_task(world.task(task_id), WALL_CLOCK)
    assert [(dependency.id, dependency.condition) for dependency in waiting.waiting_for] == [
        (f"t{first}", pb.DEPENDENCY_CONDITION_OK),
        (f"j{job.job_id}", pb.DEPENDENCY_CONDITION_ANY),
    ]


def test_encoded_job_distinguishes_graph_from_array() -> None:
    world = SchedulerWorld(["n1"])
    world.submit_array(count=1)
    world.accept(graph("g", GraphTask(TaskSpec("noop"))))
    array_job, graph_job = world.state.jobs[1], world.state.jobs[2]
    assert not encode_job(array_job, WALL_CLOCK, TaskSpec("noop")).graph
    assert encode_job(graph_job, WALL_CLOCK, TaskSpec("noop")).graph
