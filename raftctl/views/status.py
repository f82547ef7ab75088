"""The tables of ``raftctl status``: *Nodes*, *Executing*, *Free Nodes*, *Jobs*, *Failed*, *Pending* and others.

*Jobs* has a bar for each job that has not ended. Its tasks are not in *Pending* and *Recent*, where they would replace
all others.

A node that is down or unreachable is only in *Nodes*, with the tasks that it ran. A healthy node that accepts tasks is
also in *Executing* or in *Free Nodes*, or in both if only some of its slots are occupied.

All functions depend only on a `ClusterView` and the time, so that ``--watch`` draws the same tables. Changes of the
cluster are lines of text, for ``raftctl events`` and ``--watch``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec import field
from rich.console import Group, RenderableType
from rich.text import Text

from raftctl.base.durations import format_age, format_duration, format_span, format_time, format_whole_seconds
from raftctl.base.hints import qualify
from raftctl.base.record import Record
from raftctl.base.text import pluralize, sanitize
from raftctl.client.calls.progress import format_rough_duration, render_bar
from raftctl.client.models import Change, ExecutingRow, Explanation, JobRow, Needs, NodeRow, Status, Task
from raftctl.client.process.user import current_user
from raftctl.client.reads.cluster_view import ClusterView, find_truncated_nodes
from raftctl.cluster.partitions import format_cuts
from raftctl.views import resources, style
from raftctl.views.failure_groups import shorten_reason
from raftctl.views.failures import truncate_title
from raftctl.views.headline import build_headline
from raftctl.views.occupancy import classify_nodes, find_unhealthy, list_warnings
from raftctl.views.style import STATE_STYLES
from raftctl.views.tasks import format_last_run, format_next_run
from raftd.scheduler.state.resources import format_gpus, format_memory

MAX_FAILURES = 5
FAILURE_WINDOW_MS = 3_600_000
"""Tasks that failed longer ago are not shown any more."""
TITLE_WIDTH = 24
"""How much of a task's title is shown beside the reason why it failed, in columns."""
ALL_CORDONED = "all nodes are cordoned, so no task starts; to start the work: raftctl node uncordon --all"
LAST_SEEN_WARNING_MS = 2_000
"""The leader hears more often from a healthy node."""


class Details(Record):
    """What the tables show besides the status.

    Attributes:
        me: the owner of the tasks that the user submits.
        waiting: why tasks wait, for each job that runs none; the key of the tasks without a job is empty.
        needs: the memory and GPUs of the running tasks, by id.
    """

    user: str = ""
    waiting: Mapping[str, tuple[Explanation, ...]] = field(default_factory=dict)
    needs: Mapping[str, Needs] = field(default_factory=dict)

    def is_foreign(self, work: Task | JobRow | ExecutingRow) -> bool:
        """Return whether a task or job belongs to another owner than the user."""
        return work.owner not in (self.user or current_user(), "")


class Section(Record):
    """A table, such as *Pending*.

    Attributes:
        columns: their names, as for `style.table`, and whether each is needed. A text means that the column is needed
            if it has any other value.
        note: what stands beside the title.
        placeholder: what stands there if there are no rows. Without this text, an empty table is left out.
    """

    title: str
    columns: Mapping[str, str | bool]
    rows: Sequence[Sequence[str | Text]]
    note: str = ""
    placeholder: str = ""

    def select_columns(self) -> dict[str, int]:
        """Return the columns that are needed, with their positions."""
        return {
            name: index
            for index, (name, default) in enumerate(self.columns.items())
            if (
                default if isinstance(default, bool) else any(str(row[index]) != default for row in self.rows)
            )
        }

    def __rich__(self) -> RenderableType:
        if not self.rows:
            return style.render_heading(self.title, self.placeholder)
        columns = self.select_columns()
        table = style.make_table(self.title, *columns, note=self.note)
        for row in self.rows:
            table.add_row(*(row[index] for index in columns.values()))
        return table


def render_summary(view: ClusterView, cluster: str, columns: int | None = None) -> Text:
    """Return one line: cluster, leader, term, quorum, commit index, queue.

    Args:
        columns: the width of the terminal; if the line is longer, the commit index is left out first.
    """
    status = view.status
    line = Text(cluster or status.cluster_id, style="bold")
    gap = ("  ", "dim")
    line.append(*gap).append("leader ", style="dim")
    line.append(status.leader or "none", style="bold green" if status.leader else "bold red")
    line.append(*gap).append("term ", style="dim").append(str(status.term))
    quorum = status.quorum
    healthy = quorum.ok and quorum.up == quorum.voters
    line.append(*gap).append(*(("quorum ", "dim") if quorum.ok else ("no quorum, up ", "bold red")))
    line.append(
        f"{quorum.up}/{quorum.voters}", style="green" if healthy else "yellow" if quorum.ok else "bold red"
    )
    line.append(*gap).append("queue ", style="dim")
    paused = f" ({status.paused} paused)" if status.paused else ""
    line.append(f"{status.pending} pending{paused} {status.running} running")
    full_line = line.copy().append(*gap).append("commit ", style="dim").append(str(status.commit_index))
    if columns is None or full_line.cell_len <= columns:
        return full_line
    line.truncate(columns, overflow="ellipsis")
    return line


def render_staleness(view: ClusterView) -> Text | None:
    """Return a warning if the view is stale, else None."""
    return style.render_staleness(view.status.read, view.problem.message if view.problem is not None else "")


def all_cordoned(nodes: Sequence[NodeRow]) -> bool:
    """Return whether an operator has cordoned all nodes. A cluster that was made from a backup begins so."""
    cordoned = [node.eligibility == "cordoned" for node in nodes if node.eligibility and not node.is_removed]
    return bool(cordoned) and all(cordoned)


def format_partition(view: ClusterView) -> str:
    """Return which nodes cannot reach each other because of fault injection: ``cut: n1 n2 | n3 n4 n5``; or nothing."""
    names = [node.name for node in view.status.nodes if not node.is_removed]
    names += sorted({name for cut in view.cuts for name in cut} - set(names))
    groups = format_cuts(view.cuts, names)
    return f"cut: {groups}" if groups else ""


def list_nodes(view: ClusterView) -> list[NodeRow]:
    """Return the nodes in the order of *Nodes*: the members, then the workers."""
    return sorted(
        (node for node in view.status.nodes if not node.is_removed), key=lambda node: not node.is_member
    )


def render_nodes(
    view: ClusterView, nodes: Sequence[NodeRow], age_ms: int = 0, downtime_ms: Mapping[str, int] | None = None
) -> Section:
    """Return the *Nodes* table: the role or the trouble of each node.

    Args:
        since_ms: the age of the view.
        gone_ms: for how long nodes have been in trouble, as far as that is known.
    """
    unhealthy, task_ids = (
        find_unhealthy(view),
        {row.node.name: row.task_ids for row in classify_nodes(view).away},
    )

    def render_row(node: NodeRow) -> tuple[str | Text, ...]:
        notes = list(list_warnings(view, node))
        if node.name in unhealthy:
            downtime = (
                f" {format_whole_seconds(downtime_ms[node.name])}"
                if downtime_ms and node.name in downtime_ms
                else ""
            )
            left_ms = None if view.problem else node.lease_left_ms  # only a leader starts tasks
            notes = (
                [_format_requeue(left_ms, task_ids[node.name], age_ms), *notes]
                if task_ids[node.name]
                else notes
            )
            colour = "dim" if unhealthy[node.name] == "stopped" else "red"
            return (
                Text(unhealthy[node.name] + downtime, colour),
                Text("-", "dim"),
                Text(", ".join(notes), "red"),
            )
        if (node.last_seen_ms or 0) >= LAST_SEEN_WARNING_MS:
            notes.append(f"last seen {format_whole_seconds((node.last_seen_ms or 0) + age_ms)} ago")
        role = node.raft_role.removeprefix("pre_") if node.role == "voter" else node.role
        busy = f"{node.slots - node.slots_free}/{node.slots}"
        return (
            style.colorize("leader" if node.name == view.status.leader else role),
            busy,
            Text(", ".join(notes), "yellow"),
        )

    rows = [(Text(node.name, "bold"), *render_row(node)) for node in nodes]
    return Section("Nodes", dict.fromkeys(("NODE", "STATE", ">BUSY", "NOTE"), ""), rows)


def _format_requeue(lease_left_ms: int | None, task_ids: Sequence[str], age_ms: int) -> str:
    """Return when the tasks of a lost node start again. They may still run there until its lease has ended."""
    tasks = f"{len(task_ids)} tasks start" if task_ids[1:] else f"{task_ids[0]} starts"
    if lease_left_ms is None:
        return f"{tasks} again later"
    return f"{tasks} again in {format_whole_seconds(max(lease_left_ms - age_ms, 1) + 999)}"


def render_jobs(
    view: ClusterView, details: Details, now: int, *, bar_width: int, title_width: int = 0
) -> Section:
    """Return the *Jobs* table: how much of each unfinished job is done, and its time left or why it does not move."""

    def render_row(row: JobRow) -> tuple[str | Text, ...]:
        finished = row.total - row.pending - row.running
        title, progress = (
            Text(sanitize(row.task)),
            render_bar(finished / row.total, bar_width, style.BUSY_COLOUR),
        )
        title.truncate(title_width or title.cell_len, overflow="ellipsis")
        reason = (
            "paused" if row.paused else "" if row.running else _explain_wait(view, details, row.job_id, now)
        )
        eta = "" if row.left_ms is None or view.problem else f"{format_eta(row.left_ms)} left"
        return (
            *(
                row.job_id,
                row.owner or "-",
                title,
                progress,
                f"{finished:>{len(str(row.total))}}/{row.total}",
            ),
            Text(f"{row.failed} failed" if row.failed else "", "red"),
            Text(reason, "yellow") if reason else eta,
        )

    status = view.status
    columns: dict[str, str | bool] = {"ID": "", "OWNER": _is_shared(status, details)}
    columns |= dict.fromkeys(("TASK", "DONE", ">ENDED", ">FAILED", "NOTE"), "")
    return Section(
        "Jobs",
        columns,
        list(map(render_row, status.jobs)),
        _format_overflow(status.job_count - len(status.jobs)),
    )


def count_standalone(status: Status) -> int | None:
    """Return how many waiting tasks belong to no job; None if that is unknown, because there are too many jobs."""
    return (
        None
        if status.job_count > len(status.jobs)
        else max(status.pending - sum(row.pending for row in status.jobs), 0)
    )


def render_standalone(view: ClusterView, details: Details, now: int) -> Text:
    """Return a line about the waiting tasks that belong to no job; empty if there are none."""
    count, reason = count_standalone(view.status), _explain_wait(view, details, "", now)
    if count == 0 or not (count or reason):
        return Text()
    tasks = pluralize(count, "single task") if count else "Single tasks"
    return Text.assemble(f"{tasks} wait{'s' * (count == 1)}{': ' * bool(reason)}", (reason, "yellow"))


def _explain_wait(view: ClusterView, details: Details, job_id: str, now: int) -> str:
    """Return why the tasks of a job wait, in a few words; empty if that is unknown."""
    ineligible = {node.name: node.eligibility for node in view.status.nodes if node.eligibility != "ready"}

    def summarize(explanation: Explanation) -> str:
        task = explanation.task
        if task.paused:
            return "paused"
        if task.waiting_for:
            return "" if task.waiting_for[0].id == task.job_id else f"after {task.waiting_for[0].id}"
        if (left_ms := (task.not_before_ms or 0) - now) > 0:
            return f"{'retry in' if task.attempts else 'delayed for'} {format_rough_duration(left_ms / 1000)}"
        if explanation.nodes and not any(node.fits for node in explanation.nodes):
            states = (
                ineligible[node.node]
                for node in explanation.nodes
                if node.node in ineligible and len(node.reasons) == 1
            )
            return next((f"nodes are {state}" for state in states), "no node fits")
        shortages = [
            node.removesuffix(" to become free")
            for node in explanation.waits
            if node.endswith(" to become free")
        ]
        return f"needs {shortages[0]}" if shortages else ""

    return "; ".join(dict.fromkeys(filter(None, map(summarize, details.waiting.get(job_id, ())))))


def _is_shared(status: Status, details: Details) -> bool:
    """Return whether another owner than the user has work."""
    work: list[Task | JobRow | ExecutingRow] = [*status.executing, *status.jobs, *status.next_pending]
    return any(map(details.is_foreign, work))


def _get_columns(tasks: Sequence[Task], details: Details) -> dict[str, str | bool]:
    """Return the last two columns of a table of tasks. That of the owners is left out if all are the user's."""
    return {"OWNER": any(map(details.is_foreign, tasks)), "TASK": ""}


def format_eta(left_ms: int) -> str:
    """Return an estimated time, such as ``about 4 min``. It is so rough that it rarely changes."""
    seconds = left_ms / 1000
    if seconds < 10:
        return "a few seconds"
    return f"about {format_rough_duration(min(round(seconds, -1), 50) if seconds < 60 else seconds)}"


def render_executing(view: ClusterView, details: Details, age_ms: int = 0, *, wide: bool = True) -> Section:
    """Return the *Executing* table, with one row for each task.

    Args:
        since_ms: the age of the view, which is added to the run times of the tasks.
        wide: whether there is room for progress bars. Otherwise the percentage stands after the title.
    """
    status, running = view.status, classify_nodes(view).executing
    slots = Counter(row.task_id for row in running)

    def render_row(row: ExecutingRow) -> tuple[str | Text, ...]:
        needs = details.needs.get(row.task_id, Needs())
        fallback = "?" if view.stale and row.task_id not in details.needs else "-"
        percent = "" if wide or row.progress is None else f"  {row.progress:.0%}"
        prefix = "stopping: " if row.stopping else f"attempt {row.attempt}: " * (row.attempt > 1)
        return (
            *(Text(row.node, "bold"), row.task_id, format_whole_seconds(row.elapsed_ms + age_ms)),
            *(row.owner or "-", str(slots[row.task_id])),
            format_memory(needs.memory_mib) if needs.memory_mib else fallback,
            format_gpus(needs.milli_gpus) if needs.milli_gpus else fallback,
            style.render_progress(row.progress, row.message[:24]),
            Text.assemble((prefix, "yellow"), sanitize(row.task), (percent, "dim")),
        )

    columns: dict[str, str | bool] = {
        "NODE": True,
        "ID": True,
        ">TIME": True,
        "OWNER": _is_shared(status, details),
    }
    columns |= {">SLOTS": "1", ">MEM": status.needs_memory, ">GPUS": status.needs_gpus}
    columns |= {"PROGRESS": wide and "-", "TASK": True}
    rows = [render_row(row) for row in {row.task_id: row for row in running}.values()]
    return Section("Executing", columns, rows, placeholder="nothing")


def render_free_nodes(view: ClusterView, *, wide: bool = True) -> Section:
    """Return the *Free Nodes* table. It has memory and GPUs only if tasks ask for them, and their totals if `wide`."""
    status = view.status
    free = {node.name: resources.format_free([node]) for node in status.nodes}
    rows: list[Sequence[str | Text]] = [
        (
            Text(row.node, "bold"),
            str(row.slots_free),
            *(text if wide else text.split("/")[0] for text in free[row.node]),
        )
        for row in classify_nodes(view).free
    ]
    columns = {"NODE": True, ">SLOTS": True, ">MEMORY": status.needs_memory, ">GPUS": status.needs_gpus}
    return Section("Free Nodes", columns, rows, placeholder="none")


def render_failed(view: ClusterView, now: int) -> Section:
    """Return the table of the tasks that failed last, with their reasons."""
    rows = [
        (
            task.task_id,
            "-" if task.last_attempt is None else task.last_attempt.node,
            format_time(task.finished_at_ms),
            truncate_title(task, TITLE_WIDTH),
            Text(sanitize(shorten_reason(task.reason)), style="red"),
        )
        for task in list_recent_failures(view, now)
    ]
    columns = {"ID": "", "NODE": "", "AT": "", "FAILED TASK": "", "REASON": ""}
    return Section("Failed", columns, rows)


def list_recent_failures(view: ClusterView, now: int) -> tuple[Task, ...]:
    """Return the latest tasks that failed within the last hour, the latest first."""
    cutoff_ms = now - FAILURE_WINDOW_MS
    return tuple(
        task for task in view.status.failures[:MAX_FAILURES] if (task.finished_at_ms or 0) > cutoff_ms
    )


def exclude_job_tasks(view: ClusterView, tasks: Sequence[Task]) -> tuple[Task, ...]:
    """Return the tasks that do not belong to a job in the table *Jobs*."""
    job_ids = {row.job_id for row in view.status.jobs}
    return tuple(task for task in tasks if task.job_id not in job_ids)


def render_pending(view: ClusterView, details: Details, now: int) -> Section:
    """Return the table of the tasks that are next in the queue."""
    tasks = exclude_job_tasks(view, view.status.next_pending)
    rows = [
        (task.task_id, _format_wait(task, now), str(task.priority), task.owner or "-", task.title)
        for task in tasks
    ]
    columns = {"ID": "", ">WAITING": "", ">PRIORITY": "0"} | _get_columns(tasks, details)
    return Section("Pending", columns, rows, _format_overflow(view.status.pending - len(rows)))


def _format_wait(task: Task, now: int) -> str:
    if task.paused:
        return "paused"
    if task.not_before_ms is not None and task.not_before_ms > now:
        label = "retry" if task.attempts else "starts"
        return f"{label} in {format_duration(task.not_before_ms - now)}"
    return format_age(task.submitted_at_ms, now).removesuffix(" ago")


def render_schedules(view: ClusterView, details: Details) -> Section:
    """Return the table of the schedules that are due next."""
    tasks = view.status.schedules
    rows = [
        (
            task.task_id,
            "paused" if task.paused else format_next_run(task),
            format_last_run(task) or "-",
            task.owner or "-",
            task.title,
        )
        for task in tasks
    ]
    columns = {"ID": "", "NEXT": "", "LAST RUN": ""} | _get_columns(tasks, details)
    return Section("Scheduled", columns, rows, _format_overflow(view.status.scheduled - len(rows)))


def render_recent(view: ClusterView, details: Details, now: int) -> Section:
    """Return the table of the tasks that ended last, without those in *Jobs* and *Failed*."""
    status = view.status
    failed_ids = {task.task_id for task in list_recent_failures(view, now)}
    tasks = [task for task in exclude_job_tasks(view, status.recent) if task.task_id not in failed_ids]
    rows = [
        (
            task.task_id,
            style.colorize(str(task.state)),
            attempt.node if (attempt := task.last_attempt) is not None else "-",
            format_span(attempt.started_at_ms, attempt.ended_at_ms) if attempt is not None else "-",
            format_time(task.finished_at_ms),
            task.owner or "-",
            task.title,
        )
        for task in tasks
    ]
    counts = f"{status.succeeded} succeeded, {status.failed} failed, {status.cancelled} cancelled"
    columns = {"ID": "", "STATE": "succeeded", "NODE": "", ">TOOK": "", "AT": ""} | _get_columns(
        tasks, details
    )
    return Section("Recent", columns, rows, counts)


def _format_overflow(count: int) -> str:
    return f"and {count} more" if count > 0 else ""


def render_warnings(view: ClusterView) -> list[Text]:
    """Return a line for each problem of the whole cluster, the worst first."""
    errors = [f"{error.message}; try: {error.try_}" for error in view.different_states.values()]
    errors += [f"{view.lacking_blobs}; try: raftctl doctor"] * bool(view.lacking_blobs)
    warnings = [format_partition(view), ALL_CORDONED * all_cordoned(view.status.nodes)]
    return [
        *style.render_log_loss(find_truncated_nodes(view.infos.values())),
        *(Text(qualify(text), "bold red") for text in errors),
        *(Text(qualify(text), "bold yellow") for text in warnings if text),
    ]


def render_status(
    view: ClusterView, cluster: str, now: int, details: Details | None = None, *, columns: int | None = None
) -> Group:
    """Return the whole status.

    Args:
        cluster: the name of the cluster.
        now: Unix milliseconds.
        columns: the width of the terminal; None means no limit.
    """
    details, (health, impact) = details or Details(), build_headline(view)
    headline = Text.assemble(health, " " * bool(health), (impact, "bold"))
    parts: list[RenderableType] = [headline, render_summary(view, cluster, columns)]
    parts += filter(None, (render_staleness(view), *render_warnings(view)))
    for part in (
        *(render_nodes(view, list_nodes(view)), render_executing(view, details), render_free_nodes(view)),
        *(
            render_jobs(view, details, now, bar_width=16 if (columns or 0) > 100 else 8),
            render_standalone(view, details, now),
        ),
        *(
            render_failed(view, now),
            render_pending(view, details, now),
            render_schedules(view, details),
            render_recent(view, details, now),
        ),
    ):
        if part.rows or part.placeholder if isinstance(part, Section) else part:
            parts += [Text(), part]
    return Group(*parts)


_STYLES = {
    **STATE_STYLES,
    "node_lost": "red",
    "node_unreachable": "red",
    "node_up": "green",
    "leader": "bold green",
    "retrying": "yellow",
}


def render_change(change: Change) -> Text:
    """Return a line like ``12:00:00  t17  running    on n3  render-tile 42, attempt 1, token 1.57``."""
    line = Text(format_time(change.time_ms), style="dim")
    subject = change.task.task_id if change.task is not None else change.node or "-"
    message = change.message
    if change.change.startswith("job_"):
        subject, message = message, ""  # the message is the id of the job
    line.append(f"  {subject:<6} ", style="bold")
    label = change.change.removeprefix("job_").replace("_", " ")
    line.append(f"{label:<10}", style=_STYLES.get(change.change, ""))
    details = []
    if change.task is not None:
        attempt = change.task.last_attempt
        details.append(change.task.title)
        if attempt is not None and change.change not in ("submitted",):
            details.append(f"on {attempt.node}, attempt {attempt.number}, token {attempt.fencing_token}")
    if message:
        details.append(message)
    if change.by and change.by not in message:  # the reason of a cancelled task contains the name
        details.append(f"by {change.by}")
    return line.append("  " + sanitize("; ".join(details)) if details else "")


def render_notice(text: str, now: int) -> Text:
    """Return a line about ``--watch`` itself, for example that its connection to a node was lost."""
    line = Text(format_time(now), style="dim").append(f"  -      {'watch':<10}", style="yellow")
    return line.append(f"  {sanitize(text)}")
