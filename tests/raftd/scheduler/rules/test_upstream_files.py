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
from tests.raftd.scheduler.world import SchedulerWorld, graph, job_retry, submission, task_retry
from tests.support import EFFORT


def digest(number: int) -> str:
    return f"{number:064x}"


def run_with_outputs(
    world: SchedulerWorld, task_id: int, *names: str, first_digest: int | None = None
) -> None:
    """Run a task that outputs files. Their digests count up from ``first_digest``, by default the task id."""
    if first_digest is None:
        first_digest = task_id
    refs = [BlobRef(digest(first_digest + offset), size_bytes=7) for offset in range(len(names))]
    for ref in refs:
        world.propose(RecordBlob(ref, locations=("n1",)))
    world.occupy(task_id)
    reply = world.vacate(task_id, output_files=tuple(sorted(zip(names, refs, strict=True))))
    assert reply == Vacated(task_id, TaskState.SUCCEEDED)


def submit(
    world: SchedulerWorld,
    *inputs: str,
    indexes: Iterable[int] = (),
    after: tuple[Dependency, ...] = (),
    **spec: object,
) -> Accepted:
    """Submit a task with these input files, or an array if indexes are given."""
    indexes = tuple(indexes)
    array = ArrayRange.of(indexes) if indexes else None
    task_spec = replace(TaskSpec("noop", inputs=inputs), **spec)
    return world.accept(submission(world.new_request_id(), task_spec, array, after))


def received_files(world: SchedulerWorld, task_id: int) -> dict[str, int]:
    """Return a pending task's input files as blob numbers."""
    world.occupy(task_id)
    numbers = {
        name: int(file_digest, 16)
        for name, file_digest in build_assignment(world.task(task_id)).files.items()
    }
    world.vacate(task_id, AttemptOutcome.RETRACTED)
    return numbers


def reload_state(world: SchedulerWorld) -> None:
    """Round-trip the state through a snapshot."""
    world.machine = StateMachine(decode_snapshot([*encode_snapshot(world.state.freeze())]))


def test_task_waits_for_and_receives_upstream_file() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:model.bin").first_task_id
    assert world.queue() == [first]

    reload_state(world)
    run_with_outputs(world, first, "log.txt", "model.bin", first_digest=20)
    assert world.queue() == [second]
    reload_state(world)
    assert received_files(world, second) == {"model.bin": 21}
    assert received_files(world, submit(world, f"t{first}").first_task_id) == {"log.txt": 20, "model.bin": 21}


def test_task_receives_file_of_finished_upstream() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    run_with_outputs(world, first, "model.bin")
    second = submit(world, f"t{first}:model.bin").first_task_id
    assert world.task(second).after == ()
    assert received_files(world, second) == {"model.bin": first}


@pytest.mark.parametrize("outcome", ["fails", "is cancelled"])
def test_task_is_cancelled_if_upstream_does_not_succeed(outcome: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:a", after=(Dependency(first, condition=Condition.ANY),)).first_task_id
    if outcome == "fails":
        world.run(first, AttemptOutcome.FAILED)
    else:
        world.cancel(first)

    verb = "failed" if outcome == "fails" else "was cancelled"
    assert world.task(second).state is TaskState.CANCELLED
    assert f"t{first}, which {verb}" in describe_reason(world.task(second).reason)


def test_missing_file_fails_task_and_lists_available_files() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    array = submit(world, f"t{first}:modle.bin", indexes=range(2))
    run_with_outputs(world, first, "model.bin", "log.txt")

    task = world.task(array.first_task_id)
    assert task.state is TaskState.FAILED
    assert "'modle.bin'" in describe_reason(task.reason)
    assert "log.txt, model.bin" in describe_reason(task.reason)
    assert array.job_id is not None
    assert world.state.jobs[array.job_id].failed == 2


def test_task_fails_if_upstream_returns_no_files() -> None:
    world = SchedulerWorld(["n1"])
    no_outputs = world.submit()
    waiting = submit(world, f"t{no_outputs}:x").first_task_id
    world.run(no_outputs)
    assert code_of(world.task(waiting).reason) == ReasonCode.INPUT_NOT_FOUND


def test_input_that_can_never_exist_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    run_with_outputs(world, first, "a-1", "a-2")
    for pattern in (f"t{first}:b", f"t{first}:a-{{}}"):
        consumer = submission("r", TaskSpec("noop", inputs=(pattern,)))
        assert world.expect_rejection(consumer) == "blob_not_found"


def test_only_first_array_task_is_validated_at_submission() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    run_with_outputs(world, first, "a-1", "a-2")

    array = world.accept(submission("r", TaskSpec("noop", inputs=(f"t{first}:a-{{}}",)), ArrayRange(2, 3)))

    assert [world.task(task_id).state for task_id in array.task_ids] == [TaskState.PENDING, TaskState.FAILED]


def test_input_from_shell_task_without_declared_outputs_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    world.register("n2", kinds=("noop", "shell"))
    shell_task = world.submit("shell")
    shell_job = world.accept(submission("j", TaskSpec("shell"), ArrayRange(0, 1))).job_id
    for source in (f"t{shell_task}", f"j{shell_job}"):
        consumer = submission("s", TaskSpec("noop", inputs=(source,)))
        assert world.expect_rejection(consumer) == "invalid_request"


def test_pattern_matches_files_across_job() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    consumer = submit(world, f"j{job.job_id}:part-*.csv").first_task_id
    run_with_outputs(world, job.task_ids[0], "part-0.csv", "log")
    assert world.queue() == [job.task_ids[1]]
    run_with_outputs(world, job.task_ids[1], "part-1.csv", "log")
    assert received_files(world, consumer) == {"part-0.csv": job.task_ids[0], "part-1.csv": job.task_ids[1]}


def test_colliding_file_names_get_directory_prefixes() -> None:
    world = SchedulerWorld(["n1"])
    job, other = world.submit_array(2), world.submit_array(1)
    for task_id in (*job.task_ids, *other.task_ids):
        run_with_outputs(world, task_id, "out.csv")
    first, second, third = (*job.task_ids, *other.task_ids)

    # Files from one job are prefixed with the array index.
    assert received_files(world, submit(world, f"j{job.job_id}:out.csv").first_task_id) == {
        "0/out.csv": first,
        "1/out.csv": second,
    }

    # Files from several sources are prefixed with the task id.
    both = submit(world, f"j{job.job_id}:out.csv", f"t{third}:out.csv").first_task_id
    assert received_files(world, both) == {
        f"t{first}/out.csv": first,
        f"t{second}/out.csv": second,
        f"t{third}/out.csv": third,
    }

    # An uploaded file keeps its name.
    with_upload = submit(world, f"t{first}:out.csv", files=(("out.csv", digest(first)),)).first_task_id
    assert received_files(world, with_upload) == {"out.csv": first, "0/out.csv": first}


def test_array_task_receives_file_matching_its_index() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    consumer = submit(world, f"j{job.job_id}:part-{{}}.csv", indexes=range(2))
    same_name = submit(world, f"j{job.job_id}:{{}}/out.csv", indexes=range(2))
    for index, task_id in enumerate(job.task_ids):
        run_with_outputs(world, task_id, f"part-{index}.csv", "out.csv", first_digest=10 * index)
    for index in range(2):
        assert received_files(world, consumer.task_ids[index]) == {f"part-{index}.csv": 10 * index}
        assert received_files(world, same_name.task_ids[index]) == {f"{index}/out.csv": 10 * index + 1}


@pytest.mark.parametrize(
    ("output", "pattern"),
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
def test_pattern_selects_matching_file_or_enclosing_directory(output: str, pattern: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    run_with_outputs(world, first, output)
    assert received_files(world, submit(world, f"t{first}:{pattern}").first_task_id) == {output: first}


def test_colliding_directory_names_get_index_prefixes() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    for task_id in job.task_ids:
        run_with_outputs(world, task_id, "./")
    consumer = submit(world, f"j{job.job_id}:frame.png").first_task_id
    assert received_files(world, consumer) == {"0/": job.task_ids[0], "1/": job.task_ids[1]}
    selective = submit(world, f"j{job.job_id}:1/frame.png").first_task_id
    assert received_files(world, selective) == {"1/": job.task_ids[1]}


def test_received_files_survive_upstream_purge() -> None:
    world = SchedulerWorld(["n1"])
    first, other = world.submit(), world.submit()
    second = submit(world, f"t{first}:a", after=(Dependency(other),)).first_task_id
    run_with_outputs(world, first, "a")

    world.propose(Purge(task_ids=(first,)))
    reload_state(world)
    world.propose(DeleteBlobs((digest(first),), immediate=True))
    assert world.state.blob(digest(first)) is not None

    world.run(other)
    assert received_files(world, second) == {"a": first}
    world.run(second)
    world.propose(DeleteBlobs((digest(first),), immediate=True))
    assert world.state.blob(digest(first)) is None


@pytest.mark.parametrize("eviction", ["purge", "retention"])
def test_unfinished_job_retains_files_of_evicted_tasks(eviction: str) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=100 if eviction == "purge" else 0))
    job = world.submit_array(3)
    consumer = submit(world, f"j{job.job_id}:*").first_task_id
    for task_id in job.task_ids[:2]:
        run_with_outputs(world, task_id, f"of-t{task_id}")
    if eviction == "purge":
        world.propose(Purge(tuple(job.task_ids[:2])))
    assert [task_id in world.state.tasks for task_id in job.task_ids] == [False, False, True]

    reload_state(world)
    world.propose(DeleteBlobs(tuple(map(digest, job.task_ids)), immediate=True))
    run_with_outputs(world, job.task_ids[2], "last")
    first, second, third = job.task_ids
    assert received_files(world, consumer) == {f"of-t{first}": first, f"of-t{second}": second, "last": third}


def test_job_releases_files_without_dependents() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(3)
    consumer = submit(world, f"j{job.job_id}:*").first_task_id
    first, second, third = job.task_ids
    run_with_outputs(world, first, "a")
    world.propose(Purge(task_ids=(first,)))

    world.cancel(consumer)
    world.run(second)
    world.run(third)
    world.propose(DeleteBlobs((digest(first),), immediate=True))
    assert world.state.blob(digest(first)) is None


def retained_file_count(world: SchedulerWorld, job_id: int | None) -> int:
    """Count the files that a job retains for its evicted tasks."""
    return len(world.state.jobs[job_id or 0].retained_files)


def test_job_does_not_retain_files_for_its_own_tasks() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    array = ArrayRange(0, 4, max_running=1)
    job = world.accept(submission("r", TaskSpec("noop"), array))
    for task_id in job.task_ids[:3]:
        run_with_outputs(world, task_id, "a")
    assert retained_file_count(world, job.job_id) == 0


@pytest.mark.parametrize(("limit", "expected"), [("MAX_TASKS", 0), ("MAX_SOURCE_FILES", 2)])
def test_job_stops_retaining_files_beyond_limits(
    limit: str, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, limit, 1)
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    job = world.submit_array(6)
    world.submit_after(Dependency(job.job_id or 0, job=True))
    for task_id in job.task_ids[:4]:
        run_with_outputs(world, task_id, "a")
    assert retained_file_count(world, job.job_id) == expected


def test_task_with_inputs_can_be_retried() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:a", retries=1).first_task_id
    run_with_outputs(world, first, "a")

    # An automatic retry receives the file again.
    world.run(second, AttemptOutcome.FAILED)
    world.advance(60_000)
    assert received_files(world, second) == {"a": first}

    # So does a manual retry.
    world.run(second, AttemptOutcome.FAILED)
    retried = world.accept(task_retry("again", second)).first_task_id
    assert received_files(world, retried) == {"a": first}

    # Without the upstream task, the retry is skipped.
    world.propose(Purge(task_ids=(first,)))
    world.cancel(second)
    assert world.retry(second).first_skipped_id == second


def test_retried_task_waits_for_unfinished_upstream() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    array = submit(world, f"t{first}:a", indexes=range(2))
    assert array.job_id is not None
    world.cancel_job(array.job_id)
    retried = world.accept(job_retry("again", array.job_id))
    assert world.queue() == [first]

    run_with_outputs(world, first, "a")
    assert world.queue() == [*retried.task_ids]
    assert received_files(world, retried.task_ids[1]) == {"a": first}


def test_graph_tasks_pass_files_to_each_other() -> None:
    world = SchedulerWorld(["n1"])
    external = world.submit()
    run_with_outputs(world, external, "config")
    first = GraphTask(TaskSpec("noop"))
    second = GraphTask(TaskSpec("noop", inputs=("#0:a", f"t{external}:config")))
    job = world.accept(graph("g", first, second))
    assert world.queue() == [job.task_ids[0]]
    assert world.task(job.task_ids[1]).spec.inputs == (f"t{job.task_ids[0]}:a", f"t{external}:config")

    run_with_outputs(world, job.task_ids[0], "a", first_digest=30)
    assert received_files(world, job.task_ids[1]) == {"a": 30, "config": external}


def test_graph_with_impossible_input_is_rejected() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("shell",))
    consumer = GraphTask(TaskSpec("shell", inputs=("#0:a",)))
    reply = world.propose(graph("g", GraphTask(TaskSpec("shell")), consumer))
    assert isinstance(reply, Rejection)
    assert "task 1" in reply.message
    assert "task 0 has no outputs" in reply.message
    world.accept(graph("g", GraphTask(TaskSpec("shell", outputs=("a",))), consumer))


def test_graph_with_cyclic_or_dangling_input_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    first = GraphTask(TaskSpec("noop", inputs=("#1:b",)))
    second = GraphTask(TaskSpec("noop"), (GraphEdge(position=0),))
    assert world.expect_rejection(graph("g", first, second)) == "invalid_request"
    assert (
        world.expect_rejection(graph("g", GraphTask(TaskSpec("noop", inputs=("#7:b",))))) == "invalid_request"
    )


@pytest.mark.parametrize("text", ["model.bin", "t1:", "x1:a", "t1.bin", "#0:a", "t-1:a", "t1" * 20])
def test_malformed_input_is_rejected(text: str) -> None:
    world = SchedulerWorld(["n1"])
    world.submit()
    assert world.expect_rejection(submission("r", TaskSpec("noop", inputs=(text,)))) == "invalid_request"


def test_input_from_unknown_task_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    assert world.expect_rejection(submission("r", TaskSpec("noop", inputs=("t7:a",)))) == "task_not_found"


def test_input_from_partly_purged_job_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    job = world.submit_array(2)
    run_with_outputs(world, job.task_ids[0], "a")
    world.propose(Purge(task_ids=(job.task_ids[0],)))
    reader = submission("r", TaskSpec("noop", inputs=(f"j{job.job_id}:*",)))
    assert world.expect_rejection(reader) == "task_not_found"


def test_too_many_files_fail_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_RECEIVED", 1)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    task_id = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, "a", "b")
    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert task.reason == Reason.of(ReasonCode.TOO_MANY_INPUTS, count=2, limit=1)


def test_total_fan_out_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(upstream_files, "MAX_FAN_OUT", 3)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    consumers = [submit(world, f"t{first}:{pattern}").first_task_id for pattern in ("*", "?", "[ab]")]
    run_with_outputs(world, first, "a", "b")
    assert [world.task(task_id).state for task_id in consumers] == [
        TaskState.PENDING,
        TaskState.PENDING,
        TaskState.FAILED,
    ]
    assert world.task(consumers[2]).reason == Reason.of(ReasonCode.FAN_OUT_LIMIT, source="t1", limit=3)

    # A graph with the same tasks is rejected immediately, because the files exist now.
    tasks = [GraphTask(TaskSpec("noop", args=(str(number),), inputs=(f"t{first}:*",))) for number in range(3)]
    assert world.expect_rejection(graph("g", *tasks)) == "blob_not_found"
    world.accept(graph("g2", *tasks[:2]))


@pytest.mark.parametrize(
    ("limit", "states"),
    [
        ("MAX_FAN_OUT", [TaskState.PENDING, TaskState.PENDING, TaskState.PENDING]),
        ("MAX_REFERENCES", [TaskState.PENDING, TaskState.FAILED, TaskState.FAILED]),
    ],
)
def test_file_limits_apply_equally_after_snapshot(
    monkeypatch: pytest.MonkeyPatch, limit: str, states: list[TaskState]
) -> None:
    monkeypatch.setattr(upstream_files, limit, 3)
    for has_restarted in (False, True):
        world = SchedulerWorld(["n1"])
        first = world.submit()
        consumer = world.accept(graph("g", *[GraphTask(TaskSpec("noop", inputs=(f"t{first}:*",)))] * 3))
        if has_restarted:
            world.machine = StateMachine(decode_snapshot(encode_snapshot(world.state.freeze())))
        run_with_outputs(world, first, "a", "b")
        assert [world.task(task_id).state for task_id in consumer.task_ids] == states


def test_oversized_file_names_fail_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_RECEIVED_BYTES", 1_000)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    consumer = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, "\U0001f600" * 250)
    assert world.task(consumer).state is TaskState.FAILED
    assert "too long" in describe_reason(world.task(consumer).reason)


def test_received_files_count_toward_memory_limit() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=500))
    first = world.submit()
    consumer = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, *"abcdefgh")
    rejection = world.propose(submission("r", TaskSpec("noop", args=("x",))))
    assert isinstance(rejection, Rejection)
    assert "max_queue_memory_bytes" in rejection.message

    # Cancelling the consumer frees the memory.
    world.cancel(consumer)
    submit(world)


class PipelineFuzzer:
    """Random pipelines of tasks that produce and consume files.

    Each file contains its producer's task id, which identifies the inputs that a downstream task must receive.
    """

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.world = SchedulerWorld(
            ["n1"], slots=4, settings=Settings(max_finished_tasks=6, blob_retention_ms=5)
        )
        self.producers: dict[int, set[int]] = {}
        """Task id -> ids of the tasks whose files it must receive."""
        self.checked_count = 0

    def step(self) -> None:
        steps = (self.submit, self.submit, self.submit, self.run, self.run, self.run, self.purge, self.reload)
        self.rng.choice(steps)()
        self.world.advance(self.rng.choice((0, 10)))
        self.world.propose(
            DeleteBlobs(tuple(record.ref.digest for record in self.world.state.blobs.values()))
        )

    def submit(self) -> None:
        rng = self.rng
        state = self.world.state
        tasks = [*state.tasks.values()]
        jobs = [*state.jobs.values()]
        inputs = []
        producers = set()
        for task in rng.sample(tasks, min(len(tasks), rng.choice((0, 1, 2)))):
            inputs.append(f"t{task.id}:out")
            producers.add(task.id)
        if jobs and rng.random() < 0.5:
            job = rng.choice(jobs)
            inputs.append(f"j{job.id}:out")
            producers.update(job.task_ids)
        array = rng.choice((None, ArrayRange(0, 2), ArrayRange(0, 1, max_running=1)))
        reply = self.world.propose(
            submission(self.world.new_request_id(), TaskSpec("noop", inputs=tuple(inputs)), array)
        )
        if isinstance(reply, Accepted):
            self.producers.update(dict.fromkeys(reply.task_ids, producers))

    def run(self) -> None:
        self.world.place()
        running = [task for task in self.world.state.tasks.values() if task.state is TaskState.RUNNING]
        if not running:
            return
        task = self.rng.choice(running)

        received = {int(file_digest, 16) for file_digest in build_assignment(task).files.values()}
        assert received == self.producers[task.id]
        self.checked_count += len(self.producers[task.id])
        assert all(self.world.state.blob(digest(number)) is not None for number in self.producers[task.id])

        if self.rng.random() < 0.1:
            self.world.vacate(task.id, AttemptOutcome.FAILED)
        else:
            ref = BlobRef(digest(task.id), size_bytes=1)
            self.world.propose(RecordBlob(ref, locations=("n1",)))
            self.world.vacate(task.id, output_files=(("out", ref),))

    def purge(self) -> None:
        tasks = [task.id for task in self.world.state.tasks.values() if task.state.terminal]
        self.world.propose(Purge(tuple(self.rng.sample(tasks, min(len(tasks), 2)))))

    def reload(self) -> None:
        reload_state(self.world)


@pytest.mark.ci
@given(st.integers(0, 1 << 64))
@settings(max_examples=20 * EFFORT)
def test_random_pipelines_deliver_all_files(seed: int) -> None:
    fuzzer = PipelineFuzzer(seed)
    for _ in range(60):
        fuzzer.step()


def test_fuzzer_exercises_file_passing() -> None:
    fuzzer = PipelineFuzzer(1)
    for _ in range(200):
        fuzzer.step()
    assert fuzzer.checked_count > 20


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [("/a" * 2000, "too long"), ("[" * 2000, "too long"), ("[\0-\uffff]" * 100, "too wide")],
    ids=["directories", "brackets", "ranges"],
)
def test_expensive_pattern_fails_task(pattern: str, reason: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:{pattern}", indexes=[0]).first_task_id
    run_with_outputs(world, first, "a")
    assert reason in describe_reason(world.task(second).reason)


def test_total_pattern_length_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_SEARCHED_CHARS", 10)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    tasks = [submit(world, f"t{first}:{pattern}").first_task_id for pattern in ("mod*", "mode*", "m*")]
    run_with_outputs(world, first, "model")
    assert [world.task(task_id).state for task_id in tasks] == [
        TaskState.PENDING,
        TaskState.PENDING,
        TaskState.FAILED,
    ]
