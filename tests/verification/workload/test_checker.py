"""The mixed workload's checker detects every type of violation."""

import pytest
from msgspec.structs import replace

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState
from raftd.scheduler.state import model
from raftd.spec.records import BlobRef
from tests.raftd.backup.contents import BackupContents
from tests.verification.workload import ledger
from tests.verification.workload.checker import OnlineChecker, Sample
from tests.verification.workload.history import AttemptView, TaskView

pytestmark = pytest.mark.ci

FIRST, SECOND = FencingToken(1, 1), FencingToken(1, 2)
LEDGER = "start t1 2 1.2 0 7\nend t1 2 1.2 0 7\n"


class RecordingChecker(OnlineChecker):
    """A checker that has seen t1 succeed, and collects the prefix of each violation message."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        super().__init__(lambda text: self.violations.append(text.split(":")[0]))
        self.record_acknowledged(["t1"])
        self.check_finished(finished_task(), by_watch=True)


def finished_task(
    task_id: str = "t1", token: FencingToken = SECOND, state: TaskState = TaskState.SUCCEEDED
) -> TaskView:
    attempt = AttemptView(2, token, AttemptOutcome(state.value), "n1", "", 1, 2, 3)
    return TaskView(task_id, "", 0, state, (attempt,), "", 9)


def test_a_correct_run_has_no_violations() -> None:
    probe = RecordingChecker()
    probe.check_finished(finished_task())
    probe.record_scheduled("t1", 5)
    probe.record_scheduled("t1", 5)
    probe.check_file("a", b"x", b"x")
    probe.check_pause("j1", {FIRST}, {FIRST})
    probe.finish(ledger.parse("start t1 1 1.1 0 6\n" + LEDGER))
    assert probe.violations == []


def test_a_lost_task_and_a_reused_id() -> None:
    probe = RecordingChecker()
    probe.record_acknowledged(["t1", "t2"])
    probe.finish(ledger.parse(LEDGER))
    assert probe.violations == ["two requests got the id t1", "lost"]


def test_a_second_a_different_and_a_failed_end() -> None:
    probe = RecordingChecker()
    probe.check_finished(finished_task(), by_watch=True)
    probe.check_finished(finished_task(token=FIRST))
    probe.check_finished(finished_task("t2", state=TaskState.FAILED))
    assert probe.violations == ["ended twice", "different ends", "did not succeed once"]


def test_a_wrong_and_an_unreadable_file() -> None:
    probe = RecordingChecker()
    probe.check_file("a", b"x", b"y")
    probe.check_file("a", b"x", OSError())
    assert probe.violations == ["wrong file", "unreadable file"]


def test_a_start_during_a_pause() -> None:
    probe = RecordingChecker()
    probe.check_pause("j1", {FIRST}, {FIRST, SECOND})
    assert probe.violations == ["started while paused"]


def test_a_doubled_run_of_the_schedule() -> None:
    probe = RecordingChecker()
    probe.record_scheduled("t2", 5)
    probe.record_scheduled("t3", 5)
    assert probe.violations == ["two runs for the date 5"]


@pytest.mark.parametrize(
    ("text", "violation"),
    [
        ("", "the ledger contradicts the end of t1"),
        (LEDGER + LEDGER, "the ledger contradicts the end of t1"),
        (LEDGER + "start t2 1 1.3 0 8", "ran, but was not acknowledged"),
        (f"start t1 1 1.1 0 6\n{LEDGER}end t1 1 1.1 0 6", "two attempts at once"),
    ],
)
def test_a_ledger_that_disagrees(text: str, violation: str) -> None:
    probe = RecordingChecker()
    probe.finish(ledger.parse(text))
    assert probe.violations == [violation]


@pytest.mark.parametrize(
    ("memory", "disk", "enforced", "count"),
    [(109, 109, True, 0), (111, 100, True, 1), (100, 111, True, 1), (200, 200, False, 0)],
)
def test_growth_of_more_than_a_tenth(memory: int, disk: int, enforced: bool, count: int) -> None:
    probe = RecordingChecker()
    samples = [Sample(20, "n1", 20, 1, 1), Sample(40, "n1", 40, 100, 100), Sample(50, "n1", 50, memory, disk)]
    probe.check_growth("n1", samples, 60, enforced=enforced)
    assert probe.violations == ["growth"] * count


def backup_task(
    task_id: int = 1, state: model.TaskState = model.TaskState.SUCCEEDED, digest: str = "d1"
) -> model.Task:
    task = model.Task(
        task_id, model.TaskSpec("shell"), state, None, None, "", 0, 0, (), 0, 0, 0, None, None, 0, 0
    )
    return replace(task, output_files=(("a", BlobRef(digest, 1)),))


@pytest.mark.parametrize(
    ("backup", "violations"),
    [
        (BackupContents([backup_task(), backup_task(2)], {"d1"}), []),
        (BackupContents([backup_task(2)], {"d1"}), ["task missing from backup"]),
        (BackupContents([backup_task(), backup_task()], {"d1"}), ["duplicate task in backup"]),
        (BackupContents([backup_task(state=model.TaskState.RUNNING)], {"d1"}), ["wrong state in backup"]),
        (BackupContents([backup_task()], set()), ["wrong or missing file in backup"]),
        (BackupContents([backup_task(digest="d2")], {"d1", "d2"}), ["wrong or missing file in backup"]),
    ],
)
def test_a_backup_must_contain_what_was_acknowledged(backup: BackupContents, violations: list[str]) -> None:
    probe = RecordingChecker()
    probe.check_backup(backup, task_ids=["t1"], outputs={"t1": ("a", "d1")})
    assert probe.violations == violations
