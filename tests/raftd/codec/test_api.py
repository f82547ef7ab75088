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
from raftd.spec.file_names import RUNTIME_ENV_VARIABLE
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.world import SchedulerWorld, graph, submission

DATES = WallClock()


def test_the_duration_of_an_attempt_is_right_after_a_change_of_the_leaders_date() -> None:
    wall_clock = WallClock().with_sample(1_000, 2_000_000).with_sample(5_000, 99_000_000)
    attempt = Attempt(1, "n1", 0, 1, FencingToken(1, 1), 2_000, started_at_ms=2_000, finished_at_ms=6_000)
    message = encode_attempt(attempt, wall_clock)
    assert (message.occupied_at_ms, message.finished_at_ms) == (2_001_000, 99_001_000)
    assert message.finished_at_ms - message.started_at_ms == 4_000


PAGE_BYTES = 100_000


def test_a_listed_task_contains_its_attempts_and_the_names_of_its_environment_variables() -> None:
    world = SchedulerWorld(["n1", "n2"])
    job = world.accept(
        submission("r1", TaskSpec("noop", env=(("LIGHT", "dim"), (RUNTIME_ENV_VARIABLE, "key"))))
    )
    task_id = job.first_task_id
    world.occupy(task_id, "n1")
    world.lose("n1")
    world.occupy(task_id, "n2")
    [task], more = encode_page([world.state.tasks[task_id]], PAGE_BYTES, DATES)
    assert not more
    assert [(one.number, one.node) for one in task.attempts] == [(1, "n1"), (2, "n2")]
    assert task.env_names == ["LIGHT"]
    assert b"dim" not in task.SerializeToString()
    assert b"key" not in task.SerializeToString()


def test_the_size_of_a_page_is_limited() -> None:
    world = SchedulerWorld(["n1"])
    spec = TaskSpec("noop", args=("x" * 20_000,))
    tasks = [world.state.tasks[world.accept(submission(f"r{n}", spec)).first_task_id] for n in range(9)]
    left, told = list(tasks), []
    while left:
        page, more = encode_page(left, PAGE_BYTES, DATES)
        assert 0 < sum(task.ByteSize() for task in page) < PAGE_BYTES + 21_000
        assert more == (len(page) < len(left))
        told += [task.task_id for task in page]
        left = left[len(page) :]
    assert told == [encode_task(task, DATES).task_id for task in tasks]


def test_a_task_larger_than_a_page_has_its_own_page() -> None:
    world = SchedulerWorld(["n1"])
    huge = world.state.tasks[world.accept(submission("r", TaskSpec("noop", args=("x" * 500,)))).first_task_id]
    assert encode_page([huge, huge], 100, DATES) == ([encode_task(huge, DATES)], True)
    assert encode_page([], 100, DATES) == ([], False)


def test_a_reserved_task_is_pending_with_a_reserved_attempt() -> None:
    world = SchedulerWorld(["n1"])
    head, task_id = world.submit(), world.submit()
    world.occupy(head)
    world.prefetch(task_id)
    task = encode_task(world.state.tasks[task_id], DATES)
    assert (int(task.state), task.attempts[0].prefetched) == (int(TaskState.PENDING), True)
    world.end(head)
    task = encode_task(world.state.tasks[task_id], DATES)
    assert (int(task.state), task.attempts[0].prefetched) == (int(TaskState.RUNNING), False)


def test_dependencies_are_decoded_and_part_of_the_digest() -> None:
    finished = pb.Dependency(id="j3", condition=pb.DEPENDENCY_CONDITION_ANY)
    wanted = pb.Submission(kind="noop", after=[pb.Dependency(id="t17"), finished])
    submit = decode_submission(wanted, 0)
    assert submit.after == (Dependency(17), Dependency(3, job=True, condition=Condition.ANY))
    assert submit.digest == submission("r", TaskSpec("noop"), None, submit.after).digest
    assert submit.digest != decode_submission(pb.Submission(kind="noop"), 0).digest


@pytest.mark.parametrize("name", ["", "17x", "x17", "jt1"])
def test_a_dependency_with_an_invalid_id_is_refused(name: str) -> None:
    with pytest.raises(InvalidRequest):
        decode_submission(pb.Submission(kind="noop", after=[pb.Dependency(id=name)]), 0)


def test_a_graph_is_decoded_with_its_dependencies() -> None:
    noop = pb.Submission(kind="noop", after=[pb.Dependency(id="t17")])
    last = pb.GraphTask(
        submission=pb.Submission(kind="noop"),
        after=[pb.GraphEdge(position=0), pb.GraphEdge(position=0, condition=pb.DEPENDENCY_CONDITION_ANY)],
    )
    wanted = pb.Graph(
        request_id="r", name="graph", tasks=[pb.GraphTask(submission=noop), last], max_failures=2
    )
    command = decode_graph(wanted, 0)
    assert command == graph(
        "r",
        GraphTask(TaskSpec("noop"), (), (Dependency(17),)),
        GraphTask(TaskSpec("noop"), (GraphEdge(0), GraphEdge(0, Condition.ANY))),
        max_failures=2,
    )


@pytest.mark.parametrize(
    "task", [pb.Submission(kind="noop", array=pb.Array()), pb.Submission(kind="noop", request_id="r")]
)
def test_a_task_of_a_graph_has_no_array_and_no_request_id(task: pb.Submission) -> None:
    with pytest.raises(InvalidRequest, match="task 0 of the graph"):
        decode_graph(pb.Graph(tasks=[pb.GraphTask(submission=task)]), 0)


def test_encoded_tasks_have_their_dependencies_and_jobs_their_type() -> None:
    world = SchedulerWorld(["n1"])
    first, job = world.submit(), world.submit_array(1)
    after = (Dependency(first), Dependency(job.job_id or 0, job=True, condition=Condition.ANY))
    waiting = encode_task(world.task(world.submit_after(*after).first_task_id), DATES)
    assert [(one.id, one.condition) for one in waiting.waiting_for] == [("t1", 1), ("j1", 2)]
    world.accept(graph("g", GraphTask(TaskSpec("noop"))))
    assert [encode_job(world.state.jobs[job_id], DATES, TaskSpec("noop")).graph for job_id in (1, 2)] == [
        False,
        True,
    ]
