"""Tests for listing unfinished jobs and estimating their remaining time.

``submit_array`` submits ``render-tile {}``. A job's title comes from the spec of one of its tasks. An array is large
if it exceeds ``array_window``; its task records are then created lazily.
"""

from __future__ import annotations

import pytest

from raftd.scheduler.reads import job_progress
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_text import array_title
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld


def remaining_times(world: SchedulerWorld, after_ms: int = 0) -> list[int | None]:
    """Return the estimate for each unfinished job."""
    return [
        row.remaining_ms
        for row in job_progress.list_progress(world.state, world.state.cluster_time_ms + after_ms, limit=10)
    ]


def test_remaining_time_follows_completion_rate() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(count=10)
    # No task has run.
    assert remaining_times(world) == [None]

    for task_id in job.task_ids[:5]:
        world.occupy(task_id)
        world.advance(2_000)
        world.vacate(task_id)
    assert remaining_times(world) == [5 * 2_000]

    world.occupy(job.task_ids[5])
    # A running task counts as half done: 5.5 tasks took 10 s, and 4.5 remain.
    assert remaining_times(world) == [round(10_000 * 4.5 / 5.5)]


@pytest.mark.parametrize("array_window", [3, 10], ids=["large", "small"])
def test_title_survives_eviction_of_first_tasks(array_window: int) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(array_window=array_window, max_finished_tasks=1))
    job = world.submit_array(count=6)
    for task_id in job.task_ids[:4]:
        world.run(task_id)
    assert job.first_task_id not in world.state.tasks
    [row] = job_progress.list_progress(world.state, now_ms=0, limit=10)
    assert job_progress.job_title(row.job, row.spec) == "render-tile {}"


def test_title_falls_back_to_kind_after_all_tasks_are_evicted() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=1))
    first, second = world.submit_array(count=1), world.submit_array(count=1)
    world.run(first.first_task_id)
    finished = world.state.jobs[first.job_id or 0]
    assert (
        job_progress.job_title(finished, job_progress.sample_spec(world.state, finished)) == "render-tile {}"
    )

    world.run(second.first_task_id)
    assert first.first_task_id not in world.state.tasks
    assert job_progress.job_title(finished, job_progress.sample_spec(world.state, finished)) == "render-tile"


def test_title_of_a_render_has_no_placeholder() -> None:
    assert array_title(TaskSpec("render-tile", args=("{}", "--tiles", "8x8"))) == "render-tile --tiles 8x8"


def test_only_unfinished_jobs_are_listed() -> None:
    world = SchedulerWorld(["n1"])
    first, second = world.submit_array(count=1), world.submit_array(count=2)
    world.run(first.task_ids[0])
    [row] = job_progress.list_progress(world.state, now_ms=0, limit=10)
    assert row.job.id == second.job_id
    assert job_progress.job_title(row.job, row.spec) == "render-tile {}"

    # A snapshot restore rebuilds the index behind the list.
    restored = State.thaw(world.state.freeze())
    assert restored.indexes.unfinished_jobs == world.state.indexes.unfinished_jobs


@pytest.mark.parametrize("pending_count", [0, 2])
def test_overdue_job_has_no_estimate(pending_count: int) -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(count=6 + pending_count)
    for task_id in job.task_ids[:5]:
        world.occupy(task_id)
        world.advance(2_000)
        world.vacate(task_id)
    world.occupy(job.task_ids[5])
    assert remaining_times(world, after_ms=1_000) != [None]
    assert remaining_times(world, after_ms=11_000) == [None]
