"""Tests for backing off from nodes on which a job keeps failing."""

import pytest
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.base.reasons import Reason, ReasonCode
from raftd.scheduler.planning import exclusions
from raftd.scheduler.planning.exclusions import MAX_FAILURES
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.state.attach import AttemptFinished
from raftd.scheduler.state.commands import Vacate
from raftd.scheduler.state.model import AttemptOutcome, Eligibility
from raftd.spec.limits import MAX_ATTEMPT_HISTORY
from tests.raftd.scheduler.planning.leader import Leader
from tests.raftd.scheduler.world import SchedulerWorld

LAST = 40


class Job(SchedulerWorld):
    """Two nodes and a job array."""

    def __init__(self, retries: int = 0) -> None:
        super().__init__(("n1", "n2"))
        self.submit_array(LAST, retries=retries)

    def finish(
        self,
        node: str,
        outcome: AttemptOutcome = AttemptOutcome.FAILED,
        reason: Reason | None = None,
        task_id: int = 0,
    ) -> None:
        task_id = task_id or self.queue()[0]
        placed = self.occupy(task_id, node)
        report = AttemptFinished(task_id, placed.attempt, placed.token, outcome, reason, None, (), 0, 0)
        self.last_plan.exclusions.observe(self.state, report, self.now_ms)
        self.end(task_id, outcome, reason=reason)

    def exclude_n1(
        self, outcome: AttemptOutcome = AttemptOutcome.FAILED, reason: Reason | None = None
    ) -> None:
        for _ in range(MAX_FAILURES):
            assert not self.is_excluded()
            self.finish("n1", outcome, reason)
        assert self.is_excluded()

    def is_excluded(self, task_id: int = LAST, *detached: str) -> bool:
        found = explain(self.state, self.task(task_id), self.now_ms, frozenset(detached), memo=self.last_plan)
        return any("excluded" in reason for reason in found.nodes[0].reasons)

    def wait_out(self, task_id: int = LAST) -> int:
        """Advance the clock until n1 is usable, and return the elapsed seconds."""
        for seconds in range(100):
            if not self.is_excluded(task_id):
                return seconds
            self.later(1_000)
        raise AssertionError("the exclusion never expires")


def test_backoff_grows_only_while_the_job_succeeds_elsewhere_and_ends_with_a_success() -> None:
    job, waits = Job(), []
    job.exclude_n1()
    for succeeds in (False, True, False, True, True, True):
        waits.append(job.wait_out())
        if succeeds:
            job.finish("n2", AttemptOutcome.SUCCEEDED)
        job.finish("n1")
    assert waits == [2, 2, 8, 8, 32, 60]
    job.finish("n1", AttemptOutcome.SUCCEEDED)
    assert not job.is_excluded()


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        (AttemptOutcome.CRASHED, None),
        (AttemptOutcome.TIMED_OUT, None),
        (AttemptOutcome.SUCCEEDED, Reason.of(ReasonCode.ALL_CALLS_FAILED)),
        (AttemptOutcome.NOT_STARTED, Reason.of(ReasonCode.DISK_ERROR)),
    ],
)
def test_any_kind_of_failure_excludes_the_node_for_that_job_only(
    outcome: AttemptOutcome, reason: Reason | None
) -> None:
    job = Job()
    job.exclude_n1(outcome, reason)
    assert not job.is_excluded(job.submit_array(2).first_task_id)


@pytest.mark.parametrize("other", ["cordoned", "busy", "failing", "detached"])
def test_a_job_keeps_its_only_usable_node(other: str) -> None:
    job = Job()
    job.exclude_n1()
    if other == "cordoned":
        job.set_eligibility("n2", Eligibility.CORDONED)
    elif other == "busy":
        job.occupy(job.submit(), "n2")
    elif other == "failing":
        job.finish("n2")
    assert not job.is_excluded(LAST, *["n2"] * (other == "detached"))


def test_a_retry_prefers_another_node_even_under_a_new_leader() -> None:
    world = SchedulerWorld(("n1", "n2"))
    world.run(task_id := world.submit(retries=1), AttemptOutcome.FAILED)
    world.later(1_000)
    world.place()
    assert world.executing() == {("n2", 0): task_id}


def test_a_retry_waits_only_briefly_for_another_node() -> None:
    job = Job(retries=1)
    job.occupy(2, "n2")
    job.finish("n1")
    assert job.wait_out(1) == 3


def test_prefetched_tasks_are_retracted_from_a_failing_node() -> None:
    job = Job()
    job.exclude_n1()
    for node, task_id in (("n1", 10), ("n2", 20)):
        job.occupy(task_id, node)
        job.prefetch(task_id + 1, node)
    assert Leader(job).retractions() == [11]


def test_the_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exclusions, "MAX_WORKLOADS", 1)
    job = Job()
    job.exclude_n1()
    job.finish("n2", task_id=job.submit())
    assert not job.is_excluded()


@pytest.mark.parametrize("outcome", [AttemptOutcome.CRASHED, AttemptOutcome.NOT_STARTED])
def test_a_task_waits_for_another_node_after_a_disk_error(outcome: AttemptOutcome) -> None:
    job = Job()
    job.occupy(2, "n2")
    job.later(100_000)
    job.finish("n1", outcome, Reason.of(ReasonCode.DISK_ERROR))
    assert not job.is_excluded(1, "n2")
    assert job.wait_out(1) == 60


def test_long_wait_for_an_input_does_not_use_up_the_missing_module_limit() -> None:
    job = Job()
    for _ in range(exclusions.MAX_UNCHARGED_ATTEMPTS + MAX_ATTEMPT_HISTORY):
        placed, reason = job.occupy(1, "n1"), Reason.of(ReasonCode.INPUT_UNREADABLE)
        job.do(Vacate(1, placed.attempt, placed.token, AttemptOutcome.NOT_STARTED, reason=reason))
        assert explain(job.state, job.task(1), job.now_ms).unreadable_on == ("n1",)
        job.later(10_000)
    placed = job.occupy(1, "n1")
    report = AttemptFinished(1, placed.attempt, placed.token, AttemptOutcome.FAILED, None, None, (), 0, 0)
    report = replace(report, reason=Reason.of(ReasonCode.TASK_ERROR, module="numpy"))
    report = exclusions._Workload().record_missing_module(job.state, job.task(1), report, job.now_ms)
    assert report.outcome is AttemptOutcome.NOT_STARTED


def test_task_tries_the_other_nodes_again_after_its_input_was_unreadable_on_all() -> None:
    job = Job()
    for node in ("n2", "n1", "n1"):
        placed, reason = job.occupy(1, node), Reason.of(ReasonCode.INPUT_UNREADABLE)
        job.do(Vacate(1, placed.attempt, placed.token, AttemptOutcome.NOT_STARTED, reason=reason))
        job.later(10_000)
    assert job.last_plan.exclusions.last_resorts(job.task(1)) == {"n1"}


@pytest.mark.parametrize("code", [ReasonCode.DISK_ERROR, ReasonCode.ALL_CALLS_FAILED])
def test_text_that_imitates_a_code_does_not_exclude_the_node(code: ReasonCode) -> None:
    job = Job()
    imitation = Reason.of(ReasonCode.LEFTOVERS_KILLED, describe_reason(Reason.of(code, node="n1")))
    for _ in range(MAX_FAILURES):
        job.finish("n1", AttemptOutcome.SUCCEEDED, imitation)
    assert not job.is_excluded()
