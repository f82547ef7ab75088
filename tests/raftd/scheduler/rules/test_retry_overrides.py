"""A retry can replace uploads, the memory request and the run timeout. See ``test_retries.py`` for the notation."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftd.errors import IncompatibleVersion
from raftd.scheduler.rules.retry_overrides import _group_tasks
from raftd.scheduler.state.commands import DeleteBlobs, GraphEdge, GraphTask, RecordBlob
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import Condition, Dependency, TaskSpec
from raftd.scheduler.state.released_formats import check_compatible
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection
from raftd.scheduler.validation.commands import validate_command
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import PROJECT, RUNTIME_ENV, STDIN, files_for
from raftd.spec.records import BlobRef
from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler.rules.pipeline import SAMPLES, Pipeline, whole_job
from tests.raftd.scheduler.world import graph, job_retry, submission, task_retry

OLD, NEW, OTHER = "a" * 64, "b" * 64, "c" * 64
BUGGY, FIXED = (("run.sh", OLD),), (("run.sh", NEW),)


def make_world(array_window: int = 100) -> Pipeline:
    world = Pipeline(Settings(array_window=array_window))
    for digest in (OLD, NEW, OTHER):
        world.propose(RecordBlob(BlobRef(digest, 1), ("n1",)))
    return world


def run_versions(world: Pipeline) -> list[str | None]:
    """Let all tasks succeed in id order, and return the version of run.sh that each had."""
    versions = []
    while queue := world.queue():
        task = world.task(min(queue))
        versions.append(files_for(task.spec.files, task.array_index).get("run.sh"))
        world.succeed(task.id)
    return versions


@pytest.mark.parametrize("array_window", [1, 2, 100])
def test_files_are_replaced_only_in_target(array_window: int) -> None:
    world = make_world(array_window)
    world.add(array=ArrayRange(0, 5), files=BUGGY)
    world.add(whole_job(1), array=SAMPLES, files=BUGGY)
    world.add(whole_job(1))
    world.succeed(1)
    world.cancel_job(1)
    command = job_retry("fix", 1, files=FIXED)
    result = world.complete_retry(command)
    assert (result.unchanged_succeeded_count, result.unchanged_dependent_count) == (1, 3)
    assert run_versions(world) == [NEW] * 5 + [OLD] * 3 + [None]
    assert world.complete_retry(command) == result  # a resend
    assert "another request" in world.rejection_message(job_retry("fix", 1, files=BUGGY))
    assert blob_key(NEW) not in world.state.indexes.blob_refcounts


@pytest.mark.parametrize("array_window", [1, 100])
def test_unfinished_tasks_keep_old_version(array_window: int) -> None:
    world = make_world(array_window)
    world.add(array=SAMPLES, files=BUGGY)
    world.fail(1)
    assert world.complete_retry(job_retry("fix", 1, files=FIXED)).unchanged_unfinished_count == 2
    assert run_versions(world) == [NEW, OLD, OLD]


def test_graph_tasks_without_file_are_neither_changed_nor_counted() -> None:
    world = make_world()
    plain, script = GraphTask(TaskSpec("noop")), GraphTask(TaskSpec("noop", files=BUGGY))
    world.accept(graph("graph", plain, script, plain, script))
    world.succeed(1, 2)
    world.fail(3, 4)
    assert world.complete_retry(job_retry("fix", 1, files=FIXED)).unchanged_succeeded_count == 1
    assert run_versions(world) == [None, NEW]


def test_different_per_task_files_are_replaced_one_at_a_time() -> None:
    world = make_world()
    world.add(array=ArrayRange(0, 1), files=(("0//run.sh", OLD), ("1//run.sh", OTHER)))
    world.fail(1, 2)
    assert "different files" in world.rejection_message(job_retry("all", 1, files=FIXED))
    world.complete_retry(task_retry("one", 1, files=FIXED))
    assert world.retry(2).reused_upload_count == 1
    assert run_versions(world) == [NEW, OTHER]


def test_waiting_retry_pins_its_files() -> None:
    world = make_world(array_window=1)
    world.add(array=SAMPLES)
    world.add(array=SAMPLES, files=BUGGY)
    world.fail(1, 2, 3, 4)
    world.apply(job_retry("first", 1), job_retry("fix", 2, files=FIXED))
    world.propose(DeleteBlobs((NEW,), immediate=True))
    assert world.task(4).spec.files == BUGGY
    assert world.state.blob(NEW) is not None
    assert State.thaw(world.state.freeze()).indexes.blob_refcounts[blob_key(NEW)] == 1


@pytest.mark.parametrize("array_window", [1, 100])
def test_dependents_take_files_of_their_own_retry(array_window: int) -> None:
    world = make_world(array_window)
    world.add()
    world.add(Dependency(1), array=SAMPLES, files=BUGGY)
    last = task_retry("task", world.add(whole_job(1), files=BUGGY), files=(("run.sh", OTHER),))
    world.fail(1)
    world.apply(task_retry("first", 1), job_retry("job", 1, files=FIXED), last)
    world.complete_retry(last)
    assert run_versions(world) == [None, NEW, NEW, NEW, OTHER]


@pytest.mark.parametrize(("version", "resources"), [(8, None), (9, Resources(64))])
def test_dependents_take_memory_of_their_own_retry(version: int, resources: Resources | None) -> None:
    world = make_world()
    world.state.format = version
    world.add_stages(2)
    world.fail(1)
    world.apply(job_retry("first", 1, memory_mib=32), job_retry("second", 2, memory_mib=64))
    assert world.task(4).spec.resources == resources


def test_format_8_neither_counts_uploads_nor_rejects_late_overrides() -> None:
    world = make_world()
    world.state.format = 8
    world.add(array=SAMPLES, files=BUGGY)
    world.fail(1)
    assert world.complete_retry(job_retry("first", 1)).reused_upload_count == 0
    assert world.complete_retry(job_retry("late", 1, memory_mib=64)).requeued_count == 0


def test_overrides_that_arrive_after_requeue_are_rejected() -> None:
    world = make_world()
    world.add_stages(2)
    world.fail(1)
    world.retry_job(1)
    assert "cannot change" in world.rejection_message(job_retry("late", 2, memory_mib=64))


@pytest.mark.parametrize(
    ("name", "digest", "message"),
    [
        ("typo.sh", NEW, "no upload named"),
        ("run.sh/", NEW, "no upload named"),
        ("run.sh", OLD, "nothing to replace"),
        ("run.sh", "d" * 64, "not found"),
        ("run.sh", "malformed", "not found"),
    ],
)
def test_retry_that_cannot_replace_file_requeues_nothing(name: str, digest: str, message: str) -> None:
    world = make_world()
    world.fail(world.add(files=BUGGY))
    assert message in world.rejection_message(task_retry("fix", 1, files=((name, digest),)))
    assert not world.queue()


@pytest.mark.parametrize("name", [STDIN, PROJECT, RUNTIME_ENV, "7//a.csv"])
def test_reserved_names_are_invalid(name: str) -> None:
    assert validate_command(task_retry("fix", 1, files=((name, NEW),))) is not None


@pytest.mark.parametrize("condition", [Condition.OK, Condition.ANY])
def test_input_source_cannot_be_allowed_to_fail(condition: Condition) -> None:
    spec, after = TaskSpec("noop", inputs=("j1:out",)), (whole_job(1, condition),)
    internal = GraphTask(replace(spec, inputs=("#0:out",)), (GraphEdge(0, condition),))
    for command in (
        submission("task", spec, None, after),
        graph("external", GraphTask(spec, external_after=after)),
        graph("internal", GraphTask(TaskSpec("noop")), internal),
    ):
        assert (validate_command(command) is None) == (condition is Condition.OK)


@pytest.mark.parametrize(("files", "reused_count"), [((), 3), (FIXED, 0)])
def test_reused_uploads_are_counted_whichever_retry_requeues_them(
    files: tuple[tuple[str, str], ...], reused_count: int
) -> None:
    world = make_world()
    world.add()
    world.add(Dependency(1), array=SAMPLES, files=BUGGY)
    world.fail(1)
    commands = task_retry("first", 1), job_retry("second", 1, files=files)
    world.apply(*commands)
    assert sum(world.complete_retry(command).reused_upload_count for command in commands) == reused_count


def fail_graph(world: Pipeline, *files: tuple[tuple[str, str], ...]) -> None:
    """Submit j1 with one task per file list, and let all of them fail."""
    tasks = [GraphTask(TaskSpec("noop", files=task_files)) for task_files in files]
    world.fail(*world.accept(graph("graph", *tasks)).task_ids)


def test_graph_tasks_keep_different_files_of_one_name() -> None:
    world = make_world()
    fail_graph(world, BUGGY, (("run.sh", OTHER),))
    assert "different files" in world.rejection_message(job_retry("fix", 1, files=FIXED))


def test_array_takes_second_fix_after_partial_first() -> None:
    world = make_world()
    world.add(array=SAMPLES, files=BUGGY)
    world.fail(1, 2, 3)
    world.complete_retry(task_retry("first", 2, files=(("run.sh", OTHER),)))
    world.fail(2)
    world.complete_retry(job_retry("second", 1, files=FIXED))
    assert run_versions(world) == [NEW] * 3


@pytest.mark.parametrize(("outer", "inner"), [("./", "run.sh"), ("src/", "src/a/b"), ("src/", "src/a/")])
def test_overlapping_uploads_are_replaced_only_together(outer: str, inner: str) -> None:
    world = make_world()
    files = (outer, OLD), (inner, OLD), (STDIN, OLD)
    world.fail(world.add(files=files), world.add(files=files))
    assert repr(inner) in world.rejection_message(task_retry("outer", 1, files=((outer, NEW),)))
    assert world.complete_retry(task_retry("both", 1, files=((outer, NEW), (inner, NEW)))).requeued_count
    assert repr(outer) in world.rejection_message(task_retry("inner", 2, files=((inner, NEW),)))


def test_file_is_replaced_only_with_other_tasks_enclosing_directory() -> None:
    world = make_world()
    fail_graph(world, BUGGY, (("./", OLD),))
    assert "'./'" in world.rejection_message(job_retry("file", 1, files=FIXED))
    assert world.complete_retry(job_retry("both", 1, files=(("./", NEW), *FIXED))).requeued_count == 2


def test_unmaterialized_task_keeps_its_own_file() -> None:
    world = make_world(array_window=1)
    world.add(array=ArrayRange(0, 2), files=(("0//run.sh", OLD), ("2//run.sh", OTHER)))
    world.cancel_job(1)
    assert "different files" in world.rejection_message(job_retry("fix", 1, files=FIXED))


def test_check_examines_each_file_list_once() -> None:
    world = make_world()
    world.add(array=ArrayRange(0, 19), files=(("0//data", OLD), *BUGGY))
    world.cancel_job(1)
    for task_id in range(2, 21, 2):
        world.complete_retry(task_retry(f"fix {task_id}", task_id, files=FIXED))
    assert sorted(group.count for group in _group_tasks(world.state, world.state.jobs[1])) == [1, 9, 10]


@pytest.mark.parametrize(("array_window", "run_timeout_ms"), [(1, 0), (1, 9_000), (100, 9_000)])
def test_run_timeout_changes_only_in_target(array_window: int, run_timeout_ms: int) -> None:
    world = make_world(array_window)
    world.add(array=SAMPLES, run_timeout_ms=1_000)
    world.add(whole_job(1), run_timeout_ms=2_000)
    world.succeed(1)
    world.cancel_job(1)
    assert "run timeout" in world.rejection_message(job_retry("huge", 1, run_timeout_ms=1 << 63))

    command = job_retry("fix", 1, run_timeout_ms=run_timeout_ms)
    assert world.complete_retry(command).unchanged_succeeded_count == 1
    world.succeed(2, 3)
    timeouts_ms = [world.task(task_id).spec.run_timeout_ms for task_id in (1, 2, 3, 4)]
    assert timeouts_ms == [1_000, run_timeout_ms, run_timeout_ms, 2_000]
    assert "another request" in world.rejection_message(job_retry("fix", 1))
    with pytest.raises(IncompatibleVersion):
        check_compatible((command,), 9)


def test_new_file_name_suggests_new_submission() -> None:
    world = make_world()
    world.fail(world.add(files=BUGGY))
    reply = world.propose(task_retry("fix", 1, files=(("other.sh", NEW),)))
    assert isinstance(reply, Rejection)
    assert "submit" in reply.hint
