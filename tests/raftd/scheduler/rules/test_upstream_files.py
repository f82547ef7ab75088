"""Tests for passing files to downstream tasks, and for the retention of those files."""

from collections.abc import Iterable
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.base.reasons import Reason, ReasonCode, code_of
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.reads.queries import build_assignment
from raftd.scheduler.rules import retention, upstream_files
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import DeleteBlobs, GraphEdge, GraphTask, Purge, RecordBlob
from raftd.scheduler.state.model import AttemptOutcome, Condition, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Rejection, Vacated
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, graph, job_resubmission, resubmission, submission
from tests.support import EFFORT

P, S, F, C = TaskState.PENDING, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED


def digest(number: int) -> str:
    return f"{number:064x}"


def run_with_outputs(world: SchedulerWorld, task_id: int, *names: str, first: int | None = None) -> None:
    """Run a task that outputs files. Their digests count up from ``first``, which defaults to the task id."""
    refs = [BlobRef(digest((task_id if first is None else first) + at), 7) for at in range(len(names))]
    for ref in refs:
        world.do(RecordBlob(ref, ("n1",)))
    world.occupy(task_id)
    reply = world.end(task_id, output_files=tuple(sorted(zip(names, refs, strict=True))))
    assert reply == Vacated(task_id, S)


def submit(
    world: SchedulerWorld,
    *inputs: str,
    indexes: Iterable[int] = (),
    after: tuple[Dependency, ...] = (),
    **spec: object,
) -> Accepted:
    """Submit a task with these input files, or an array if indexes are given."""
    array = ArrayRange.of(found) if (found := tuple(indexes)) else None
    wanted = replace(TaskSpec("noop", inputs=inputs), **spec)
    return world.accept(submission(world.new_request_id(), wanted, array, after))


def files(world: SchedulerWorld, task_id: int) -> dict[str, int]:
    """Return a pending task's input files as blob numbers."""
    world.occupy(task_id)
    found = {name: int(one, 16) for name, one in build_assignment(world.task(task_id)).files.items()}
    world.end(task_id, AttemptOutcome.RETRACTED)
    return found


def reload_state(world: SchedulerWorld) -> None:
    """Round-trip the state through a snapshot."""
    world.machine = StateMachine(decode_snapshot([*encode_snapshot(world.state.freeze())]))


def test_a_task_waits_for_its_file_and_gets_it() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:model.bin").first_task_id
    assert world.queue() == [first]
    reload_state(world)
    run_with_outputs(world, first, "log.txt", "model.bin", first=20)
    assert world.queue() == [second]
    reload_state(world)
    assert files(world, second) == {"model.bin": 21}
    assert files(world, submit(world, f"t{first}").first_task_id) == {"log.txt": 20, "model.bin": 21}


def test_a_task_gets_a_file_that_exists_already() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    run_with_outputs(world, first, "model.bin")
    second = submit(world, f"t{first}:model.bin").first_task_id
    assert world.task(second).after == ()
    assert files(world, second) == {"model.bin": first}


@pytest.mark.parametrize("outcome", ["fails", "is cancelled"])
def test_a_task_is_cancelled_if_the_earlier_task_does_not_succeed(outcome: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:a", after=(Dependency(first, condition=Condition.ANY),)).first_task_id
    if outcome == "fails":
        world.run(first, AttemptOutcome.FAILED)
    else:
        world.cancel(first)
    word = "failed" if outcome == "fails" else "was cancelled"
    assert (world.task(second).state, describe_reason(world.task(second).reason)) == (
        C,
        f"it depends on t{first}, which {word}",
    )


def test_a_missing_file_fails_the_task_and_the_reason_names_the_others() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    array = submit(world, f"t{first}:modle.bin", indexes=range(2))
    run_with_outputs(world, first, "model.bin", "log.txt")
    task = world.task(array.first_task_id)
    assert (task.state, describe_reason(task.reason)) == (
        F,
        f"t{first} returned no file that matches 'modle.bin', only log.txt, model.bin",
    )
    assert array.job_id is not None
    assert world.state.jobs[array.job_id].failed == 2
    without = world.submit()
    waiting = submit(world, f"t{without}:x").first_task_id
    world.run(without)
    assert code_of(world.task(waiting).reason) == ReasonCode.INPUT_NOT_FOUND


def test_a_task_is_refused_if_its_file_will_never_exist() -> None:
    world = SchedulerWorld(["n1"])
    world.register("n2", kinds=("noop", "shell"))
    first = world.submit()
    run_with_outputs(world, first, "a-1", "a-2")
    for wanted in (f"t{first}:b", f"t{first}:a-{{}}"):
        assert world.expect_rejection(submission("r", TaskSpec("noop", inputs=(wanted,)))) == "blob_not_found"
    array = submission("r", TaskSpec("noop", inputs=(f"t{first}:a-{{}}",)), ArrayRange(2, 3))
    states = [world.task(task_id).state for task_id in world.accept(array).task_ids]
    assert states == [P, F], "only the first task of an array is checked before"
    program = world.submit("shell")
    programs = world.accept(submission("j", TaskSpec("shell"), ArrayRange(0, 1))).job_id
    for source in (f"t{program}", f"j{programs}"):
        assert (
            world.expect_rejection(submission("s", TaskSpec("noop", inputs=(source,)))) == "invalid_request"
        )


def test_a_pattern_takes_the_files_of_all_tasks_of_a_job() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    later = submit(world, f"j{job.job_id}:part-*.csv").first_task_id
    run_with_outputs(world, job.task_ids[0], "part-0.csv", "log")
    assert world.queue() == [job.task_ids[1]]
    run_with_outputs(world, job.task_ids[1], "part-1.csv", "log")
    assert files(world, later) == {"part-0.csv": job.task_ids[0], "part-1.csv": job.task_ids[1]}


def test_files_with_the_same_name_are_in_directories() -> None:
    world = SchedulerWorld(["n1"])
    job, other = world.submit_array(2), world.submit_array(1)
    for task_id in (*job.task_ids, *other.task_ids):
        run_with_outputs(world, task_id, "out.csv")
    first, second, third = (*job.task_ids, *other.task_ids)
    assert files(world, submit(world, f"j{job.job_id}:out.csv").first_task_id) == {
        "0/out.csv": first,
        "1/out.csv": second,
    }
    both = submit(world, f"j{job.job_id}:out.csv", f"t{third}:out.csv").first_task_id
    assert files(world, both) == {
        f"t{first}/out.csv": first,
        f"t{second}/out.csv": second,
        f"t{third}/out.csv": third,
    }
    own = submit(world, f"t{first}:out.csv", files=(("out.csv", digest(first)),)).first_task_id
    assert files(world, own) == {"out.csv": first, "0/out.csv": first}


def test_in_an_array_each_task_gets_the_file_with_its_index() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    later = submit(world, f"j{job.job_id}:part-{{}}.csv", indexes=range(2))
    same_name = submit(world, f"j{job.job_id}:{{}}/out.csv", indexes=range(2))
    for index, task_id in enumerate(job.task_ids):
        run_with_outputs(world, task_id, f"part-{index}.csv", "out.csv", first=10 * index)
    for index in range(2):
        assert files(world, later.task_ids[index]) == {f"part-{index}.csv": 10 * index}
        assert files(world, same_name.task_ids[index]) == {f"{index}/out.csv": 10 * index + 1}


@pytest.mark.parametrize(
    ("returned", "wanted"),
    [
        ("results/", "results"),
        ("results/", "results/"),
        ("results/", "results/a.csv"),
        ("results/", "results/*.csv"),
        ("./", "a.csv"),  # a task that has returned very many files
        ("./", "results/a.csv"),
        ("results/a.csv", "*.csv"),
        ("results/a.csv", "results/*"),
        ("a[1].csv", "a[1].csv"),
    ],
)
def test_a_file_in_a_returned_directory_brings_the_whole_directory(returned: str, wanted: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    run_with_outputs(world, first, returned)
    assert files(world, submit(world, f"t{first}:{wanted}").first_task_id) == {returned: first}


def test_directories_with_the_same_name_are_in_directories() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    for task_id in job.task_ids:
        run_with_outputs(world, task_id, "./")
    later = submit(world, f"j{job.job_id}:frame.png").first_task_id
    assert files(world, later) == {"0/": job.task_ids[0], "1/": job.task_ids[1]}
    one = submit(world, f"j{job.job_id}:1/frame.png").first_task_id
    assert files(world, one) == {"1/": job.task_ids[1]}


def test_a_waiting_task_keeps_its_files_when_the_earlier_task_is_deleted() -> None:
    world = SchedulerWorld(["n1"])
    first, other = world.submit(), world.submit()
    second = submit(world, f"t{first}:a", after=(Dependency(other),)).first_task_id
    run_with_outputs(world, first, "a")
    world.do(Purge((first,)))
    reload_state(world)
    world.do(DeleteBlobs((digest(first),), immediate=True))
    assert world.state.blob(digest(first)) is not None
    world.run(other)
    assert files(world, second) == {"a": first}
    world.run(second)
    world.do(DeleteBlobs((digest(first),), immediate=True))
    assert world.state.blob(digest(first)) is None


@pytest.mark.parametrize("how", ["purge", "retention"])
def test_the_files_of_a_job_are_kept_until_it_has_ended(how: str) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=100 if how == "purge" else 0))
    job = world.submit_array(3)
    later = submit(world, f"j{job.job_id}:*").first_task_id
    for task_id in job.task_ids[:2]:
        run_with_outputs(world, task_id, f"of-t{task_id}")
    if how == "purge":
        world.do(Purge(tuple(job.task_ids[:2])))
    assert [task_id in world.state.tasks for task_id in job.task_ids] == [False, False, True]
    reload_state(world)
    world.do(DeleteBlobs(tuple(map(digest, job.task_ids)), immediate=True))
    run_with_outputs(world, job.task_ids[2], "last")
    one, two, three = job.task_ids
    assert files(world, later) == {f"of-t{one}": one, f"of-t{two}": two, "last": three}


def test_the_files_of_a_job_are_not_kept_if_no_task_waits_for_them_any_more() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(3)
    later = submit(world, f"j{job.job_id}:*").first_task_id
    first, second, third = job.task_ids
    run_with_outputs(world, first, "a")
    world.do(Purge((first,)))
    world.cancel(later)
    world.run(second)
    world.run(third)
    world.do(DeleteBlobs((digest(first),), immediate=True))
    assert world.state.blob(digest(first)) is None


def retained_file_count(world: SchedulerWorld, job_id: int | None) -> int:
    """Count the files that a job retains for its evicted tasks."""
    return len(world.state.jobs[job_id or 0].retained_files)


def test_the_files_of_a_job_are_not_kept_for_its_own_tasks() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    array = ArrayRange(0, 4, max_running=1)
    job = world.accept(submission("r", TaskSpec("noop"), array))
    for task_id in job.task_ids[:3]:
        run_with_outputs(world, task_id, "a")
    assert retained_file_count(world, job.job_id) == 0


@pytest.mark.parametrize(("limit", "kept"), [("MAX_TASKS", 0), ("MAX_SOURCE_FILES", 2)])
def test_the_files_of_a_job_are_not_kept_if_no_task_may_get_them(
    limit: str, kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, limit, 1)
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    job = world.submit_array(6)
    world.submit_after(Dependency(job.job_id or 0, job=True))
    for task_id in job.task_ids[:4]:
        run_with_outputs(world, task_id, "a")
    assert retained_file_count(world, job.job_id) == kept


def test_a_task_with_inputs_can_be_retried() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:a", retries=1).first_task_id
    run_with_outputs(world, first, "a")
    world.run(second, AttemptOutcome.FAILED)
    world.later(60_000)
    assert files(world, second) == {"a": first}
    world.run(second, AttemptOutcome.FAILED)
    again = world.accept(resubmission("again", second)).first_task_id
    assert files(world, again) == {"a": first}
    world.do(Purge((first,)))
    world.cancel(second)
    assert world.retry(second).first_skipped_id == second


def test_a_retried_task_waits_for_an_earlier_task_that_still_runs() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    array = submit(world, f"t{first}:a", indexes=range(2))
    assert array.job_id is not None
    world.cancel_job(array.job_id)
    again = world.accept(job_resubmission("again", array.job_id))
    assert world.queue() == [first]
    run_with_outputs(world, first, "a")
    assert world.queue() == [*again.task_ids]
    assert files(world, again.task_ids[1]) == {"a": first}


def test_the_tasks_of_a_graph_get_files_of_each_other() -> None:
    world = SchedulerWorld(["n1"])
    before = world.submit()
    run_with_outputs(world, before, "config")
    first, second = (
        GraphTask(TaskSpec("noop")),
        GraphTask(TaskSpec("noop", inputs=("#0:a", f"t{before}:config"))),
    )
    made = world.accept(graph("g", first, second))
    assert world.queue() == [made.task_ids[0]]
    assert world.task(made.task_ids[1]).spec.inputs == (f"t{made.task_ids[0]}:a", f"t{before}:config")
    run_with_outputs(world, made.task_ids[0], "a", first=30)
    assert files(world, made.task_ids[1]) == {"a": 30, "config": before}


def test_a_graph_is_refused_if_one_of_its_files_will_never_exist() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("shell",))
    later = GraphTask(TaskSpec("shell", inputs=("#0:a",)))
    reply = world.do(graph("g", GraphTask(TaskSpec("shell")), later))
    assert isinstance(reply, Rejection)
    assert reply.message == "task 1 of the graph: invalid input: task 0 has no outputs"
    world.accept(graph("g", GraphTask(TaskSpec("shell", outputs=("a",))), later))


def test_a_graph_whose_files_form_a_cycle_is_refused() -> None:
    world = SchedulerWorld(["n1"])
    first = GraphTask(TaskSpec("noop", inputs=("#1:b",)))
    second = GraphTask(TaskSpec("noop"), (GraphEdge(0),))
    assert world.expect_rejection(graph("g", first, second)) == "invalid_request"
    assert (
        world.expect_rejection(graph("g", GraphTask(TaskSpec("noop", inputs=("#7:b",))))) == "invalid_request"
    )


@pytest.mark.parametrize("text", ["model.bin", "t1:", "x1:a", "t1.bin", "#0:a", "t-1:a", "t1" * 20])
def test_an_input_that_names_no_task_is_refused(text: str) -> None:
    world = SchedulerWorld(["n1"])
    world.submit()
    assert world.expect_rejection(submission("r", TaskSpec("noop", inputs=(text,)))) == "invalid_request"


def test_inputs_from_unknown_tasks_and_incomplete_jobs_are_refused() -> None:
    world = SchedulerWorld(["n1"])
    assert world.expect_rejection(submission("r", TaskSpec("noop", inputs=("t7:a",)))) == "task_not_found"
    job = world.submit_array(2)
    run_with_outputs(world, job.task_ids[0], "a")
    world.do(Purge((job.task_ids[0],)))
    reader = submission("r", TaskSpec("noop", inputs=(f"j{job.job_id}:*",)))
    assert world.expect_rejection(reader) == "task_not_found"


def test_too_many_files_fail_the_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_RECEIVED", 1)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    task_id = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, "a", "b")
    task = world.task(task_id)
    assert (task.state, task.reason) == (F, Reason.of(ReasonCode.TOO_MANY_INPUTS, count=2, limit=1))


def test_the_number_of_files_that_later_tasks_get_together_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(upstream_files, "MAX_FAN_OUT", 3)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    later = [submit(world, f"t{first}:{pattern}").first_task_id for pattern in ("*", "?", "[ab]")]
    run_with_outputs(world, first, "a", "b")
    assert [world.task(task_id).state for task_id in later] == [P, P, F]
    assert world.task(later[2]).reason == Reason.of(ReasonCode.FAN_OUT_LIMIT, source="t1", limit=3)
    # A graph with the same tasks is refused at once, because the files exist now.
    again = [GraphTask(TaskSpec("noop", (str(number),), inputs=(f"t{first}:*",))) for number in range(3)]
    assert world.expect_rejection(graph("g", *again)) == "blob_not_found"
    world.accept(graph("g2", *again[:2]))


@pytest.mark.parametrize(("limit", "states"), [("MAX_FAN_OUT", [P, P, P]), ("MAX_REFERENCES", [P, F, F])])
def test_equal_tasks_get_the_same_files_after_a_snapshot(
    monkeypatch: pytest.MonkeyPatch, limit: str, states: list[TaskState]
) -> None:
    monkeypatch.setattr(upstream_files, limit, 3)
    for has_restarted in (False, True):
        world = SchedulerWorld(["n1"])
        first = world.submit()
        later = world.accept(graph("g", *[GraphTask(TaskSpec("noop", inputs=(f"t{first}:*",)))] * 3))
        if has_restarted:
            world.machine = StateMachine(decode_snapshot(encode_snapshot(world.state.freeze())))
        run_with_outputs(world, first, "a", "b")
        assert [world.task(task_id).state for task_id in later.task_ids] == states


def test_the_names_of_the_files_of_a_task_must_fit_into_a_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_RECEIVED_BYTES", 1_000)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    later = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, "\U0001f600" * 250)
    assert world.task(later).state is F
    assert "too long" in describe_reason(world.task(later).reason)


def test_files_of_earlier_tasks_count_as_inputs_in_memory() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=500))
    first = world.submit()
    later = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, *"abcdefgh")
    refused = world.do(submission("r", TaskSpec("noop", ("x",))))
    assert isinstance(refused, Rejection)
    assert "max_queue_memory_bytes" in refused.message
    world.cancel(later)
    submit(world)


class PipelineFuzzer:
    """Random pipelines of tasks that produce and consume files.

    Each file contains its producer's task id, which identifies the inputs that a downstream task must receive.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.world = SchedulerWorld(
            ["n1"], slots=4, settings=Settings(max_finished_tasks=6, blob_retention_ms=5)
        )
        self.wanted: dict[int, set[int]] = {}
        """For each task that takes files, the ids of the tasks that return them."""
        self.checked_count = 0

    def step(self) -> None:
        steps = (self.submit, self.submit, self.submit, self.run, self.run, self.run, self.purge, self.reload)
        self.random.choice(steps)()
        self.world.later(self.random.choice((0, 10)))
        self.world.do(DeleteBlobs(tuple(one.ref.digest for one in self.world.state.blobs.values())))

    def submit(self) -> None:
        random, state = self.random, self.world.state
        tasks, jobs = [*state.tasks.values()], [*state.jobs.values()]
        inputs, wanted = [], set()
        for task in random.sample(tasks, min(len(tasks), random.choice((0, 1, 2)))):
            inputs.append(f"t{task.id}:out")
            wanted.add(task.id)
        if jobs and random.random() < 0.5:
            job = random.choice(jobs)
            inputs.append(f"j{job.id}:out")
            wanted.update(job.task_ids)
        array = random.choice((None, ArrayRange(0, 2), ArrayRange(0, 1, max_running=1)))
        reply = self.world.do(
            submission(self.world.new_request_id(), TaskSpec("noop", inputs=tuple(inputs)), array)
        )
        if isinstance(reply, Accepted):
            self.wanted.update(dict.fromkeys(reply.task_ids, wanted))

    def run(self) -> None:
        self.world.place()
        running = [task for task in self.world.state.tasks.values() if task.state is TaskState.RUNNING]
        if not running:
            return
        task = self.random.choice(running)
        assert {int(one, 16) for one in build_assignment(task).files.values()} == self.wanted[task.id]
        self.checked_count += len(self.wanted[task.id])
        assert all(self.world.state.blob(digest(number)) is not None for number in self.wanted[task.id])
        if self.random.random() < 0.1:
            self.world.end(task.id, AttemptOutcome.FAILED)
        else:
            ref = BlobRef(digest(task.id), 1)
            self.world.do(RecordBlob(ref, ("n1",)))
            self.world.end(task.id, output_files=(("out", ref),))

    def purge(self) -> None:
        tasks = [task.id for task in self.world.state.tasks.values() if task.state.terminal]
        self.world.do(Purge(tuple(self.random.sample(tasks, min(len(tasks), 2)))))

    def reload(self) -> None:
        reload_state(self.world)


@pytest.mark.ci
@given(st.integers(0, 1 << 64))
@settings(max_examples=20 * EFFORT)
def test_every_later_task_gets_all_of_its_files(seed: int) -> None:
    pipelines = PipelineFuzzer(seed)
    for _ in range(60):
        pipelines.step()


def test_the_random_pipelines_pass_files_on() -> None:
    pipelines = PipelineFuzzer(1)
    for _ in range(200):
        pipelines.step()
    assert pipelines.checked_count > 20


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [("/a" * 2000, "too long"), ("[" * 2000, "too long"), ("[\0-\uffff]" * 100, "too wide")],
    ids=["directories", "brackets", "ranges"],
)
def test_a_slow_pattern_fails_its_tasks_and_does_not_stall_the_nodes(pattern: str, reason: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:{pattern}", indexes=[0]).first_task_id
    run_with_outputs(world, first, "a")
    assert reason in describe_reason(world.task(second).reason)


def test_the_patterns_of_all_waiting_tasks_have_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_SEARCHED_CHARS", 10)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    tasks = [submit(world, f"t{first}:{pattern}").first_task_id for pattern in ("mod*", "mode*", "m*")]
    run_with_outputs(world, first, "model")
    assert [world.task(one).state for one in tasks] == [P, P, F]
