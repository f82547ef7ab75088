"""A retry that replaces the project also reaches pending tasks. See ``test_retries.py`` for the notation."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftd.errors import IncompatibleVersion
from raftd.scheduler.state.commands import RecordBlob, Retry, SetCheckpoint
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec
from raftd.scheduler.state.released_formats import check_compatible
from raftd.scheduler.validation.commands import validate_command
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import PROJECT
from raftd.spec.limits import MAX_PROJECT_CHANGES
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.rules.pipeline import SAMPLES, Pipeline
from tests.raftd.scheduler.world import job_retry, submission

OLD, NEW, SAVED = "a" * 64, "b" * 64, "c" * 64


def make_world(
    array_window: int = 100, array: ArrayRange = SAMPLES, kind: str = "noop", **fields: Any
) -> Pipeline:
    world = Pipeline(Settings(array_window=array_window))
    world.register("n2", kinds=(kind,))
    for digest in (OLD, NEW, SAVED):
        world.propose(RecordBlob(BlobRef(digest, 1), ("n1",)))
    world.accept(submission("sweep", TaskSpec(kind, files=((PROJECT, OLD),), **fields), array))
    return world


def fix(**options: Any) -> Retry:
    retry = job_retry("fix", 1, files=((PROJECT, NEW),), **options)
    return replace(retry, replaces_project=True, project_changes=("train.py",))


def run_projects(world: Pipeline) -> list[str]:
    """Let the queued tasks succeed in id order, and return the project that each had."""
    projects = []
    while queue := world.queue():
        projects.append(dict(world.task(min(queue)).spec.files)[PROJECT])
        world.succeed(min(queue))
    return projects


@pytest.mark.parametrize("array_window", [2, 3, 100])
def test_failed_pending_and_unmaterialized_tasks_get_the_project(array_window: int) -> None:
    world = make_world(array_window, ArrayRange(1, 8))
    world.succeed(1)
    world.fail(2)
    world.occupy(3, slot=1)

    result = world.complete_retry(fix())

    assert (result.requeued_count, result.updated_count) == (1, 5)
    assert (result.unchanged_succeeded_count, result.unchanged_unfinished_count) == (1, 1)
    assert world.task(3).spec.files == ((PROJECT, OLD),)
    assert run_projects(world) == [NEW] * 6


def test_job_needs_no_failure() -> None:
    world = make_world()
    assert world.complete_retry(fix()).updated_count == 3
    assert blob_key(OLD) not in world.state.indexes.blob_refcounts
    assert "nothing to replace" in world.rejection_message(replace(fix(), request_id="again"))
    assert run_projects(world) == [NEW] * 3


def test_python_calls_are_rejected() -> None:
    assert "Python call" in make_world(kind="python").rejection_message(fix())


@pytest.mark.parametrize("retries", [0, 1], ids=["failed", "pending"])
@pytest.mark.parametrize("fresh", [False, True])
def test_checkpoint_requires_a_choice_and_protects_changed_files(retries: int, fresh: bool) -> None:
    world = make_world(retries=retries)
    world.occupy(1)
    world.propose(SetCheckpoint(1, world.task(1).attempts[-1].token, 1, SAVED, False))
    world.vacate(1, AttemptOutcome.FAILED)
    assert "checkpoint" in world.rejection_message(fix())

    world.complete_retry(fix(fresh=fresh, resume=not fresh))

    checkpoint = world.task(1).checkpoint
    assert (checkpoint and checkpoint.replaced_inputs) == (None if fresh else (PROJECT, "train.py"))


def test_command_is_bounded_and_needs_format_12() -> None:
    assert validate_command(fix()) is None
    assert validate_command(replace(fix(), replaces_project=False)) is not None
    assert validate_command(replace(fix(), project_changes=("a",) * (MAX_PROJECT_CHANGES + 1))) is not None
    with pytest.raises(IncompatibleVersion):
        check_compatible((replace(fix(), project_changes=()),), 11)
