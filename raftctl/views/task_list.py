"""The task list of ``raftctl status --watch``: a job's tasks, all failures, or the pending tasks outside jobs."""

from rich.text import Text

from raftctl.base.durations import format_age
from raftctl.base.record import Record
from raftctl.client.models import Job, JobRow, Task, TaskState
from raftctl.views import style
from raftctl.views.bindings import Kind, Row
from raftctl.views.failure_groups import shorten_reason
from raftctl.views.status import Section
from raftctl.views.tasks import format_eviction
from raftctl.views.titles import fit_task_titles

FAILURES = Row(Kind.SUMMARY, "failed", "(newest first, one row per job)", shown_among=Kind.JOB)
PENDING = Row(Kind.SUMMARY, "pending", "outside jobs", shown_among=Kind.JOB)

_ORDER = (TaskState.FAILED, TaskState.RUNNING, TaskState.PENDING, TaskState.CANCELLED, TaskState.SUCCEEDED)


def count_states(job: Job | JobRow) -> dict[TaskState, int]:
    """Return a job's non-zero task counts, failures first."""
    return {state: count for state in _ORDER if (count := getattr(job, state))}


def rank_state(state: TaskState) -> int:
    """Return the position of a state's tasks in a list."""
    return _ORDER.index(state)


def make_row(source: Row, task: Task) -> Row:
    """Return a task's row in the list that `source` opens. In a summary's list, a task stands for its whole job."""
    if task.job_id and source.kind is Kind.SUMMARY:
        return Row(Kind.JOB, task.job_id, "whole job", task.owner, shown_among=Kind.TASK)
    return Row(Kind.TASK, task.task_id, task.title, task.owner, task_kind=task.kind)


class TaskList(Record):
    """The loaded part of a list.

    Attributes:
        anchor_index: the row around which it was loaded.
        lacks_last_task: whether the job's last task has no record. A large array creates its tasks gradually.
        notice: why the rows are missing or stale.
    """

    rows: tuple[Row, ...] = ()
    tasks: tuple[Task, ...] = ()  # one per row
    job: Job | None = None
    anchor_index: int = 0
    lacks_last_task: bool = False
    notice: str = ""

    def render(self, title_width: int, now: int, *, shows_age: bool) -> Section:
        """Render the rows. The note counts all of the job's tasks, whether or not they are loaded."""
        cells = []
        titles = fit_task_titles(self.tasks, title_width)
        for row, task, task_title in zip(self.rows, self.tasks, titles, strict=True):
            title, reason = task_title, _format_reason(task)
            if row.kind is Kind.JOB:
                title, reason = task.name or title, f"{task.task_id}: {reason}"
            node = task.last_attempt.node if task.last_attempt else "-"
            colour = style.STATE_STYLES[task.state]
            state = style.colorize(str(task.state))
            if shows_age:
                state.append(f" {format_age(task.finished_at_ms, now)}")
            cells.append((row.id, state, node, title, Text(reason, colour)))
        counts = count_states(self.job) if self.job else {}
        note = ", ".join(f"{count} {state}" for state, count in counts.items())
        columns = dict.fromkeys(("ID", "STATUS", "NODE", "TASK", "REASON"), True)
        return Section("Tasks", columns, cells, note, placeholder="none")

    def find_states(self, row: Row) -> set[TaskState]:
        """Return the state of a row's task. The result is empty for a job, or if the row is not loaded."""
        return {task.state for task in self.tasks if task.task_id == row.id}

    def list_notes(self) -> list[str]:
        """Explain why tasks may be missing from the list."""
        notes = [self.notice] if self.notice else []
        if self.job and self.job.evicted_count:
            notes.append(format_eviction(self.job))
        elif self.lacks_last_task:  # nothing was evicted, so it never existed
            notes.append("Tasks that the job has not created yet are counted, but not listed.")
        return notes or ([] if self.rows else ["none"])


LOADING = TaskList(notice="loading ...")


def _format_reason(task: Task) -> str:
    if task.state is not TaskState.PENDING:
        return shorten_reason(task)
    if task.paused:
        return "paused"
    return f"after {task.waiting_for[0].id}" if task.waiting_for else ""
