"""The live screen of ``raftctl status --watch``: the tables of `status` in frames that have fixed places."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace
from rich.text import Text

from raftctl.base.durations import format_whole_seconds
from raftctl.base.hints import qualify
from raftctl.base.text import pluralize, sanitize
from raftctl.client.errors import Unavailable
from raftctl.client.models import NodeRow, now_ms
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views import status, style
from raftctl.views.failure_groups import shorten_reason
from raftctl.views.failures import truncate_title
from raftctl.views.headline import STALE_NOTICE, build_headline
from raftctl.views.history import RETENTION_S, History
from raftctl.views.occupancy import find_unhealthy, list_warnings
from raftctl.views.status import Details, Section
from raftctl.views.tasks import format_next_run

MIN_COLUMNS, MIN_LINES = 50, 8
WIDE = 110
"""From this many columns on, the tables have room for more details."""
_FRAME_LINES = {"Nodes": 2, "Executing": 3, "Jobs": 2, "Log": 2}
_FRAME_COLUMNS = 4
_MIN_WIDTHS = {"STATE": len("cut off 1m00s"), ">TIME": len("1m00s")}
_SHORTENED = ("TASK", "NOTE", "PROGRESS", "OWNER")


def allocate_rows(
    lines: int, *, members: int, nodes: int, slots: int, jobs: int, extra: int = 0
) -> dict[str, int]:
    """Return the number of rows of each part, so that they fill the terminal; 0 if there is no room for a part.

    Args:
        others: the further rows of *Jobs*, such as the latest failure. They come and go, so they move only *Log*.
    """
    usual = max(jobs, 1) + (1 if lines < 32 else 3)
    wishes = (  # the most important first
        *(("Nodes", 1), ("Executing", 1), ("Nodes", min(nodes, members + 1)), ("Jobs", 1), ("Executing", 3)),
        *(("Nodes", min(nodes, lines // 3)), ("Executing", 5), ("Jobs", usual), ("Log", lines // 8)),
        *(("Executing", min(slots, lines // 4)), ("Nodes", nodes), ("Executing", slots)),
        *(("Log", lines), ("Jobs", lines), ("Executing", lines)),
    )
    rows, left = dict.fromkeys(_FRAME_LINES, 0), lines - 1
    for part, wanted in wishes:
        frame = 0 if rows[part] else _FRAME_LINES[part]
        if (more := min(wanted - rows[part], left - frame)) > 0:
            rows[part] += more
            left -= more + frame
    if rows["Log"] and (lacking := jobs + extra - rows["Jobs"]) > 0:
        rows["Jobs"] += lacking if lacking < rows["Log"] else rows["Log"] + _FRAME_LINES["Log"]
        rows["Log"] = max(rows["Log"] - lacking, 0)
    return rows


def render_screen(
    view: ClusterView,
    details: Details,
    history: History,
    cluster: str,
    size: tuple[int, int],
    now: int,
    *,
    since_ms: int = 0,
    problem: str | None = None,
) -> list[Text]:
    """Return the lines of the screen.

    Args:
        size: the columns and lines of the terminal.
        now: the time on the clock of `history`.
        since_ms: the age of the view.
        problem: why there is no newer view, if no node answers.
    """
    (columns, lines), found = size, view.status
    words = build_headline(view, now - history.led_at_ms)
    if problem is not None:
        words = (
            Text(f"The cluster has not answered for {format_whole_seconds(since_ms)}.", "bold red"),
            STALE_NOTICE,
        )
        view = replace(view, problem=Unavailable(problem))
    head = _head(*words, f"{cluster}  term {found.term}  commit {found.commit_index}", columns)
    if columns < MIN_COLUMNS or lines < MIN_LINES:
        return [head, _cell(f"The tables need {MIN_COLUMNS}x{MIN_LINES}.", columns)][:lines]
    nodes = status.list_nodes(view)
    jobs = _jobs(view, details, history, columns, now_ms(found.read) + since_ms)
    rows = allocate_rows(
        lines,
        members=sum(node.is_member for node in nodes),
        nodes=len(nodes),
        slots=sum(node.slots for node in nodes),
        jobs=len(found.jobs),
        extra=len(jobs) - len(found.jobs),
    )
    old = ", old" if STALE_NOTICE in words[1] else ""

    def table(section: Section, width: int) -> list[Text]:
        body = _grid(section, rows["Executing"], width, history)
        body += [Text(section.if_empty, "dim")] * (not section.rows)
        note = f"{len(section.rows)}{old}"
        return _frame(section.title, note, body, width, rows["Executing"] + 1, len(section.rows) + 1)

    name_width = min(max([4, *(len(node.name) for node in nodes)]), columns // 6)
    right = min(max(22 + name_width, columns * 2 // 7 + 4), columns * 2 // 5, 44 + name_width)
    executing = table(
        status.render_executing(view, details, 0 if old else since_ms, wide=columns >= WIDE), columns - right
    )
    free = table(status.render_free_nodes(view, wide=columns >= WIDE), right)

    seconds = min(max(columns - 56 - name_width, 5), RETENTION_S)
    answering = replace(view, infos={}) if problem else view
    body = _nodes(answering, history, rows["Nodes"], columns, seconds, now, since_ms)
    voters = f"{found.quorum.up} of {pluralize(found.quorum.voters, 'voter')}"
    note = f"{'old' if problem else 'no leader' if old else voters}; last {seconds} s"
    drawn = [head, *_frame("Nodes", note, body, columns, rows["Nodes"])]
    if warnings := [Text(problem, "red")] if problem else status.render_warnings(view):
        more = qualify(f"and {len(warnings) - 1} more: raftctl status") if warnings[1:] else ""
        drawn[-1] = _border("╰╯", warnings[0], columns, more)
    drawn += [Text.assemble(*pair) for pair in zip(executing, free, strict=True)]
    if rows["Jobs"]:
        note = f"{found.pending} waiting, {found.succeeded} succeeded, {found.failed} failed{old}"
        total = len(jobs) + found.job_count - len(found.jobs)
        drawn += _frame(
            "Jobs", note, jobs, columns, rows["Jobs"], total, "" if rows["Log"] else "no room for Log"
        )
    else:
        drawn[1] = _border("╭╮", style.render_heading("Nodes"), columns, "no room for Jobs and Log")
    return drawn + (_log(history, rows["Log"], columns, now) if rows["Log"] else [])


def _head(wrong: Text, meaning: str, facts: str, width: int) -> Text:
    """Return the sentence, and the facts at its right if they fit."""
    wrong = _cell(wrong, min(_cell(wrong).cell_len, max(width - len(meaning) - 1, width // 2)))
    line = _cell(Text.assemble(wrong, " " * bool(wrong), (meaning, "bold")))
    if (room := width - line.cell_len) >= _cell(facts).cell_len + 2:
        line += _cell(Text(facts, "dim"), room, right=True)
    return _cell(line, width)


def _nodes(
    view: ClusterView, history: History, rows: int, width: int, seconds: int, now: int, since_ms: int
) -> list[Text]:
    """Return the rows of *Nodes*. If there are too many nodes, the last row counts the least important ones."""
    nodes, gone = status.list_nodes(view), find_unhealthy(view)
    fits_members = sum(node.is_member for node in nodes) < rows

    def word(node: NodeRow) -> str:
        return (
            gone.get(node.name)
            or (*list_warnings(view, node), "busy" if node.slots_free < node.slots else "idle")[0]
        )

    def rank(node: NodeRow) -> tuple[bool, ...]:
        is_well = word(node) in ("busy", "idle", "stopped")
        return not (node.is_member and fits_members), is_well, word(node) == "stopped", node.name not in gone

    others = {node.name: node for node in sorted(nodes, key=rank)[rows - 1 :] if len(nodes) > rows}
    shown = [node for node in nodes if node.name not in others]
    section = status.render_nodes(
        view, shown, since_ms, {name: now - at for name, at in history.well_at_ms.items()}
    )
    cells = [
        (*row[:2], history.render_sparkline(node.name, node.slots, seconds, now), *row[2:])
        for node, row in zip(shown, section.rows, strict=True)
    ]
    names = dict.fromkeys(("NODE", "STATE", "LANE", ">BUSY", "NOTE"), True)
    body = _grid(replace(section, columns=names, rows=cells), rows, width, history)[1:]
    if others:
        counts = Counter(map(word, others.values()))
        order = sorted(counts, key=lambda one: (one in ("busy", "idle"), one))
        parts = [Text(f"{counts[one]} {one}", "red" if one in gone.values() else "") for one in order]
        body.append(Text.assemble(f"and {len(others)} more: ", Text(", ").join(parts)))
    return body


def _jobs(view: ClusterView, details: Details, history: History, width: int, now: int) -> list[Text]:
    """Return the rows of *Jobs*: the jobs, the single tasks that wait, the next schedule and the latest failure."""
    found = view.status
    if not found.jobs:
        history.widths["Jobs"].clear()
    section = status.render_jobs(view, details, now, bar_width=1, title_width=width // 5)
    used = _grid(section, len(found.jobs), width, history)[0].cell_len
    bar_width = max(width - _FRAME_COLUMNS - used + 1, 8)
    section = status.render_jobs(view, details, now, bar_width=bar_width, title_width=width // 5)
    body = _grid(section, len(found.jobs), width, history)[1:]
    if single := status.render_standalone(view, details, now):
        body.append(single)
    for task in found.schedules[:1]:
        more = f" (and {found.scheduled - 1} more)" if found.scheduled > 1 else ""
        when = "paused" if task.paused else f"next {format_next_run(task)}"
        body.append(Text.assemble((f"Scheduled{more}: ", "dim"), f"{task.task_id}, {when}: {task.title}"))
    for task in status.list_recent_failures(view, now)[:1]:
        title = f"{task.task_id} {truncate_title(task, width // 5)}  "
        body.append(Text.assemble(("Latest failure: ", "dim"), title, (shorten_reason(task.reason), "red")))
    return body or [Text("none", "dim")]


def _log(history: History, rows: int, width: int, now: int) -> list[Text]:
    lines, rate = history.select_lines(rows, now)
    cells = [(Text(line.log_index, "dim"), Text(line.label, line.style), line.text) for line in lines]
    body = _grid(Section("Log", dict.fromkeys((">INDEX", "WHAT", "NOTE"), True), cells), rows, width, history)
    note = f"a sample of {rate} changes a second" if rate > rows else ""
    return _frame("Log", note, body[1:], width, rows, hint="q quits")


def _cell(text: str | Text, width: int | None = None, *, right: bool = False) -> Text:
    """Return a text without control characters, and shorten or pad it to this many columns."""
    made = Text.assemble(sanitize(text) if isinstance(text, str) else text)
    made.plain = sanitize(made.plain)
    if width is not None:
        made.pad_left(max(width - made.cell_len, 0) * right)
        made.truncate(width, overflow="ellipsis", pad=True)
    return made


def _grid(section: Section, count: int, width: int, history: History) -> list[Text]:
    """Return the names of the columns and the first rows, for a frame of this width. A column that was needed stays."""
    rows = [dict(zip(section.columns, map(_cell, row), strict=True)) for row in section.rows[:count]]
    known, needed = history.widths[section.title], section.needed()
    known.pop("LANE", 0)  # the widths of lanes and bars depend on the terminal
    known.pop("DONE", 0)
    head = {name: Text(name.lstrip(">") if section.if_empty else "", "dim") for name in section.columns}
    for name in needed:
        known[name] = max(
            known[name], _MIN_WIDTHS.get(name, 1), *(row[name].cell_len for row in (head, *rows))
        )
    widths = {name: known[name] for name in section.columns if known[name]}
    room, gaps = width - _FRAME_COLUMNS, len(widths) - 1
    least = {name: min(one, 10) if name in _SHORTENED else one for name, one in widths.items()}
    gap = 2 if sum(least.values()) + 2 * gaps <= room else 1
    for _ in range(sum(widths.values()) + gap * gaps - room):
        widths[max(widths, key=lambda name: (widths[name] > least[name], widths[name]))] -= 1
    return [
        Text(" " * gap).join(_cell(row[name], one, right=name[0] == ">") for name, one in widths.items())
        for row in (head, *rows)
    ]


def _frame(
    title: str, note: str, body: Sequence[Text], width: int, rows: int, total: int = 0, hint: str = ""
) -> list[Text]:
    """Return a frame with this many rows. Its lower border says how many of `total` rows it does not show."""
    missing = total - len(body[:rows])
    inside = [_cell(line, width - _FRAME_COLUMNS) for line in [*body, *[Text()] * rows][:rows]]
    return [
        _border("╭╮", Text.assemble((title, "bold"), (f" {note}".rstrip(), "dim")), width),
        *(Text.assemble(("│ ", "dim"), line, (" │", "dim")) for line in inside),
        _border("╰╯", Text(f"and {missing} more" if missing > 0 else ""), width, hint),
    ]


def _border(corners: str, label: Text, width: int, hint: str = "") -> Text:
    end = f" {hint} " * bool(hint) + f"─{corners[1]}"
    room = width - 2 - len(end)
    if label:
        label = Text.assemble(" ", _cell(label, min(_cell(label).cell_len, room - 2)), " ")
    return Text.assemble((f"{corners[0]}─", "dim"), label, ("─" * (room - label.cell_len) + end, "dim"))
