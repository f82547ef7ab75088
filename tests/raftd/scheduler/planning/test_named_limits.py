"""Tests for admitting tasks with named limits: conflicting values, and quotas on the number of names.

``resources(db=2)`` means that at most two tasks that use the name "db" run concurrently. All unfinished tasks must
agree on a name's value. ``world.accept`` asserts that a submission is accepted, and ``run`` runs a task to completion.
"""

from __future__ import annotations

import pytest

from raftd.scheduler.rules import limits
from raftd.scheduler.state.commands import GraphTask
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.settings import Settings
from tests.raftd.scheduler.planning.resources import make_cluster, resources
from tests.raftd.scheduler.world import (
    SchedulerWorld,
    graph,
    submission,
)

DB_1 = TaskSpec("noop", resources=resources(db=1))
DB_2 = TaskSpec("noop", resources=resources(db=2))


def submit_job(world: SchedulerWorld, spec: TaskSpec, *, size: int) -> int:
    """Submit a job array, and return its job id."""
    array = ArrayRange(first_index=0, last_index=size - 1)
    job = world.accept(submission(world.new_request_id(), spec, array))
    assert job.job_id is not None
    return job.job_id


def test_conflicting_limit_values_in_one_graph_are_rejected() -> None:
    world = make_cluster()
    assert world.expect_rejection(graph("g", GraphTask(DB_1), GraphTask(DB_2))) == "invalid_request"


def test_conflicting_limit_value_is_rejected_while_in_use() -> None:
    # The job exceeds the window, so its last task is only created later. The limit must last until then.
    world = make_cluster(settings=Settings(array_window=2))
    submit_job(world, DB_2, size=3)

    while world.queue():
        assert world.expect_rejection(submission("r", DB_1)) == "invalid_request"
        assert world.expect_rejection(graph("r", GraphTask(DB_1))) == "invalid_request"
        world.run(world.queue()[0])


@pytest.mark.parametrize("size", [pytest.param(2, id="within window"), pytest.param(5, id="beyond window")])
def test_retry_skips_tasks_while_their_limit_value_conflicts(size: int) -> None:
    world = make_cluster(settings=Settings(array_window=2))
    cancelled_job = submit_job(world, DB_1, size=size)
    world.cancel_job(cancelled_job)
    submit_job(world, DB_2, size=3)

    while world.queue():
        retry = world.retry_job(cancelled_job)
        assert retry.skipped_count == size
        world.run(world.queue()[0])

    retry = world.retry_job(cancelled_job)
    assert retry.requeued_count == size


def test_named_limit_lasts_until_array_finishes() -> None:
    world = make_cluster()
    submit_job(world, DB_1, size=5)
    conflicting = submission("other", DB_2)

    while world.queue():
        assert world.expect_rejection(conflicting) == "invalid_request"
        world.run(world.queue()[0])
    world.accept(conflicting)


def limited(owner: str, *names: str) -> TaskSpec:
    """Return a spec that uses each of these named limits, with the value 1."""
    return TaskSpec("noop", owner=owner, resources=resources(**dict.fromkeys(names, 1)))


@pytest.fixture
def two_names_per_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """An owner's quota is a quarter of the cluster's limit names."""
    monkeypatch.setattr(limits, "MAX_LIMIT_NAMES", 8)


@pytest.mark.usefixtures("two_names_per_owner")
def test_graph_over_owner_quota_is_rejected() -> None:
    world = make_cluster()
    tasks = [GraphTask(limited("sam", name)) for name in ("a", "b", "c")]
    assert world.expect_rejection(graph("g", *tasks)) == "invalid_request"


@pytest.mark.usefixtures("two_names_per_owner")
def test_owner_at_quota_may_only_reuse_own_limit_names() -> None:
    world = make_cluster()
    submit_job(world, limited("sam", "a", "b"), size=3)
    world.accept(submission("anna", limited("anna", "c", "d")))

    assert world.expect_rejection(submission("new-name", limited("sam", "e"))) == "invalid_request"
    assert world.expect_rejection(submission("annas-name", limited("sam", "d"))) == "invalid_request"
    world.accept(submission("own-name", limited("sam", "a")))


@pytest.mark.usefixtures("two_names_per_owner")
def test_retry_skips_task_until_owner_quota_is_freed() -> None:
    world = make_cluster()
    cancelled = world.accept(submission("old", limited("sam", "c"))).first_task_id
    world.cancel(cancelled)
    job_id = submit_job(world, limited("sam", "a", "b"), size=3)

    retry = world.retry(cancelled)
    assert retry.skipped_count == 1

    world.cancel_job(job_id)
    retry = world.retry(cancelled)
    assert retry.requeued_count == 1


def test_conflict_rejection_names_task_and_owner() -> None:
    world = make_cluster()
    task_id = world.submit(owner="sam", resources=resources(db=1))

    reply = world.propose(submission("r", TaskSpec("noop", owner="anna", resources=resources(db=2))))
    assert isinstance(reply, Rejection)
    assert f"t{task_id} of sam" in reply.message


def test_cluster_at_name_limit_accepts_only_existing_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LIMIT_NAMES", 4)
    world = make_cluster()
    world.submit(owner="sam", resources=resources(a=1))
    world.submit(owner="bob", resources=resources(b=1))
    world.submit(owner="eve", resources=resources(c=1))
    adas_task = world.submit(owner="ada", resources=resources(d=1))

    reply = world.propose(submission("new-name", limited("anna", "e")))
    assert isinstance(reply, Rejection)
    # The message cites the owner who uses the most names. Ties are broken alphabetically.
    assert f"t{adas_task} of ada" in reply.message

    world.accept(submission("existing-name", limited("anna", "a")))
