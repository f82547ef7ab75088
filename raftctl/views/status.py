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

SHOWN_FAILURES = 5
SHOWN_FAILURES_MS = 3_600_000
"""Tasks that failed longer ago are not shown any more."""
MAX_TITLE = 24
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
        if_empty: what stands there if there are no rows. Without this text, an empty table is left out.
    """

    title: str
    columns: Mapping[str, str | bool]
    rows: Sequence[Sequence[str | Text]]
    note: str = ""
    if_empty: str = ""

    def needed(self) -> dict[str, int]:
        """Return the columns that are needed, with their positions."""
        return {
            name: at
            for at, (name, usual) in enumerate(self.columns.items())
            if (usual if isinstance(usual, bool) else any(str(row[at]) != usual for row in self.rows))
        }

    def __rich__(self) -> RenderableType:
        if not self.rows:
            return style.render_heading(self.title, self.if_empty)
        needed = self.needed()
        made = style.make_table(self.title, *needed, note=self.note)
        for row in self.rows:
            made.add_row(*(row[at] for at in needed.values()))
        return made


def render_summary(view: ClusterView, cluster: str, columns: int | None = None) -> Text:
    """Return one line: cluster, leader, term, quorum, commit index, queue.

    Args:
        columns: the width of the terminal; if the line is longer, the commit index is left out first.
    """
    found = view.status
    line = Text(cluster or found.cluster_id, style="bold")
    dot = ("  ", "dim")
    line.append(*dot).append("leader ", style="dim")
    line.append(found.leader or "none", style="bold green" if found.leader else "bold red")
    line.append(*dot).append("term ", style="dim").append(str(found.term))
    quorum = found.quorum
    healthy = quorum.ok and quorum.up == quorum.voters
    line.append(*dot).append(*(("quorum ", "dim") if quorum.ok else ("no quorum, up ", "bold red")))
    line.append(
        f"{quorum.up}/{quorum.voters}", style="green" if healthy else "yellow" if quorum.ok else "bold red"
    )
    line.append(*dot).append("queue ", style="dim")
    paused = f" ({found.paused} paused)" if found.paused else ""
    line.append(f"{found.pending} pending{paused} {found.running} running")
    whole = line.copy().append(*dot).append("commit ", style="dim").append(str(found.commit_index))
    if columns is None or whole.cell_len <= columns:
        return whole
    line.truncate(columns, overflow="ellipsis")
    return line


def render_staleness(view: ClusterView) -> Text | None:
    """Return a warning if the view is stale, else None."""
    return style.render_staleness(view.status.read, view.problem.message if view.problem is not None else "")


def all_cordoned(nodes: Sequence[NodeRow]) -> bool:
    """Return whether an operator has cordoned all nodes. A cluster that was made from a backup begins so."""
    held = [node.eligibility == "cordoned" for node in nodes if node.eligibility and not node.is_removed]
    return bool(held) and all(held)


def format_partition(view: ClusterView) -> str:
    """Return which nodes cannot reach each other because of fault injection: ``cut: n1 n2 | n3 n4 n5``; or nothing."""
    names = [node.name for node in view.status.nodes if not node.is_removed]
    names += sorted({name for cut in view.cuts for name in cut} - set(names))
    words = format_cuts(view.cuts, names)
    return f"cut: {words}" if words else ""


def list_nodes(view: ClusterView) -> list[NodeRow]:
    """Return the nodes in the order of *Nodes*: the members, then the workers."""
    return sorted(
        (node for node in view.status.nodes if not node.is_removed), key=lambda node: not node.is_member
    )


def render_nodes(
    view: ClusterView, shown: Sequence[NodeRow], since_ms: int = 0, gone_ms: Mapping[str, int] | None = None
) -> Section:
    """Return the *Nodes* table: the role or the trouble of each node.

    Args:
        since_ms: the age of the view.
        gone_ms: for how long nodes have been in trouble, as far as that is known.
    """
    gone, ran = find_unhealthy(view), {row.node.name: row.task_ids for row in classify_nodes(view).away}

    def cells(node: NodeRow) -> tuple[str | Text, ...]:
        notes = list(list_warnings(view, node))
        if node.name in gone:
            time = f" {format_whole_seconds(gone_ms[node.name])}" if gone_ms and node.name in gone_ms else ""
            left_ms = None if view.problem else node.lease_left_ms  # only a leader starts tasks
            notes = [_starts_again(left_ms, ran[node.name], since_ms), *notes] if ran[node.name] else notes
            colour = "dim" if gone[node.name] == "stopped" else "red"
            return Text(gone[node.name] + time, colour), Text("-", "dim"), Text(", ".join(notes), "red")
        if (node.last_seen_ms or 0) >= LAST_SEEN_WARNING_MS:
            notes.append(f"last seen {format_whole_seconds((node.last_seen_ms or 0) + since_ms)} ago")
        role = node.raft_role.removeprefix("pre_") if node.role == "voter" else node.role
        busy = f"{node.slots - node.slots_free}/{node.slots}"
        return (
            style.colorize("leader" if node.name == view.status.leader else role),
            busy,
            Text(", ".join(notes), "yellow"),
        )

    rows = [(Text(node.name, "bold"), *cells(node)) for node in shown]
    return Section("Nodes", dict.fromkeys(("NODE", "STATE", ">BUSY", "NOTE"), ""), rows)


def _starts_again(lease_left_ms: int | None, task_ids: Sequence[str], since_ms: int) -> str:
    """Return when the tasks of a lost node start again. They may still run there until its lease has ended."""
    tasks = f"{len(task_ids)} tasks start" if task_ids[1:] else f"{task_ids[0]} starts"
    if lease_left_ms is None:
        return f"{tasks} again later"
    return f"{tasks} again in {format_whole_seconds(max(lease_left_ms - since_ms, 1) + 999)}"


def render_jobs(
    view: ClusterView, details: Details, now: int, *, bar_width: int, title_width: int = 0
) -> Section:
    """Return the *Jobs* table: how much of each unfinished job is done, and its time left or why it does not move."""

    def cells(row: JobRow) -> tuple[str | Text, ...]:
        ended = row.total - row.pending - row.running
        title, done = Text(sanitize(row.task)), render_bar(ended / row.total, bar_width, style.BUSY_COLOUR)
        title.truncate(title_width or title.cell_len, overflow="ellipsis")
        why = "paused" if row.paused else "" if row.running else _why(view, details, row.job_id, now)
        left = "" if row.left_ms is None or view.problem else f"{format_eta(row.left_ms)} left"
        return (
            *(row.job_id, row.owner or "-", title, done, f"{ended:>{len(str(row.total))}}/{row.total}"),
            Text(f"{row.failed} failed" if row.failed else "", "red"),
            Text(why, "yellow") if why else left,
        )

    found = view.status
    columns: dict[str, str | bool] = {"ID": "", "OWNER": _has_others(found, details)}
    columns |= dict.fromkeys(("TASK", "DONE", ">ENDED", ">FAILED", "NOTE"), "")
    return Section("Jobs", columns, list(map(cells, found.jobs)), _more(found.job_count - len(found.jobs)))


def count_standalone(found: Status) -> int | None:
    """Return how many waiting tasks belong to no job; None if that is unknown, because there are too many jobs."""
    return (
        None
        if found.job_count > len(found.jobs)
        else max(found.pending - sum(row.pending for row in found.jobs), 0)
    )


def render_standalone(view: ClusterView, details: Details, now: int) -> Text:
    """Return a line about the waiting tasks that belong to no job; empty if there are none."""
    count, why = count_standalone(view.status), _why(view, details, "", now)
    if count == 0 or not (count or why):
        return Text()
    tasks = pluralize(count, "single task") if count else "Single tasks"
    return Text.assemble(f"{tasks} wait{'s' * (count == 1)}{': ' * bool(why)}", (why, "yellow"))


def _why(view: ClusterView, details: Details, job_id: str, now: int) -> str:
    """Return why the tasks of a job wait, in a few words; empty if that is unknown."""
    held = {node.name: node.eligibility for node in view.status.nodes if node.eligibility != "ready"}

    def words(found: Explanation) -> str:
        task = found.task
        if task.paused:
            return "paused"
        if task.waiting_for:
            return "" if task.waiting_for[0].id == task.job_id else f"after {task.waiting_for[0].id}"
        if (left_ms := (task.not_before_ms or 0) - now) > 0:
            return f"{'retry in' if task.attempts else 'delayed for'} {format_rough_duration(left_ms / 1000)}"
        if found.nodes and not any(one.fits for one in found.nodes):
            only_held = (held[one.node] for one in found.nodes if one.node in held and len(one.reasons) == 1)
            return next((f"nodes are {word}" for word in only_held), "no node fits")
        lacking = [
            one.removesuffix(" to become free") for one in found.waits if one.endswith(" to become free")
        ]
        return f"needs {lacking[0]}" if lacking else ""

    return "; ".join(dict.fromkeys(filter(None, map(words, details.waiting.get(job_id, ())))))


def _has_others(found: Status, details: Details) -> bool:
    """Return whether another owner than the user has work."""
    work: list[Task | JobRow | ExecutingRow] = [*found.executing, *found.jobs, *found.next_pending]
    return any(map(details.is_foreign, work))


def _last(tasks: Sequence[Task], details: Details) -> dict[str, str | bool]:
    """Return the last two columns of a table of tasks. That of the owners is left out if all are the user's."""
    return {"OWNER": any(map(details.is_foreign, tasks)), "TASK": ""}


def format_eta(left_ms: int) -> str:
    """Return an estimated time, such as ``about 4 min``. It is so rough that it rarely changes."""
    seconds = left_ms / 1000
    if seconds < 10:
        return "a few seconds"
    return f"about {format_rough_duration(min(round(seconds, -1), 50) if seconds < 60 else seconds)}"


def render_executing(view: ClusterView, details: Details, since_ms: int = 0, *, wide: bool = True) -> Section:
    """Return the *Executing* table, with one row for each task.

    Args:
        since_ms: the age of the view, which is added to the run times of the tasks.
        wide: whether there is room for progress bars. Otherwise the percentage stands after the title.
    """
    found, running = view.status, classify_nodes(view).executing
    slots = Counter(row.task_id for row in running)

    def cells(row: ExecutingRow) -> tuple[str | Text, ...]:
        needs = details.needs.get(row.task_id, Needs())
        absent = "?" if view.stale and row.task_id not in details.needs else "-"
        percent = "" if wide or row.progress is None else f"  {row.progress:.0%}"
        remark = "stopping: " if row.stopping else f"attempt {row.attempt}: " * (row.attempt > 1)
        return (
            *(Text(row.node, "bold"), row.task_id, format_whole_seconds(row.elapsed_ms + since_ms)),
            *(row.owner or "-", str(slots[row.task_id])),
            format_memory(needs.memory_mib) if needs.memory_mib else absent,
            format_gpus(needs.milli_gpus) if needs.milli_gpus else absent,
            style.render_progress(row.progress, row.message[:24]),
            Text.assemble((remark, "yellow"), sanitize(row.task), (percent, "dim")),
        )

    columns: dict[str, str | bool] = {
        "NODE": True,
        "ID": True,
        ">TIME": True,
        "OWNER": _has_others(found, details),
    }
    columns |= {">SLOTS": "1", ">MEM": found.needs_memory, ">GPUS": found.needs_gpus}
    columns |= {"PROGRESS": wide and "-", "TASK": True}
    rows = [cells(row) for row in {row.task_id: row for row in running}.values()]
    return Section("Executing", columns, rows, if_empty="nothing")


def render_free_nodes(view: ClusterView, *, wide: bool = True) -> Section:
    """Return the *Free Nodes* table. It has memory and GPUs only if tasks ask for them, and their totals if `wide`."""
    found = view.status
    free = {node.name: resources.format_free([node]) for node in found.nodes}
    rows: list[Sequence[str | Text]] = [
        (
            Text(row.node, "bold"),
            str(row.slots_free),
            *(one if wide else one.split("/")[0] for one in free[row.node]),
        )
        for row in classify_nodes(view).free
    ]
    columns = {"NODE": True, ">SLOTS": True, ">MEMORY": found.needs_memory, ">GPUS": found.needs_gpus}
    return Section("Free Nodes", columns, rows, if_empty="none")


def render_failed(view: ClusterView, now: int) -> Section:
    """Return the table of the tasks that failed last, with their reasons."""
    rows = [
        (
            task.task_id,
            "-" if task.last_attempt is None else task.last_attempt.node,
            format_time(task.finished_at_ms),
            truncate_title(task, MAX_TITLE),
            Text(sanitize(shorten_reason(task.reason)), style="red"),
        )
        for task in list_recent_failures(view, now)
    ]
    columns = {"ID": "", "NODE": "", "AT": "", "FAILED TASK": "", "REASON": ""}
    return Section("Failed", columns, rows)


def list_recent_failures(view: ClusterView, now: int) -> tuple[Task, ...]:
    """Return the latest tasks that failed within the last hour, the latest first."""
    since = now - SHOWN_FAILURES_MS
    return tuple(task for task in view.status.failures[:SHOWN_FAILURES] if (task.finished_at_ms or 0) > since)


def exclude_job_tasks(view: ClusterView, tasks: Sequence[Task]) -> tuple[Task, ...]:
    """Return the tasks that do not belong to a job in the table *Jobs*."""
    shown = {row.job_id for row in view.status.jobs}
    return tuple(task for task in tasks if task.job_id not in shown)


def render_pending(view: ClusterView, details: Details, now: int) -> Section:
    """Return the table of the tasks that are next in the queue."""
    tasks = exclude_job_tasks(view, view.status.next_pending)
    rows = [
        (task.task_id, _waiting(task, now), str(task.priority), task.owner or "-", task.title)
        for task in tasks
    ]
    columns = {"ID": "", ">WAITING": "", ">PRIORITY": "0"} | _last(tasks, details)
    return Section("Pending", columns, rows, _more(view.status.pending - len(rows)))


def _waiting(task: Task, now: int) -> str:
    if task.paused:
        return "paused"
    if task.not_before_ms is not None and task.not_before_ms > now:
        what = "retry" if task.attempts else "starts"
        return f"{what} in {format_duration(task.not_before_ms - now)}"
    return format_age(task.submitted_at_ms, now).removesuffix(" ago")


def render_schedules(view: ClusterView, details: Details) -> Section:
    """Return the table of the schedules that are due next."""
    tasks = view.status.schedules
    rows = [
        (
            one.task_id,
            "paused" if one.paused else format_next_run(one),
            format_last_run(one) or "-",
            one.owner or "-",
            one.title,
        )
        for one in tasks
    ]
    columns = {"ID": "", "NEXT": "", "LAST RUN": ""} | _last(tasks, details)
    return Section("Scheduled", columns, rows, _more(view.status.scheduled - len(rows)))


def render_recent(view: ClusterView, details: Details, now: int) -> Section:
    """Return the table of the tasks that ended last, without those in *Jobs* and *Failed*."""
    found = view.status
    above = {task.task_id for task in list_recent_failures(view, now)}
    tasks = [task for task in exclude_job_tasks(view, found.recent) if task.task_id not in above]
    rows = [
        (
            task.task_id,
            style.colorize(str(task.state)),
            last.node if (last := task.last_attempt) is not None else "-",
            format_span(last.started_at_ms, last.ended_at_ms) if last is not None else "-",
            format_time(task.finished_at_ms),
            task.owner or "-",
            task.title,
        )
        for task in tasks
    ]
    counts = f"{found.succeeded} succeeded, {found.failed} failed, {found.cancelled} cancelled"
    columns = {"ID": "", "STATE": "succeeded", "NODE": "", ">TOOK": "", "AT": ""} | _last(tasks, details)
    return Section("Recent", columns, rows, counts)


def _more(count: int) -> str:
    return f"and {count} more" if count > 0 else ""


def render_warnings(view: ClusterView) -> list[Text]:
    """Return a line for each problem of the whole cluster, the worst first."""
    serious = [f"{one.message}; try: {one.try_}" for one in view.different_states.values()]
    serious += [f"{view.lacking_blobs}; try: raftctl doctor"] * bool(view.lacking_blobs)
    others = [format_partition(view), ALL_CORDONED * all_cordoned(view.status.nodes)]
    return [
        *style.render_log_loss(find_truncated_nodes(view.infos.values())),
        *(Text(qualify(text), "bold red") for text in serious),
        *(Text(qualify(text), "bold yellow") for text in others if text),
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
    details, (wrong, meaning) = details or Details(), build_headline(view)
    head = Text.assemble(wrong, " " * bool(wrong), (meaning, "bold"))
    parts: list[RenderableType] = [head, render_summary(view, cluster, columns)]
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
        if part.rows or part.if_empty if isinstance(part, Section) else part:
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
    out = Text(format_time(change.time_ms), style="dim")
    what = change.task.task_id if change.task is not None else change.node or "-"
    message = change.message
    if change.change.startswith("job_"):
        what, message = message, ""  # the message is the id of the job
    out.append(f"  {what:<6} ", style="bold")
    word = change.change.removeprefix("job_").replace("_", " ")
    out.append(f"{word:<10}", style=_STYLES.get(change.change, ""))
    details = []
    if change.task is not None:
        last = change.task.last_attempt
        details.append(change.task.title)
        if last is not None and change.change not in ("submitted",):
            details.append(f"on {last.node}, attempt {last.number}, token {last.fencing_token}")
    if message:
        details.append(message)
    if change.by and change.by not in message:  # the reason of a cancelled task contains the name
        details.append(f"by {change.by}")
    return out.append("  " + sanitize("; ".join(details)) if details else "")


def render_notice(text: str, now: int) -> Text:
    """Return a line about ``--watch`` itself, for example that its connection to a node was lost."""
    out = Text(format_time(now), style="dim").append(f"  -      {'watch':<10}", style="yellow")
    return out.append(f"  {sanitize(text)}")
