"""The tables of ``raftctl status``: *Jobs*, *Executing*, *Free Nodes*, *Away*, *Failed*, *Pending* and *Recent*.

*Jobs* has a bar for each job that has not ended. Its tasks are not in *Pending* and *Recent*, where they would replace
all others.

A node that is down or unreachable is only in *Away*, with the tasks that it ran. A healthy node is in *Executing* or in
*Free Nodes*, or in both if only some of its slots are occupied. A healthy node that is idle and accepts no tasks, for
example because it is cordoned, is only in *Away*.

All functions depend only on a `ClusterView` and the time, so that ``--watch`` draws the same tables. Changes of the
cluster are lines of text, for ``raftctl events`` and ``--watch``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace
from rich.console import Group, RenderableType
from rich.text import Text

from raftctl.base.durations import ago, between, clock, format_duration, without_fraction
from raftctl.base.record import Record
from raftctl.base.text import printable
from raftctl.client.models import Change, ExecutingRow, FreeNodeRow, JobRow, NodeRow, Task
from raftctl.client.progress import rough_time
from raftctl.client.reads.cluster_view import ClusterView, with_lost_entries
from raftctl.cluster.cuts import in_words
from raftctl.views import resources, style
from raftctl.views.failures import short_title
from raftctl.views.places import AwayNode, Places, places
from raftctl.views.reasons import brief
from raftctl.views.steady import Steady
from raftctl.views.style import STATE_STYLES
from raftctl.views.tasks import last_run, next_date

LEAST_ROWS = 2
"""If there is no space for this many rows of a section, it is left out."""
SHOWN_TASKS = 2
"""If a node in the table *Away* ran more tasks than this, only their number is shown."""
SHOWN_FAILURES = 5
SHOWN_FAILURES_MS = 3_600_000
"""Tasks that failed longer ago are not shown any more."""
MAX_TITLE = 24
"""How much of a task's title is shown beside the reason why it failed, in columns."""
ALL_CORDONED = "all nodes are cordoned, so no task starts; to start the work: raftctl node uncordon --all"
USUAL_SILENCE_MS = 2_000
"""The leader hears more often from a healthy node."""


def summary(view: ClusterView, cluster: str, columns: int | None = None) -> Text:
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


def staleness(view: ClusterView) -> Text | None:
    """Return a warning if the view is stale, else None."""
    return style.staleness(view.status.read, view.problem.message if view.problem is not None else "")


def all_cordoned(nodes: Sequence[NodeRow]) -> bool:
    """Return whether an operator has cordoned all nodes. A cluster that was made from a backup begins so."""
    held = [node.eligibility == "cordoned" for node in nodes if node.eligibility and not node.is_removed]
    return bool(held) and all(held)


def partition(view: ClusterView) -> str:
    """Return which nodes cannot reach each other because of fault injection: ``cut: n1 n2 | n3 n4 n5``; or nothing."""
    names = [node.name for node in view.status.nodes if not node.is_removed]
    names += sorted({name for cut in view.cuts for name in cut} - set(names))
    words = in_words(view.cuts, names)
    return f"cut: {words}" if words else ""


def jobs(view: ClusterView) -> Section:
    """Return the *Jobs* table: how much of each unfinished job is done."""
    found = view.status
    rows = [
        (
            row.job_id,
            style.bar((row.total - row.pending - row.running) / row.total),
            f"{row.total - row.pending - row.running:>{len(str(row.total))}}/{row.total}",
            Text(str(row.failed), style="red" if row.failed else "dim"),
            style.state("paused") if row.paused else "-" if row.left_ms is None else about(row.left_ms),
            row.owner or "-",
            row.task,
        )
        for row in found.jobs
    ]
    columns = {"ID": "", "PROGRESS": "", ">ENDED": "", ">FAILED": "", "TIME LEFT": ""} | _last(found.jobs)
    return Section("Jobs", columns, rows, _shown_of(found.job_count))


def _last(found: Sequence[Task | JobRow | ExecutingRow]) -> dict[str, str]:
    """Return the last two columns of a table. That of the owners is left out if there is only one owner."""
    return {"OWNER": (found and found[0].owner) or "-", "TASK": ""}


def about(left_ms: int) -> str:
    """Return an estimated time, such as ``about 4 min``. It is so rough that it rarely changes."""
    seconds = left_ms / 1000
    if seconds < 10:
        return "a few seconds"
    return f"about {rough_time(min(round(seconds, -1), 50) if seconds < 60 else seconds)}"


def executing(found: Places, since_ms: int = 0, *, one_slot: bool = False) -> Section:
    """Return the *Executing* table.

    Args:
        since_ms: the age of the view, which is added to the run times of the tasks.
        one_slot: whether each node has only one slot. Then the number of the slot is left out.
    """
    rows = [
        (
            _noted(row.node, found),
            str(row.slot),
            row.task_id,
            without_fraction(row.elapsed_ms + since_ms),
            Text("stopping", style="yellow") if row.stopping else style.bar(row.progress, row.message[:24]),
            row.owner or "-",
            f"attempt {row.attempt}: {row.task}" if row.attempt > 1 else row.task,
        )
        for row in found.executing
    ]
    columns = {
        "NODE": "",
        ">SLOT": "0" if one_slot else "",
        "ID": "",
        ">ELAPSED": "",
        "PROGRESS": "-",
        **_last(found.executing),
    }
    return Section("Executing", columns, rows, _shown_of(len(rows)), if_empty="nothing")


def _noted(name: str, found: Places) -> Text:
    text = Text(name, style="bold")
    note = found.notes.get(name)
    return text.append(f", {note}", style="not bold yellow") if note else text


def free_nodes(view: ClusterView, found: Places, since_ms: int = 0) -> Section:
    """Return the *Free Nodes* table. It has memory and GPUs only if tasks ask for them."""
    status = view.status
    free = {node.name: resources.free([node]) for node in status.nodes}
    rows = [
        (
            Text(row.node, style="bold"),
            style.slots(row.slots_free, row.slots),
            *free[row.node],
            row.role,
            style.state(found.notes.get(row.node, "ready")),
            _silence(row, since_ms),
        )
        for row in found.free
    ]
    only_voters = all(node.role == "voter" for node in status.nodes)
    columns: dict[str, str | bool] = {
        "NODE": "",
        ">SLOTS": "",
        ">MEMORY": status.needs_memory,
        ">GPUS": status.needs_gpus,
        "ROLE": "voter" if only_voters else "",
        "STATE": "ready",
        ">LAST SEEN": "now",
    }
    return Section("Free Nodes", columns, rows, _shown_of(len(rows)), if_empty="none")


def _silence(row: FreeNodeRow, since_ms: int) -> str:
    """Return how long ago the leader heard from a node; ``now`` if this is the usual time between two messages."""
    if row.last_seen_ms is None:
        return "-"
    return (
        "now"
        if row.last_seen_ms < USUAL_SILENCE_MS
        else f"{format_duration(row.last_seen_ms + since_ms)} ago"
    )


def away(found: Places, since_ms: int = 0) -> Section:
    """Return the *Away* table: nodes that accept no tasks, why not, and when other nodes can run their tasks."""
    ran = ["TASKS"] if any(row.task_ids for row in found.away) else []
    rows: list[Sequence[RenderableType]] = [
        (
            Text(row.node.name, style="bold"),
            row.node.role,
            Text(", ".join(row.reasons), style="red"),
            *([_placed_again(row, since_ms)] if ran else []),
            row.node.address,
        )
        for row in found.away
    ]
    columns = dict.fromkeys(("NODE", "ROLE", "STATE", *ran, "ADDRESS"), "")
    return Section("Away", columns, rows, _shown_of(len(rows)))


def _placed_again(row: AwayNode, since_ms: int) -> str:
    """Return the tasks of a node, and when other nodes can run them: ``t3, placed again in 4.1s``.

    The task may still run on the lost node, so no other node may run it before the lease has ended.
    """
    count = len(row.task_ids)
    tasks = " ".join(row.task_ids) if count <= SHOWN_TASKS else f"{count} tasks"
    left_ms = row.node.lease_left_ms
    if not count or left_ms is None:
        return tasks
    return f"{tasks}, placed again in {format_duration(max(left_ms - since_ms, 0))}"


def failed(view: ClusterView, now: int) -> Section:
    """Return the table of the tasks that failed last, with their reasons."""
    rows = [
        (
            task.task_id,
            "-" if task.last_attempt is None else task.last_attempt.node,
            clock(task.finished_at_ms),
            short_title(task, MAX_TITLE),
            Text(printable(brief(task.reason)), style="red"),
        )
        for task in recent_failures(view, now)
    ]
    columns = {"ID": "", "NODE": "", "AT": "", "FAILED TASK": "", "REASON": ""}
    return Section("Failed", columns, rows)


def recent_failures(view: ClusterView, now: int) -> tuple[Task, ...]:
    """Return the latest tasks that failed within the last hour, the latest first."""
    since = now - SHOWN_FAILURES_MS
    return tuple(task for task in view.status.failures[:SHOWN_FAILURES] if (task.finished_at_ms or 0) > since)


def without_jobs(view: ClusterView, tasks: Sequence[Task]) -> tuple[Task, ...]:
    """Return the tasks that do not belong to a job in the table *Jobs*."""
    shown = {row.job_id for row in view.status.jobs}
    return tuple(task for task in tasks if task.job_id not in shown)


def pending(view: ClusterView, now: int) -> Section:
    """Return the table of the tasks that are next in the queue."""
    tasks = without_jobs(view, view.status.next_pending)
    rows = [
        (task.task_id, _waiting(task, now), str(task.priority), task.owner or "-", task.title)
        for task in tasks
    ]
    total = view.status.pending
    columns = {"ID": "", ">WAITING": "", ">PRIORITY": "0"} | _last(tasks)
    return Section(
        "Pending", columns, rows, lambda shown: f"and {total - shown} more" if total > shown else ""
    )


def _waiting(task: Task, now: int) -> str:
    if task.paused:
        return "paused"
    if task.not_before_ms is not None and task.not_before_ms > now:
        what = "retry" if task.attempts else "starts"
        return f"{what} in {format_duration(task.not_before_ms - now)}"
    return ago(task.submitted_at_ms, now).removesuffix(" ago")


def schedules(view: ClusterView) -> Section:
    """Return the table of the schedules that are due next."""
    tasks = view.status.schedules
    rows = [
        (
            one.task_id,
            "paused" if one.paused else next_date(one),
            last_run(one) or "-",
            one.owner or "-",
            one.title,
        )
        for one in tasks
    ]
    columns = {"ID": "", "NEXT": "", "LAST RUN": ""} | _last(tasks)
    return Section("Scheduled", columns, rows, _shown_of(view.status.scheduled))


def recent(view: ClusterView, now: int) -> Section:
    """Return the table of the tasks that ended last, without those in *Jobs* and *Failed*."""
    found = view.status
    above = {task.task_id for task in recent_failures(view, now)}
    tasks = [task for task in without_jobs(view, found.recent) if task.task_id not in above]
    rows = [
        (
            task.task_id,
            style.state(str(task.state)),
            last.node if (last := task.last_attempt) is not None else "-",
            between(last.started_at_ms, last.ended_at_ms) if last is not None else "-",
            clock(task.finished_at_ms),
            task.owner or "-",
            task.title,
        )
        for task in tasks
    ]
    counts = f"{found.succeeded} succeeded, {found.failed} failed, {found.cancelled} cancelled"
    columns = {"ID": "", "STATE": "succeeded", "NODE": "", ">TOOK": "", "AT": ""} | _last(tasks)
    return Section("Recent", columns, rows, lambda _: counts)


def _shown_of(total: int) -> Callable[[int], str]:
    """Return the note of a table that says if rows are left out: ``5 of 12``."""
    return lambda shown: f"{shown} of {total}" if total > shown else ""


def page(
    view: ClusterView,
    cluster: str,
    now: int,
    *,
    since_ms: int = 0,
    columns: int | None = None,
    lines: int | None = None,
    news: Sequence[Text] = (),
    happened: Sequence[Text] = (),
    steady: Steady | None = None,
) -> Group:
    """Return the whole status, or as much of it as fits on the terminal.

    Args:
        view: the state of the cluster.
        cluster: its name.
        now: Unix milliseconds.
        since_ms: how old the view is, in milliseconds.
        columns: the width of the terminal; None means no limit.
        lines: the height of the terminal; None means no limit.
        news: lines that are always shown, right under the first line.
        happened: the last changes, one line each.
        steady: what the page has shown before, if it is drawn again and again.
    """
    steady = steady or Steady()
    found, nodes = view.status, places(view)
    stale, cut = staleness(view), partition(view)
    head = [
        summary(view, cluster, columns),
        *([stale] if stale is not None else []),
        *([Text(cut, style="bold yellow")] if cut else []),
        *([Text(ALL_CORDONED, style="bold yellow")] if all_cordoned(found.nodes) else []),
        *style.lost_entries(with_lost_entries(view.infos.values())),
        *[
            Text(f"{one.message}; try: {one.try_}", style="bold red")
            for one in view.different_states.values()
        ],
        *(
            [Text(f"{view.lacking_blobs}; try: raftctl doctor", style="bold red")]
            if view.lacking_blobs
            else []
        ),
        *news,
    ]
    if lines is not None:
        head = [_unwrapped(line) for line in head]
    sections = (
        jobs(view),
        executing(nodes, since_ms, one_slot=all(node.slots <= 1 for node in found.nodes)),
        free_nodes(view, nodes, since_ms),
        away(nodes, since_ms),
        failed(view, now),
        pending(view, now),
        schedules(view),
        recent(view, now),
        Section("Changes", {}, [[_unwrapped(line)] for line in happened]),
    )
    steadied = [replace(one, room=steady.room(one.title, len(one.rows), now)) for one in sections]
    return Group(*head, *fitted(steadied, steady, None if lines is None else lines - len(head)))


def _unwrapped(line: Text) -> Text:
    """Return a line that is cut off if it does not fit."""
    copy = line.copy()
    copy.no_wrap, copy.overflow = True, "ellipsis"
    return copy


# --- fitting sections into a terminal --------------------------------------------------------------------------------


class Section(Record):
    """A part of the page, such as the table *Pending*.

    Attributes:
        columns: as for `style.filled`. Without columns, each row is a line of text, and the last ones are shown.
        note: returns what stands beside the title if this many rows are shown.
        if_empty: what stands beside the title if there are no rows. A section with this text is vital: it is always
            shown.
        room: how many rows it has room for. Blank lines follow the others, so that the sections below do not move.
    """

    title: str
    columns: Mapping[str, str | bool]
    rows: Sequence[Sequence[RenderableType]]
    note: Callable[[int], str] = lambda _: ""
    if_empty: str = ""
    room: int = 0

    @property
    def frame(self) -> int:
        """How many lines the section has besides its rows."""
        return 3 if self.columns else 1

    @property
    def least(self) -> int:
        """The smallest number of lines that the section needs, including the blank line above it."""
        if self.if_empty:
            return 1 + (self.frame if self.room else 1)
        return 1 + self.frame + min(self.room, LEAST_ROWS)

    def drawn(self, steady: Steady, room: int) -> list[RenderableType]:
        """Return the section with room for this many rows. Blank lines stand for the rows that it does not have."""
        count = min(len(self.rows), room)
        blank = [Text()] * (room - count)
        if not self.rows:
            title = style.heading(self.title, self.if_empty) if self.if_empty else Text()
            return [title, *[Text()] * (self.frame - 1 if room else 0), *blank]
        if not self.columns:
            return [style.heading(self.title), *(line for [line] in self.rows[-count:]), *blank]
        return [
            style.filled(self.title, self.columns, self.rows[:count], steady, note=self.note(count)),
            *blank,
        ]


def fitted(sections: Sequence[Section], steady: Steady, lines: int | None) -> list[RenderableType]:
    """Return the sections that fit into this many lines, with a blank line above each; None means all of them.

    The vital sections are always shown, and get their rows first. Any other section is left out if its rows do not fit.
    """
    parts: list[RenderableType] = []
    there = [section for section in sections if section.if_empty or section.room]
    limits = [section.room for section in there] if lines is None else _row_limits(there, lines)
    for section, limit in zip(there, limits, strict=True):
        if limit != 0 or section.if_empty:
            parts += [Text(), *section.drawn(steady, limit)]
    return parts


def _row_limits(sections: Sequence[Section], lines: int) -> list[int]:
    """Return how many rows each section gets; 0 for one that is left out."""
    limits = [0] * len(sections)
    vital = [place for place, section in enumerate(sections) if section.if_empty]
    room = lines - sum(sections[place].least for place in vital)
    room = _share(sections, limits, vital, max(room, len(vital)))
    chosen = []
    for place, section in enumerate(sections):
        if not section.if_empty and section.least <= room:
            limits[place] = min(section.room, LEAST_ROWS)
            room -= section.least
            chosen.append(place)
    _share(sections, limits, chosen, room)
    return limits


def _share(sections: Sequence[Section], limits: list[int], places: Sequence[int], room: int) -> int:
    """Distribute lines evenly among sections that do not show all of their rows yet.

    Args:
        sections: all sections of the page.
        limits: the number of rows that each section shows. This function increases them.
        places: the indexes of the sections that may get more rows.
        room: the number of free lines.

    Returns:
        The number of lines that are still free.
    """
    while room > 0 and (short := [place for place in places if limits[place] < sections[place].room]):
        for place in short[:room]:
            limits[place] += 1
            room -= 1
    return room


_STYLES = {
    **STATE_STYLES,
    "node_lost": "red",
    "node_unreachable": "red",
    "node_up": "green",
    "leader": "bold green",
    "retrying": "yellow",
}


def line(change: Change) -> Text:
    """Return a line like ``12:00:00  t17  running    on n3  render-tile 42, attempt 1, token 1.57``."""
    out = Text(clock(change.time_ms), style="dim")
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
    return out.append("  " + printable("; ".join(details)) if details else "")


def note(text: str, now: int) -> Text:
    """Return a line about ``--watch`` itself, for example that its connection to a node was lost."""
    out = Text(clock(now), style="dim").append(f"  -      {'watch':<10}", style="yellow")
    return out.append(f"  {printable(text)}")


def news(text: str, now: int) -> Text:
    """Return a line about the cluster itself, to be shown right under its name."""
    return Text(clock(now), style="dim").append(f"  {printable(text)}", style="not dim yellow")
