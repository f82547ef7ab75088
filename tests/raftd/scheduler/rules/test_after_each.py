"""Tests for ``--after-each``, ``--after :failed``, and retries that requeue cancelled dependents."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.scheduler.rules import cancellation, retries
from raftd.scheduler.rules.upstream_files import input_files
from raftd.scheduler.state.commands import (
    Command,
    ForgetBlobs,
    GraphEdge,
    GraphTask,
    Purge,
    RecordBlob,
    Submit,
)
from raftd.scheduler.state.model import (
    ArraySpec,
    AttemptOutcome,
    BlobRef,
    Condition,
    Dependency,
    Needs,
    ReusedTask,
    Settings,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Accepted, Affected, Rejection
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.world import SchedulerWorld, graph, job_resubmission, resubmission, submission
from tests.support import EFFORT

SAMPLES = ArraySpec.each({"sample": list("abc")})


def each(job_id: int) -> Dependency:
    return Dependency(job_id, True, Condition.EACH)


def whole_job(job_id: int, condition: Condition = Condition.OK) -> Dependency:
    return Dependency(job_id, True, condition)


class Pipeline(SchedulerWorld):
    def __init__(self, settings: Settings | None = None) -> None:
        super().__init__(["n1"], slots=3, settings=settings)

    def command(self, *after: Dependency, array: ArraySpec | None = None, **fields: Any) -> Submit:
        return submission(self.new_request_id(), TaskSpec("noop", **fields), array, after)

    def add(self, *after: Dependency, array: ArraySpec | None = None, **fields: Any) -> int:
        return self.accept(self.command(*after, array=array, **fields)).first_task_id

    def stages(self, count: int) -> None:
        """Submit j1 with t1 to t3, then j2 with t4 to t6, and so on."""
        self.add(array=SAMPLES)
        for job_id in range(1, count):
            self.add(each(job_id), array=SAMPLES)

    def succeed(self, *task_ids: int) -> None:
        """Run tasks successfully. Each outputs the file `out`, whose digest starts with the task id."""
        for task_id in task_ids:
            self.occupy(task_id)
            ref = BlobRef(f"{task_id:03}".ljust(64, "0"), 1)
            self.end(task_id, holders=("n1", "n2", "n3"), output_files=(("out", ref),))

    def fail(self, *task_ids: int) -> None:
        for task_id in task_ids:
            self.run(task_id, AttemptOutcome.FAILED)

    def retry(self, task_id: int) -> Accepted:
        return self.accept(resubmission(self.new_request_id(), task_id))

    def retry_failed(self, job_id: int) -> Accepted:
        return self.accept(job_resubmission(self.new_request_id(), job_id, failed_only=True))

    def rejection_message(self, command: Command) -> str:
        reply = self.do(command)
        assert isinstance(reply, Rejection), reply
        return reply.message

    def cancelled(self) -> list[int]:
        return [task.id for task in self.state.tasks.values() if task.state is TaskState.CANCELLED]

    def sources(self, task_id: int) -> dict[str, int]:
        return {name: int(digest[:3]) for name, digest in input_files(self.task(task_id)).items()}


@pytest.fixture
def world() -> Pipeline:
    return Pipeline()


def test_a_task_waits_only_for_its_partner_and_gets_only_its_files(world: Pipeline) -> None:
    world.add(array=SAMPLES)
    world.succeed(3)
    world.fail(1)
    world.add(each(1), array=SAMPLES, inputs=("j1:out",))
    assert (world.queue(), world.cancelled(), world.sources(6)) == ([2, 6], [4], {"out": 3})
    assert world.retry(1).revived_count == 1
    world.succeed(2, 7)
    assert (world.sources(5), world.sources(8)) == ({"out": 2}, {"out": 7})


def test_a_task_that_waits_for_its_partner_does_not_use_up_a_turn(world: Pipeline) -> None:
    world.stages(1)
    world.add(each(1), array=replace(SAMPLES, max_running=1))
    world.succeed(2, 3)
    world.place()
    assert sorted(world.executing().values()) == [1, 5]


@pytest.mark.parametrize(
    ("array", "after", "words"),
    [
        (ArraySpec.each({"sample": list("ab")}), each(1), "j1 has 3 tasks, this one 2"),
        (ArraySpec.each({"sample": list("acb")}), each(1), "{sample} is 'c' here and 'b' in t2"),
        (ArraySpec(1, 3), each(1), "no task with index 3"),
        (ArraySpec(0, 4), each(1), "limit with --after-each: 4"),
        (None, each(1), "two job arrays"),
        (SAMPLES, Dependency(1, False, Condition.EACH), "two job arrays"),
        (SAMPLES, each(7), "job j7 not found"),
    ],
)
def test_arrays_that_do_not_match_are_refused(array: ArraySpec | None, after: Dependency, words: str) -> None:
    world = Pipeline(Settings(max_array=4))
    world.stages(1)
    assert words in world.rejection_message(world.command(after, array=array))
    world.add(each(1), array=ArraySpec.each({"other": list("xyz")}))


def test_rows_and_the_missing_part_of_an_array_find_their_partners(world: Pipeline) -> None:
    world.add(array=ArraySpec.each({"sample": list("abc"), "reads": list("xyz")}, zipped=("sample", "reads")))
    assert world.task(world.add(each(1), array=resumed_array("abc", a=1, b=2))).after == (Dependency(3),)


def test_no_answer_tells_whether_a_guess_at_the_values_of_another_owner_is_right(world: Pipeline) -> None:
    world.add(array=ArraySpec.each({"key": ["secret"]}), owner="ada")
    guesses = [ArraySpec.each({name: [text]}) for name in ("key", "other") for text in ("secret", "wrong")]
    (answer,) = {
        world.rejection_message(world.command(each(1), array=guess, owner="bob")) for guess in guesses
    }
    assert "t1 of ada" in answer
    assert world.task(world.add(each(1), array=ArraySpec(0, 0), owner="bob")).after == (Dependency(1),)


def test_a_retry_checks_the_limits_of_reused_tasks_too(world: Pipeline) -> None:
    world.add(array=SAMPLES, needs=Needs(limits=(("db", 1),)))
    world.add(array=resumed_array("abc", a=1, b=2))
    world.cancel_job(1)
    world.cancel_job(2)
    other = world.add(needs=Needs(limits=(("db", 2),)), owner="bob")
    assert f"t{other} of bob" in world.rejection_message(job_resubmission("again", 2, failed_only=True))


def test_an_alarm_starts_only_without_success_and_never_comes_back(world: Pipeline) -> None:
    world.stages(1)
    for task_id in (1, 2, 3):
        world.add(Dependency(task_id, False, Condition.FAILED), Dependency(task_id, False, Condition.ANY))
    world.add(whole_job(1, Condition.FAILED))
    world.succeed(1)
    world.fail(2)
    world.cancel(3)
    assert (world.queue(), world.cancelled()) == ([5, 6, 7], [3, 4])
    assert [world.retry(task_id).revived_count for task_id in (1, 2, 3)] == [0, 0, 0]
    assert "both" in world.rejection_message(
        world.command(Dependency(5, False, Condition.FAILED), inputs=("t5",))
    )
    edges = GraphEdge(0), GraphEdge(0, Condition.FAILED)
    assert "both" in world.rejection_message(
        graph("g", GraphTask(TaskSpec("noop")), GraphTask(TaskSpec("noop"), edges))
    )


def test_one_retry_brings_back_all_stages_once(world: Pipeline) -> None:
    world.stages(3)
    world.fail(2)
    command = resubmission("again", 2)
    assert world.do(command) == Accepted(10, 1, revived_count=2)
    assert world.do(command) == Accepted(10, 1, duplicate=True, revived_count=2)
    assert [world.task(task_id).after for task_id in (11, 12)] == [(Dependency(10),), (Dependency(11),)]
    assert world.task(12).values == world.task(8).values
    assert world.retry(2) == Accepted(13, 1)
    assert "as t11" in world.rejection_message(resubmission("early", 5))
    world.fail(10)
    assert world.retry_failed(1) == Accepted(14, 1, 4, revived_count=2)


def test_a_task_comes_back_when_all_of_its_failed_dependencies_were_retried(world: Pipeline) -> None:
    world.stages(1)
    both = world.add(Dependency(1), Dependency(2), Dependency(3))
    world.fail(1, 2)
    assert "cannot retry t4: it depends on t2" in world.retry(1).note
    assert "t2, which failed" in world.rejection_message(resubmission("early", both))
    assert world.retry(2) == Accepted(6, 1, revived_count=1)
    assert world.task(7).after == (Dependency(5), Dependency(6), Dependency(3))


def test_a_task_that_was_left_out_comes_back_with_the_retry_of_a_retry(world: Pipeline) -> None:
    world.stages(1)
    world.add(Dependency(1), Dependency(2))
    world.fail(1, 2)
    world.fail(again := world.retry(1).first_task_id)
    assert world.retry(2).revived_count == 0
    assert world.retry(again).revived_count == 1


@pytest.mark.parametrize("before_the_end", [False, True])
def test_a_job_means_its_new_tasks_and_the_old_ones_that_succeeded(
    world: Pipeline, before_the_end: bool
) -> None:
    world.stages(2)
    merge = world.add(whole_job(2), inputs=("j2:out",))
    world.fail(2)
    world.succeed(1, 3, 4)
    if before_the_end:
        assert world.retry(2).revived_count == 1
    world.succeed(6)
    if not before_the_end:
        assert world.retry(2).revived_count == 2
        merge = 10
    assert world.queue() == [8]
    world.succeed(8, 9)
    assert (world.queue(), world.sources(merge)) == ([merge], {"0/out": 4, "1/out": 9, "2/out": 6})


def test_what_a_person_or_a_limit_has_cancelled_and_the_tasks_of_others_stay_cancelled(
    world: Pipeline,
) -> None:
    first = world.add()
    before, afterwards = world.add(Dependency(first)), world.add(Dependency(first))
    world.add(Dependency(before))
    world.add(Dependency(first), array=SAMPLES)
    foreign = world.add(Dependency(first), owner="bob")
    edge = GraphTask(TaskSpec("noop"), after_others=(Dependency(first),))
    limited = world.accept(graph("g", GraphTask(TaskSpec("noop")), edge, max_failures=1))
    world.cancel(before)
    world.fail(limited.first_task_id, first)
    world.cancel(afterwards)
    world.cancel_job(1)
    new = world.retry(first)
    assert new.revived_count == 0
    assert world.task(world.retry(foreign).first_task_id).after == (Dependency(new.first_task_id),)


def test_the_failed_tasks_of_a_later_stage_do_not_start_without_their_partners(world: Pipeline) -> None:
    world.stages(2)
    world.succeed(1)
    world.fail(2, 4)
    new = world.retry_failed(2)
    assert (new.count, new.note.partition(":")[0]) == (1, "skipped t5")


def resumed_array(values: str, **reused: int) -> ArraySpec:
    """Return the array for these samples, omitting those that reuse an earlier task."""
    missing = [index for index, sample in enumerate(values) if sample not in reused]
    earlier = tuple(ReusedTask(task_id, values.index(sample)) for sample, task_id in reused.items())
    return replace(ArraySpec.each({"sample": list(values)}).only(missing), reused=earlier)


def test_a_resumed_job_includes_the_earlier_tasks_for_those_that_depend_on_it(world: Pipeline) -> None:
    world.stages(1)
    world.succeed(1)
    world.add(array=resumed_array("nac", a=1, c=3))
    merge = world.add(inputs=("j2:out",))
    last = world.add(each(2), array=resumed_array("nac", n=4), inputs=("j2:out",)) + 1
    world.succeed(4)
    assert (world.queue(), world.sources(last - 1)) == ([2, 3, last - 1], {"out": 1})
    world.fail(3)
    assert world.cancelled() == [merge, last]
    assert world.retry(3) == Accepted(8, 1, revived_count=2)
    world.succeed(8)
    assert (world.sources(9), world.sources(10)) == ({"0/out": 4, "1/out": 1, "2/out": 8}, {"out": 8})


def test_the_job_of_a_retry_includes_the_tasks_that_it_has_left_out(world: Pipeline) -> None:
    world.stages(1)
    world.succeed(1)
    world.fail(2)
    world.retry_failed(1)
    world.fail(4)
    world.retry_failed(2)
    merge = world.add(inputs=("j3:out",))
    world.succeed(5)
    assert world.queue() == [3]
    world.succeed(3)
    assert world.sources(merge) == {"0/out": 1, "1/out": 5, "2/out": 3}


def test_the_retry_of_a_job_leaves_out_what_was_retried_and_includes_what_it_reuses(world: Pipeline) -> None:
    world.stages(2)
    world.fail(1, 2)
    world.succeed(world.retry(1).first_task_id)
    new = world.retry_failed(1)
    assert (new.count, new.revived_count, "as t7" in new.note) == (1, 1, True)
    assert [one.task_id for one in world.state.jobs[3].reused] == [7, 3]
    world.fail(3)
    assert world.retry_failed(3) == Accepted(11, 1, 4, revived_count=1)
    assert "already" in world.rejection_message(job_resubmission("twice", 1, failed_only=True))


def test_the_retry_of_a_resumed_job_names_failed_tasks_that_had_another_index(world: Pipeline) -> None:
    world.stages(1)
    world.add(array=resumed_array("na", a=1))
    world.fail(1, 4)
    assert world.retry_failed(2).note.endswith("raftctl retry t1")


@pytest.mark.parametrize("indexes", [(0, 0), (0, 2), (0, 4)])
def test_a_resumed_job_has_only_one_task_for_each_index(world: Pipeline, indexes: tuple[int, int]) -> None:
    world.add(array=SAMPLES)
    reused = tuple(map(ReusedTask, (1, 2), indexes))
    assert "index" in world.rejection_message(
        world.command(array=replace(ArraySpec.of([1, 2, 4]), reused=reused))
    )


def test_a_retry_checks_the_input_files_of_the_tasks_that_a_job_reuses(world: Pipeline) -> None:
    world.do(RecordBlob(ref := BlobRef("a" * 64, 1), ("n1",)))
    world.add(array=SAMPLES, files=(("data", ref.digest),))
    world.add(array=resumed_array("nbc", b=2, c=3))
    world.cancel_job(1)
    world.fail(4)
    world.now_ms += 24 * 3_600_000
    world.do(ForgetBlobs((ref.digest,)))
    refused = world.do(job_resubmission("late", 2, failed_only=True))
    assert isinstance(refused, Rejection)
    assert (refused.code, refused.hint) == ("blob_not_found", "submit the task again")
    assert "'data'" in refused.message


def test_the_retry_of_a_large_array_waits_for_its_dependencies() -> None:
    world = Pipeline(Settings(max_array=2))
    world.add(Dependency(world.add()), array=ArraySpec(0, 4))
    world.fail(1)
    assert "t1, which failed" in world.rejection_message(job_resubmission("early", 1, failed_only=True))
    again = world.retry(1).first_task_id
    first = world.retry_failed(1).first_task_id
    assert world.queue() == [again]
    world.succeed(again)
    world.fail(first)
    assert "only the new tasks" in world.retry_failed(2).note


def test_the_deleted_tasks_of_a_retried_job_have_succeeded_but_have_no_files(world: Pipeline) -> None:
    world.stages(1)
    world.succeed(1, 3)
    world.fail(2)
    world.do(Purge((1,)))
    world.succeed(world.retry_failed(1).first_task_id)
    assert world.add(whole_job(2)) in world.queue()
    assert "lost" in world.rejection_message(world.command(inputs=("j2:out",)))


def test_only_own_tasks_with_records_can_be_reused(world: Pipeline) -> None:
    world.add(array=SAMPLES, owner="ada")
    for owner, reused in (("bob", {"a": 1}), ("ada", {"a": 9}), ("ada", {"a": 1, "b": 1})):
        assert "cannot reuse" in world.rejection_message(
            world.command(array=resumed_array("abc", **reused), owner=owner)
        )


def test_a_retry_on_the_next_day_still_has_the_input_files(world: Pipeline) -> None:
    refs = [BlobRef(letter * 64, 1) for letter in "abc"]
    for ref in refs:
        world.do(RecordBlob(ref, ("n1",)))
    first, second, unwanted = [(("data", ref.digest),) for ref in refs]
    world.add(Dependency(world.add(files=first)), files=second)
    world.cancel(world.add(files=unwanted))
    world.fail(1)
    world.now_ms += 24 * 3_600_000
    assert world.do(ForgetBlobs(tuple(ref.digest for ref in refs))) == Affected(1, None)
    assert world.retry(1).revived_count == 1


def test_a_deleted_record_never_counts_as_a_success() -> None:
    world = Pipeline(Settings(max_array=3))
    world.stages(1)
    needs_files = world.add(Dependency(1), Dependency(2), inputs=("t1",))
    world.add(whole_job(1), array=ArraySpec(0, 9))
    world.succeed(1)
    world.fail(2)
    world.do(Purge((1,)))
    new = world.retry(2)
    assert (new.revived_count, f"t{needs_files}" in new.note) == (0, True)
    world.succeed(3)
    world.do(Purge(job_ids=(1,)))
    world.cancel(5)
    assert world.queue() == [new.first_task_id]
    world.fail(new.first_task_id)
    assert world.state.jobs[2].cancelled == 10


def test_a_retry_that_would_take_too_long_says_how_to_continue(
    world: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "MAX_CREATED", 2)
    world.stages(4)
    world.fail(1)
    assert world.retry(1).note.endswith("raftctl retry j3 --failed")
    assert world.retry_failed(3).revived_count == 1
    world.succeed(13, 14)
    assert "as t14" in world.rejection_message(job_resubmission("twice", 2, failed_only=True))


def test_cancelled_tasks_have_a_limit_of_their_own_and_never_fill_the_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cancellation, "MAX_REVIVABLE", 20)
    world = Pipeline(Settings(max_queue=2))
    world.fail(world.add())
    *_, last = [world.add(Dependency(1)) for _ in range(21)]
    assert not world.task(last).revivable


@pytest.mark.parametrize("seed", range(6 * EFFORT))
def test_with_random_failures_and_retries_each_step_succeeds_once_and_in_order(seed: int) -> None:
    random, world = Random(seed), Pipeline()
    world.add(array=SAMPLES, name="1")
    needs: dict[str, list[tuple[int, bool]]] = {"1": []}
    for job_id in range(2, 5):
        earlier = random.sample(range(1, job_id), min(job_id - 1, random.choice((1, 2))))
        needs[str(job_id)] = [(one, random.random() < 0.7) for one in earlier]
        after = [each(one) if is_paired else whole_job(one) for one, is_paired in needs[str(job_id)]]
        array = replace(SAMPLES, max_running=random.choice((0, 1)))
        world.add(*after, array=array, name=str(job_id), inputs=(f"j{earlier[0]}:out",))
    done: set[tuple[int, int | None]] = set()
    failed: list[int] = []
    while (queue := world.queue()) or failed:
        if failed and (not queue or random.random() < 0.3):
            world.retry(failed.pop(random.randrange(len(failed))))
            continue
        task = world.task(random.choice(queue))
        for job_id, is_paired in needs[task.spec.name]:
            assert {(job_id, index) for index in ([task.array_index] if is_paired else range(3))} <= done
        step = int(task.spec.name), task.array_index
        assert step not in done
        if random.random() < 0.3:
            world.fail(task.id)
            failed.append(task.id)
        else:
            world.succeed(task.id)
            done.add(step)
    assert len(done) == 12
    invariants.check(State.thaw(world.state.freeze()))
