"""A released call's blobs are deleted immediately, unless something else uses them, such as a task that stored them."""

import pytest

from raftd.scheduler.rules.retries import explain_skip
from raftd.scheduler.state.commands import Cancel, DeleteBlobs, NameBlob, Purge, RecordBlob, Release
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Affected, BlobsReleased
from raftd.scheduler.state.uncollected import is_uncollected
from raftd.spec.attempt_stats import AttemptStats
from raftd.spec.editions import Edition
from raftd.spec.file_names import LAYER_PREFIX, PINNED_PREFIX
from raftd.spec.limits import MAX_RELEASED
from raftd.spec.records import BlobRef
from tests.raftd.scheduler.world import SchedulerWorld, submission

ARGUMENT, RESULT, OTHER = (BlobRef(digit * 64, 2_000_000) for digit in "abc")


class CallWorld(SchedulerWorld):
    def __init__(self) -> None:
        super().__init__(["n1"], slots=2)

    def start_call(self, slot: int = 0, name: str = PINNED_PREFIX + ARGUMENT.digest) -> int:
        """Upload `ARGUMENT`, and start a call that takes it."""
        self.propose(RecordBlob(ARGUMENT, ("n1",)))
        spec = TaskSpec("noop", files=((name, ARGUMENT.digest),), edition=Edition.V2)
        task_id = self.accept(submission(self.new_request_id(), spec)).first_task_id
        self.occupy(task_id, slot=slot)
        return task_id

    def run_call(self, outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED) -> int:
        self.vacate(task_id := self.start_call(), outcome, result=RESULT, locations=("n1",))
        return task_id

    def release(self, task_id: int) -> set[BlobRef]:
        """Release a call, and return the blobs that the members are told to delete."""
        self.propose(Release((task_id,), (ARGUMENT.digest,)))
        effects = [effect for effect in self.effects if isinstance(effect, BlobsReleased)]
        return {record.ref for effect in effects for record in effect.records}

    @property
    def stored(self) -> set[BlobRef]:
        return {record.ref for record in self.state.blobs.values()}


@pytest.fixture
def calls() -> CallWorld:
    return CallWorld()


@pytest.mark.parametrize("outcome", [AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED])
def test_release_deletes_blobs_and_keeps_the_record(calls: CallWorld, outcome: AttemptOutcome) -> None:
    task_id = calls.run_call(outcome)
    assert calls.release(task_id) == {ARGUMENT, RESULT}
    assert not calls.stored
    assert calls.task(task_id).released
    assert calls.release(task_id) == set()


def test_equal_results_stay_until_their_last_call_is_released(calls: CallWorld) -> None:
    first, second = calls.run_call(), calls.run_call()
    assert calls.release(first) == {ARGUMENT}
    assert calls.release(first) == set(), "a resent release must not drop the other call's reference"
    assert calls.release(second) == {RESULT}


def test_argument_of_an_unfinished_call_stays(calls: CallWorld) -> None:
    task_id = calls.run_call()
    calls.start_call()
    assert calls.release(task_id) == {RESULT}


def test_named_and_uploaded_blobs_stay(calls: CallWorld) -> None:
    calls.propose(RecordBlob(ARGUMENT, ("n1",), outlives_release=True))
    task_id = calls.run_call()
    calls.propose(NameBlob("model", RESULT.digest))
    assert calls.release(task_id) == set()
    assert calls.stored == {ARGUMENT, RESULT}


def test_running_call_is_released_only_once_it_is_stopping(calls: CallWorld) -> None:
    task_id = calls.start_call()
    assert calls.propose(Release((task_id,))) == Affected(0, None)
    calls.propose(Cancel(task_id))
    assert calls.release(task_id) == set()
    calls.vacate(task_id, AttemptOutcome.CANCELLED)
    assert blob_key(ARGUMENT.digest) not in calls.state.indexes.blob_refcounts


def test_late_release_spares_a_retried_call(calls: CallWorld) -> None:
    task_id = calls.run_call(AttemptOutcome.FAILED)
    calls.retry(task_id)
    calls.occupy(task_id)
    calls.vacate(task_id, result=OTHER, locations=("n1",))
    assert OTHER not in calls.release(task_id)
    assert not calls.task(task_id).released


def test_failed_call_with_a_checkpoint_can_still_resume(calls: CallWorld) -> None:
    task_id = calls.start_call()
    calls.apply(RecordBlob(OTHER, ("n1",)), calls.save_command(task_id, OTHER.digest))
    calls.vacate(task_id, AttemptOutcome.FAILED)
    assert calls.release(task_id) == set()
    calls.retry(task_id)
    assert calls.task(task_id).state is TaskState.PENDING
    assert not calls.task(task_id).released


def test_retry_without_the_arguments_is_skipped(calls: CallWorld) -> None:
    calls.release(task_id := calls.run_call(AttemptOutcome.FAILED))
    assert calls.retry(task_id).skipped_count == 1
    assert explain_skip(calls.state, task_id).code == "blob_not_found"


def test_unknown_ids_are_skipped_and_their_number_is_limited(calls: CallWorld) -> None:
    assert calls.propose(Release((7,), ("not a digest", OTHER.digest))) == Affected(0, None)
    assert calls.expect_rejection(Release((7,) * (MAX_RELEASED + 1))) == "invalid_request"


def store_during_attempt(calls: CallWorld, task_id: int, *refs: BlobRef) -> None:
    for ref in refs:
        calls.apply(RecordBlob(ref, (), task_id), RecordBlob(ref, ("n1",), task_id))


def collect_unused(calls: CallWorld) -> None:
    """Do what the leader does after the retention period."""
    calls.advance(calls.state.settings.blob_retention_ms)
    calls.propose(DeleteBlobs(tuple(ref.digest for ref in calls.stored)))


@pytest.mark.parametrize("outcome", [AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED])
def test_blob_that_a_task_stored_lives_as_long_as_its_record(
    calls: CallWorld, outcome: AttemptOutcome
) -> None:
    store_during_attempt(calls, task_id := calls.start_call(), OTHER, RESULT)
    calls.vacate(task_id, outcome, result=RESULT)
    assert calls.release(task_id) == {ARGUMENT, RESULT}
    collect_unused(calls)
    assert calls.stored == {OTHER}
    calls.propose(Purge((task_id,)))
    collect_unused(calls)
    assert not calls.stored


def test_blob_that_a_task_stored_counts_as_uncollected(calls: CallWorld) -> None:
    spec = TaskSpec("noop", owner="anna", edition=Edition.V2, keep_result=True)
    calls.occupy(task_id := calls.accept(submission("detached", spec)).first_task_id)
    store_during_attempt(calls, task_id, OTHER, RESULT)
    calls.vacate(task_id, result=RESULT)
    totals = calls.state.indexes.uncollected.by_owner["anna"]
    assert totals.stored_bytes == OTHER.size_bytes + RESULT.size_bytes


def test_blob_of_an_earlier_attempt_stays_too(calls: CallWorld) -> None:
    store_during_attempt(calls, task_id := calls.start_call(), OTHER)
    calls.propose(RecordBlob(RESULT, (), task_id))  # never stored
    calls.vacate(task_id, AttemptOutcome.CRASHED)
    assert calls.task(task_id).pinned_blobs == (OTHER.digest,)
    calls.advance(60_000)
    calls.run(task_id)
    collect_unused(calls)
    assert calls.stored == {OTHER}


def test_dask_value_gets_only_the_retention_period(calls: CallWorld) -> None:
    store_during_attempt(calls, task_id := calls.start_call(), RESULT)
    calls.vacate(task_id, stats=AttemptStats(intermediate_blobs=(RESULT.digest,)))
    assert calls.release(calls.run_call()) == {ARGUMENT}, "another call's result has the same contents"
    collect_unused(calls)
    assert not calls.stored


@pytest.mark.parametrize(
    "spec", [TaskSpec("noop"), TaskSpec("shell", ("true",), edition=Edition.V2)], ids=["1.x", "program"]
)
def test_other_tasks_keep_no_blobs(calls: CallWorld, spec: TaskSpec) -> None:
    calls.register("n2", kinds=("noop", "shell"))
    calls.occupy(task_id := calls.accept(submission("other", spec)).first_task_id, "n2")
    store_during_attempt(calls, task_id, OTHER)
    calls.vacate(task_id)
    collect_unused(calls)
    assert not calls.stored


@pytest.mark.parametrize("outcome", [AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED])
@pytest.mark.parametrize("is_named", [False, True])
def test_delivered_files_are_deleted_and_a_named_call_keeps_its_result(
    calls: CallWorld, outcome: AttemptOutcome, is_named: bool
) -> None:
    store_during_attempt(calls, task_id := calls.start_call(name=f"{LAYER_PREFIX}1"), OTHER, RESULT)
    calls.vacate(task_id, outcome, result=RESULT, output_files=(("./", OTHER),))
    assert is_uncollected(calls.task(task_id))
    calls.propose(Release(delivered_ids=(task_id,) * 2) if is_named else Release((task_id,) * 2))
    assert not is_uncollected(calls.task(task_id))
    assert calls.stored == ({ARGUMENT, RESULT} if is_named else {ARGUMENT})


def test_files_of_a_call_without_a_shared_directory_stay(calls: CallWorld) -> None:
    store_during_attempt(calls, task_id := calls.start_call(), OTHER)
    calls.vacate(task_id, output_files=(("./", OTHER),))
    calls.propose(Release((task_id,), delivered_ids=(task_id,)))
    assert is_uncollected(calls.task(task_id))
    assert OTHER in calls.stored
