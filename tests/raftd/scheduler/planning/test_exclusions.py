"""Tests for backing off from nodes on which a job keeps failing.

After ``MAX_FAILURES`` consecutive failures, a node is excluded from the job for 2 s at first, provided that another
node can take the work. Nodes have one slot.
"""

import pytest

from raftd.scheduler.attach.messages import AttemptFinished
from raftd.scheduler.planning import exclusions
from raftd.scheduler.planning.exclusions import MAX_BACKOFF_MS, MAX_FAILURES
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.rules.occupy_vacate import REQUEUE_BACKOFF_MAX_MS
from raftd.scheduler.state.commands import Vacate
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, TaskSpec
from raftd.spec.limits import MAX_ATTEMPT_HISTORY
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import Reason, ReasonCode
from tests.raftd.scheduler.planning.leader import Leader
from tests.raftd.scheduler.world import SchedulerWorld, submission

LAST_TASK_ID = 40


class JobWorld(SchedulerWorld):
    """Nodes n1 and n2, and a job array of the tasks 1 to ``LAST_TASK_ID``. The last task never runs."""

    def __init__(self, retries: int = 0) -> None:
        super().__init__(("n1", "n2"))
        self.submit_array(LAST_TASK_ID, retries=retries)

    def run_attempt(
        self,
        node: str,
        outcome: AttemptOutcome,
        reason: Reason | None = None,
        task_id: int = 0,
    ) -> None:
        """Run a task, by default the next in the queue, and report the outcome to the exclusion table."""
        task_id = task_id or self.queue()[0]
        occupied = self.occupy(task_id, node)
        report = AttemptFinished(
            task_id,
            occupied.attempt,
            occupied.token,
            outcome,
            reason,
            result=None,
            blob_locations=(),
            started_at_ms=0,
            finished_at_ms=0,
        )
        self.planner_state.exclusions.observe(self.state, report, self.now_ms)
        self.vacate(task_id, outcome, reason=reason)

    def return_unreadable(self, node: str, task_id: int) -> None:
        """Place a task on a node that returns it unstarted, because it cannot read an input."""
        occupied = self.occupy(task_id, node)
        reason = Reason.of(ReasonCode.INPUT_UNREADABLE)
        self.propose(Vacate(task_id, occupied.attempt, occupied.token, AttemptOutcome.NOT_STARTED, reason))

    def exclude_n1(
        self, outcome: AttemptOutcome = AttemptOutcome.FAILED, reason: Reason | None = None
    ) -> None:
        for _ in range(MAX_FAILURES):
            assert not self.is_excluded()
            self.run_attempt("n1", outcome, reason)
        assert self.is_excluded()

    def is_excluded(self, task_id: int = LAST_TASK_ID, disconnected: tuple[str, ...] = ()) -> bool:
        """Return whether the task is excluded from n1."""
        explanation = explain(
            self.state, self.task(task_id), self.now_ms, frozenset(disconnected), memo=self.planner_state
        )
        return any("excluded" in reason for reason in explanation.nodes[0].reasons)

    def wait_for_expiry(self, task_id: int = LAST_TASK_ID) -> int:
        """Advance the clock until n1 is usable, and return the elapsed seconds."""
        for seconds in range(100):
            if not self.is_excluded(task_id):
                return seconds
            self.advance(1_000)
        raise AssertionError("the exclusion never expires")


def test_backoff_grows_with_successes_elsewhere_and_resets_on_success() -> None:
    world = JobWorld()
    backoffs_s = []
    world.exclude_n1()
    for succeeds_elsewhere in (False, True, False, True, True, True):
        backoffs_s.append(world.wait_for_expiry())
        if succeeds_elsewhere:
            world.run_attempt("n2", AttemptOutcome.SUCCEEDED)
        world.run_attempt("n1", AttemptOutcome.FAILED)
    # The backoff quadruples after each success elsewhere, up to a minute.
    assert backoffs_s == [2, 2, 8, 8, 32, 60]

    world.run_attempt("n1", AttemptOutcome.SUCCEEDED)
    assert not world.is_excluded()


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        pytest.param(AttemptOutcome.CRASHED, None, id="crash"),
        pytest.param(AttemptOutcome.TIMED_OUT, None, id="timeout"),
        pytest.param(AttemptOutcome.SUCCEEDED, Reason.of(ReasonCode.ALL_CALLS_FAILED), id="all calls failed"),
        pytest.param(AttemptOutcome.NOT_STARTED, Reason.of(ReasonCode.DISK_ERROR), id="disk error"),
    ],
)
def test_failures_exclude_node_for_that_job_only(outcome: AttemptOutcome, reason: Reason | None) -> None:
    world = JobWorld()
    world.exclude_n1(outcome, reason)
    other_job = world.submit_array(count=2)
    assert not world.is_excluded(other_job.first_task_id)


@pytest.mark.parametrize("n2_status", ["cordoned", "busy", "failing", "disconnected"])
def test_only_usable_node_is_not_excluded(n2_status: str) -> None:
    world = JobWorld()
    world.exclude_n1()
    if n2_status == "cordoned":
        world.set_eligibility("n2", Eligibility.CORDONED)
    elif n2_status == "busy":
        world.occupy(world.submit(), "n2")  # unrelated work, which may take hours
    elif n2_status == "failing":
        world.run_attempt("n2", AttemptOutcome.FAILED)
    disconnected = ("n2",) if n2_status == "disconnected" else ()
    assert not world.is_excluded(disconnected=disconnected)


def test_retry_prefers_another_node_after_failover() -> None:
    """The failure bypasses the exclusion table, which thus stays as empty as that of a new leader."""
    world = SchedulerWorld(("n1", "n2"))
    task_id = world.submit(retries=1)
    world.run(task_id, AttemptOutcome.FAILED)
    world.advance(1_000)  # the retry backoff
    world.place()
    assert world.executing() == {("n2", 0): task_id}


def test_retry_waits_only_briefly_for_another_node() -> None:
    world = JobWorld(retries=1)
    world.occupy(2, "n2")  # a node that is busy with the same job is worth waiting for
    world.run_attempt("n1", AttemptOutcome.FAILED)
    waited_s = world.wait_for_expiry(task_id=1)
    assert waited_s == 3  # up to 1 s of retry backoff, then 2 s for n2


def test_prefetched_tasks_are_retracted_from_failing_node() -> None:
    world = JobWorld()
    world.exclude_n1()
    running_on_n1, prefetched_on_n1, running_on_n2, prefetched_on_n2 = world.queue(limit=4)
    world.occupy(running_on_n1, "n1")
    world.prefetch(prefetched_on_n1, "n1")
    world.occupy(running_on_n2, "n2")
    world.prefetch(prefetched_on_n2, "n2")

    assert Leader(world).retractions() == [prefetched_on_n1]


def test_exclusion_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exclusions, "MAX_WORKLOADS", 1)
    world = JobWorld()
    world.exclude_n1()
    # The failure of an unrelated task evicts the job's entry.
    world.run_attempt("n2", AttemptOutcome.FAILED, task_id=world.submit())
    assert not world.is_excluded()


@pytest.mark.parametrize("outcome", [AttemptOutcome.CRASHED, AttemptOutcome.NOT_STARTED])
def test_task_waits_for_another_node_after_disk_error(outcome: AttemptOutcome) -> None:
    world = JobWorld()
    world.occupy(2, "n2")  # a node that is busy with the same job is worth waiting for
    world.advance(100_000)  # the wait must count from the error, not from the submission
    world.run_attempt("n1", outcome, Reason.of(ReasonCode.DISK_ERROR))
    assert not world.is_excluded(task_id=1, disconnected=("n2",))

    waited_s = world.wait_for_expiry(task_id=1)
    assert waited_s == MAX_BACKOFF_MS / 1_000


def test_unreadable_input_does_not_count_toward_missing_module_limit() -> None:
    world = JobWorld()
    # Enough attempts to reach the limit even with only those that drop out of the attempt history.
    for _ in range(exclusions.MAX_UNCHARGED_ATTEMPTS + MAX_ATTEMPT_HISTORY):
        world.return_unreadable("n1", task_id=1)
        assert explain(world.state, world.task(1), world.now_ms).unreadable_on == ("n1",)
        world.advance(REQUEUE_BACKOFF_MAX_MS)

    occupied = world.occupy(1, "n1")
    report = AttemptFinished(
        task_id=1,
        attempt=occupied.attempt,
        token=occupied.token,
        outcome=AttemptOutcome.FAILED,
        reason=Reason.of(ReasonCode.TASK_ERROR, module="numpy"),
        result=None,
        blob_locations=(),
        started_at_ms=0,
        finished_at_ms=0,
    )
    # Below the limit, the failure is rewritten so that n2 can try. observe() does this only for Python calls.
    report = exclusions._Workload().record_missing_module(world.state, world.task(1), report, world.now_ms)
    assert report.outcome is AttemptOutcome.NOT_STARTED


def miss_module_on_n1(submitter_id: str) -> tuple[JobWorld, int]:
    """Keep n2 busy, and submit two calls of one program. The first finds numpy missing on n1; return the second."""
    world = JobWorld()
    for node in ("n1", "n2"):
        world.register(node, kinds=("noop", "python"))
    world.occupy(1, "n2")
    spec = TaskSpec("python", submitter_id=submitter_id)
    tried, untried = (world.accept(submission(world.new_request_id(), spec)).first_task_id for _ in range(2))
    world.run_attempt("n1", AttemptOutcome.FAILED, Reason.of(ReasonCode.TASK_ERROR, module="numpy"), tried)
    return world, untried


def test_explanation_names_missing_module_while_node_is_avoided() -> None:
    world, untried = miss_module_on_n1("program")
    info = explain(world.state, world.task(untried), world.now_ms, memo=world.planner_state)
    assert "n1, where module numpy is missing" in info.cause
    assert "numpy" in info.shortages[-1]

    world.advance(MAX_BACKOFF_MS)
    world.occupy(2, "n1")
    info = explain(world.state, world.task(untried), world.now_ms, memo=world.planner_state)
    assert info.shortages == ("a slot",)


def test_explanation_hides_missing_module_of_redacted_task() -> None:
    """Redaction clears the submitter id, so the task looks like its owner's calls that never had one."""
    world, untried = miss_module_on_n1("")
    assert "numpy" not in repr(
        explain(world.state, world.task(untried), world.now_ms, memo=world.planner_state)
    )


def test_input_unreadable_everywhere_avoids_only_latest_node() -> None:
    """Read errors are often transient, so n2 gets another chance once n1 has failed twice."""
    world = JobWorld()
    for node in ("n2", "n1", "n1"):
        world.return_unreadable(node, task_id=1)
        world.advance(REQUEUE_BACKOFF_MAX_MS)
    assert world.planner_state.exclusions.last_resorts(world.task(1)) == {"n1"}


@pytest.mark.parametrize("code", [ReasonCode.DISK_ERROR, ReasonCode.ALL_CALLS_FAILED])
def test_text_imitating_reason_code_does_not_exclude_node(code: ReasonCode) -> None:
    world = JobWorld()
    imitation = Reason.of(ReasonCode.LEFTOVERS_KILLED, describe_reason(Reason.of(code, node="n1")))
    for _ in range(MAX_FAILURES):
        world.run_attempt("n1", AttemptOutcome.SUCCEEDED, imitation)
    assert not world.is_excluded()
