"""Human-readable output about tasks, jobs and blobs: lists with one line each, and all details of one task or job."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from itertools import groupby

from msgspec.structs import replace
from rich.console import Group, RenderableType
from rich.segment import Segment, Segments
from rich.table import Table
from rich.text import Text

from raftctl.base.durations import format_age, format_duration, format_iso, format_span
from raftctl.base.hints import qualify
from raftctl.base.text import format_size, pluralize, sanitize
from raftctl.client.models import (
    Attempt,
    AttemptOutcome,
    BlobStat,
    Condition,
    Dependency,
    Explanation,
    Job,
    ReadInfo,
    Schedule,
    Task,
    TaskState,
    Usage,
)
from raftctl.client.placeholders import from_utf8
from raftctl.views import data, failures, resources, style
from raftctl.views.failure_groups import FailureGroup, group_failures, suggest_mem_flag
from raftd.base.cron import format_timestamp
from raftd.errors import EVICTED
from raftd.scheduler.state.resources import MIB, format_memory

_COLUMNS = (("ID", 8), ("STATE", 10), ("NODE", 8), ("ATTEMPT", 8), ("TOOK", 8), ("SUBMITTED", 14))


def measure_owners(found: Sequence[Task | Job]) -> int:
    """Return the width of the column for the owners in a list; 0 if there is only one owner."""
    owners = {one.owner for one in found}
    return 2 + max(map(len, ("OWNER", *owners))) if len(owners) > 1 else 0


def render_header(read: ReadInfo | None, owner_width: int = 0) -> Group:
    """Return the column names of the list of tasks. If the list is stale, a warning is above them."""
    columns = (*_COLUMNS, ("OWNER", owner_width))
    names = Text("".join(f"{name:<{width}}" for name, width in columns if width) + "TASK", style="dim")
    stale = style.render_staleness(read)
    return Group(stale, names) if stale is not None else Group(names)


def render_row(task: Task, now: int, width: int, owner_width: int = 0) -> Text:
    """Return a task as one line of at most `width` columns.

    The cells have fixed widths. So the first tasks can be printed before the others have been fetched.
    """
    last = task.last_attempt
    cells = (
        task.task_id,
        "paused" if task.paused and task.state in ("pending", "scheduled") else str(task.state),
        last.node if last is not None else "-",
        str(last.number) if last is not None else "-",
        format_run_time(last, now) if last is not None else "-",
        format_age(task.submitted_at_ms, now),
    )
    columns = list(zip(_COLUMNS, cells, strict=True))
    if task.schedule is not None and not task.state.terminal:  # its dates take the place of the attempt
        run = f", last {_run_with_state(task.schedule)}" if task.schedule.last_run else ""
        room = sum(column for _, column in _COLUMNS[2:])
        columns[2:] = [(("", room), f"next {format_next_run(task)}{run}")]
    out = Text()
    for (name, column), cell in columns:
        out.append(
            f"{cell:<{column - 1}} ", style=style.STATE_STYLES.get(cell, "") if name == "STATE" else ""
        )
    if owner_width:
        out.append(sanitize(task.owner or "-").ljust(owner_width))
    out.append(sanitize(task.title))
    out.truncate(width, overflow="ellipsis")
    return out


def format_next_run(task: Task) -> str:
    """Return the next date of a schedule in its zone; empty for other tasks, and if it has ended."""
    return (
        ""
        if task.schedule is None or task.state.terminal
        else format_timestamp(task.schedule.next_at_ms, task.zone)
    )


def _submitter(task: Task) -> str:
    """Return who has submitted a schedule, if that was a task; empty otherwise."""
    one = task.schedule
    return f"{one.submitted_by} on {one.submitted_on}" if one is not None and one.submitted_on else ""


def format_last_run(task: Task) -> str:
    """Return the last run of a schedule, how it has ended, and its date; empty if there is none."""
    one = task.schedule
    if one is None or one.last_run is None:
        return ""
    when = "by hand" if one.last_run_by_hand else format_timestamp(one.last_run_at_ms or 0, task.zone)
    return f"{_run_with_state(one)} ({when})"


def _run_with_state(schedule: Schedule) -> str:
    return f"{schedule.last_run} {schedule.last_run_state or ''}".rstrip()


def summarize_files(tasks: Sequence[Task], count: int = 0) -> str:
    """Return the number and the size of the files that tasks have returned: ``3 files (1.2 MiB)``."""
    sizes = [ref.size_bytes for task in tasks for ref in task.output_files.values()]
    return f"{pluralize(count or len(sizes), 'file')} ({format_size(sum(sizes))})"


def format_outcome(task: Task) -> str:
    """Return how a task ended: ``t17 succeeded on n3 in 1.2s``."""
    last = task.last_attempt
    text = f"{task.task_id} {task.state}"
    if last is not None:
        text += f" on {last.node}"
        if last.started_at_ms is not None and last.ended_at_ms is not None:
            text += f" in {format_duration(last.ended_at_ms - last.started_at_ms)}"
    if task.output_files:
        text += f" and returned {summarize_files([task])}"
    reason = sanitize(task.reason)
    if option := suggest_mem_flag([task]):
        reason = reason.replace(option, qualify(f": raftctl retry {task.task_id}{option}"))
    return f"{text}: {reason}" if reason else text


def format_run_time(attempt: Attempt, now: int) -> str:
    """Return how long an attempt ran; while it runs, the time since it got its slot."""
    if attempt.outcome is AttemptOutcome.RUNNING:
        return format_span(attempt.started_at_ms or attempt.occupied_at_ms, now)
    return format_span(attempt.started_at_ms, attempt.ended_at_ms)


def stack(parts: Sequence[RenderableType]) -> Group:
    """Return the parts, separated by blank lines."""
    return Group(*[one for part in parts for one in (Text(), part)][1:])


def render_task(task: Task, now: int) -> Group:
    """Return all details of a task."""
    # The table of attempts shortens reasons. This one can name killed processes, also if the task has succeeded.
    note = task.attempts[-1].reason if task.attempts and task.state.terminal else ""
    fields: list[tuple[str, RenderableType | None]] = [
        ("task", Text(task.task_id, style="bold")),
        ("name", task.name or None),
        ("kind", task.kind),
        _command(task),
        ("env", " ".join(task.env_names) or None),
        ("state", style.colorize(str(task.state))),
        (
            "paused",
            qualify(f"until `raftctl resume {task.task_id}`")
            if task.paused and not task.state.terminal
            else None,
        ),
        ("reason", Text(sanitize(task.reason), style="red") if task.reason else None),
        ("note", None if note in task.reason else note),
        ("retried as", task.replaced_by),
        ("cron", f"{task.cron}  ({task.zone or 'UTC'})" if task.cron else None),
        ("next date", format_next_run(task) or None),
        ("last run", format_last_run(task) or None),
        ("submitted by", _submitter(task) or None),
        (
            "run of",
            f"{task.schedule_id} for {format_iso(task.scheduled_at_ms)}" if task.schedule_id else None,
        ),
        ("priority", str(task.priority) if task.priority else None),
        ("retries", str(task.retries) if task.retries else None),
        ("run timeout", format_duration(task.run_timeout_ms) if task.run_timeout_ms else None),
        ("queue timeout", format_duration(task.queue_timeout_ms) if task.queue_timeout_ms else None),
        ("waits for", " ".join(_dependency(task, one) for one in task.waiting_for) or None),
        ("requires", " ".join(f"{key}={value}" for key, value in sorted(task.require.items())) or None),
        ("slots", str(task.slots) if task.slots > 1 else None),
        ("needs", None if task.needs is None else resources.format_requests(task.needs)),
        ("gpus", ",".join(task.attempts[-1].gpus) or None if task.attempts else None),
        ("grace", format_duration(task.grace_ms) if task.grace_ms else None),
        ("job", _job_words(task)),
        ("request id", task.request_id or None),
        ("owner", task.owner or None),
        ("hidden", "its arguments, files, result and reasons: it is not yours" if task.hidden else None),
        ("submitted", _moment(task.submitted_at_ms, now)),
        ("not before", _moment(task.not_before_ms, now) if task.not_before_ms else None),
        ("finished", _moment(task.finished_at_ms, now) if task.finished_at_ms else None),
        *_usage(next((one.usage for one in reversed(task.attempts) if one.usage), None)),
        ("stdout", task.stdout or None),
        ("stderr", task.stderr or None),
        ("result", _result(task)),
        ("input files", _lines(_input_names(task))),
        (
            "output files",
            _lines(
                f"{name}  {format_size(ref.size_bytes)}" for name, ref in sorted(task.output_files.items())
            ),
        ),
    ]
    stale = style.render_staleness(task.read)
    return Group(*([stale] if stale is not None else []), _fields(fields), Text(), render_attempts(task, now))


def render_attempts(task: Task, now: int) -> Table:
    """Return a table with one line for each attempt."""
    made = style.make_table(
        "Attempts",
        ">#",
        "NODE",
        ">SLOT",
        "TOKEN",
        "OUTCOME",
        ">TOOK",
        "REASON",
        note="" if task.attempts else "none yet",
    )
    for one in task.attempts:
        running = one.outcome is AttemptOutcome.RUNNING
        made.add_row(
            str(one.number),
            one.node,
            str(one.slot),
            str(one.fencing_token),
            style.colorize(_outcome_word(one) if running else str(one.outcome)),
            format_run_time(one, now),
            one.reason,
        )
    return made


def _outcome_word(attempt: Attempt) -> str:
    """Return the state of an attempt that has not ended; ``reserved`` means that its slot still runs another task."""
    return "stopping" if attempt.stopping else "reserved" if attempt.reserved else "running"


def _dependency(task: Task, dependency: Dependency) -> str:
    if dependency.id == task.job_id:
        return f"its turn in {task.job_id}"
    return (
        dependency.id if dependency.condition is Condition.OK else f"{dependency.id}:{dependency.condition}"
    )


def _job_words(task: Task) -> str | None:
    if task.job_id is None:
        return None
    return task.job_id if task.array_index is None else f"{task.job_id}, index {task.array_index}"


def render_jobs(found: Sequence[Job], now: int) -> Table:
    """Return a table with one line for each job."""
    owner = ["OWNER"] if measure_owners(found) else []
    made = style.make_table(
        "Jobs", "ID", "PROGRESS", ">TASKS", ">PENDING", ">RUNNING", ">FAILED", "SUBMITTED", *owner, "TASK",
        note="" if found else "none",
    )  # fmt: skip
    for one in found:
        counts = (one.total, one.pending, one.running, one.failed)
        is_cancelled = one.stopping and one.cancelled > 0 and one.ended == one.total
        made.add_row(
            one.job_id,
            style.colorize("paused" if one.paused else "cancelled")
            if is_cancelled or one.paused
            else style.render_progress(one.ended / one.total if one.total else 1.0),
            *(str(count) if count else "-" for count in counts),
            format_age(one.submitted_at_ms, now),
            *([one.owner or "-"] if owner else []),
            one.title or one.name or one.kind or "graph",
        )
    return made


def render_job(found: Job, now: int, failed: Sequence[FailureGroup] = ()) -> RenderableType:
    """Return the details of a job, with the reasons why its tasks have failed."""
    counts = Text()
    for word in ("pending", "running", "succeeded", "failed", "cancelled"):
        count = getattr(found, word)
        if count:
            counts.append(f"{count} {word}  ", style=style.STATE_STYLES[word])
    span = f"{found.task_ids[0]} to {found.task_ids[-1]}" if found.task_ids else None
    if found.reused_count:
        span = f"{span}, and {found.reused_count} reused"
    return _fields(
        [
            ("job", Text(found.job_id, style="bold")),
            ("name", found.name or None),
            ("kind", found.kind or "graph"),
            _command(found),
            ("owner", found.owner or None),
            ("tasks", f"{found.total} ({span})" if span else str(found.total)),
            ("progress", style.render_progress(found.ended / found.total if found.total else 1.0)),
            ("states", counts),
            ("evicted", format_eviction(found) if found.evicted_count else None),
            ("paused", qualify(f"until `raftctl resume {found.job_id}`") if found.paused else None),
            ("failures", _lines(failures.format_groups(failed))),
            ("max failures", str(found.max_failures) if found.max_failures else None),
            ("at once", f"at most {pluralize(found.max_running, 'task')}" if found.max_running else None),
            ("submitted", _moment(found.submitted_at_ms, now)),
            ("finished", _moment(found.finished_at_ms, now) if found.finished_at_ms else None),
            *_usage(found.usage, " in one task", " in all"),
        ]
    )


def format_eviction(found: Job) -> str:
    """Return how many results of a job are gone, and why."""
    return f"the results of {found.evicted_count} of {found.total} tasks were {EVICTED}"


def _usage(usage: Usage | None, peak_of: str = "", time_of: str = "") -> list[tuple[str, str]]:
    if usage is None:
        return []
    peak = format_memory(usage.peak_memory_bytes / MIB) + peak_of
    return [
        ("peak memory", peak if usage.peak_memory_bytes else "too little to measure"),
        ("CPU time", format_duration(usage.cpu_ms) + time_of),
    ]


def _command(found: Task | Job) -> tuple[str, Segments | None]:
    """Return the field with the arguments, as one line that can be pasted into a shell."""
    line = " ".join(_quoted(from_utf8(word)) for word in found.args)
    return "command" if found.kind == "shell" else "args", Segments(
        [Segment(line), Segment.line()]
    ) if line else None


def _quoted(word: str) -> str:
    """Quote a word for a shell. One with control characters, such as a line break, needs the form ``$'...'``."""
    if sanitize(word) == word:
        return shlex.quote(word)
    escaped = word.encode(errors="surrogateescape").decode("latin-1").encode("unicode_escape").decode()
    return "$'" + escaped.replace("'", r"\'") + "'"


def _fields(fields: list[tuple[str, RenderableType | None]]) -> Group:
    shown = [(name, value) for name, value in fields if value is not None]
    width = max(len(name) for name, _ in shown)
    parts: list[RenderableType] = []
    for is_line, rows in groupby(shown, lambda row: isinstance(row[1], Segments)):
        if is_line:  # a table would add line breaks to a long command
            parts += [Group(Text(name.ljust(width + 2), style="dim", end=""), value) for name, value in rows]
            continue
        grid = Table.grid(padding=(0, 2, 0, 0))
        grid.add_column(style="dim", no_wrap=True)
        grid.add_column(overflow="fold")
        for name, value in rows:
            grid.add_row(name.ljust(width), value)
        parts.append(grid)
    return Group(*parts)


def _moment(ms: int | None, now: int) -> str:
    return f"{format_age(ms, now)}  ({format_iso(ms)})" if ms is not None else "-"


def _input_names(task: Task) -> list[str]:
    # If an argument refers to a blob, `files` contains the blob, too, with a name like "blob:...". The program sees no
    # file for it.
    names = [name for name in sorted(task.files) if not name.startswith("blob:")]
    return [*("standard input" if name == "-" else name for name in names), *task.inputs]


def _lines(texts: Iterable[str]) -> Group | None:
    lines = [Text(text) for text in texts]  # one `Text` for each line, because `Screen` escapes line breaks
    return Group(*lines) if lines else None


def _result(task: Task) -> str | None:
    found = data.dump_result(task.result)
    if found is None:
        return None
    if "digest" in found:
        return f"blob {found['digest'][:16]}…, {found['size_bytes']} bytes"
    text = found.get("text")
    if text is None:
        return f"{found['size_bytes']} bytes"
    return text if len(text) <= 200 else f"{text[:200]}…"


def qualify_explanation(explanation: Explanation) -> Explanation:
    """Qualify the ``raftctl resume`` hint for a paused task. A summary can also quote task output, which is kept."""
    waits = tuple(map(qualify, explanation.waits))
    summary = explanation.summary
    for original, qualified in zip(explanation.waits, waits, strict=True):
        summary = summary.replace(original, qualified)
    return replace(explanation, summary=summary, waits=waits)


def render_explanation(found: Explanation) -> RenderableType:
    """Return the summary, what the task waits for, and a line for each node."""
    task = found.task
    head = Text(f"{task.task_id} ", style="bold")
    head.append_text(style.colorize(str(task.state))).append(f"  {found.summary}")
    stale = style.render_staleness(found.read)
    parts: list[RenderableType] = [
        *([stale] if stale is not None else []),
        head,
        Text(sanitize(task.title), style="dim"),
    ]
    if found.waits:
        parts.append(Text())
        parts += [Text(f"  {number}. {wait}") for number, wait in enumerate(found.waits, start=1)]
    if found.nodes:
        table = style.make_table("Nodes", "NODE", "FITS", "NOW", "REASON")
        for one in found.nodes:
            table.add_row(one.node, _word(one.fits), _word(one.available), "; ".join(one.reasons))
        parts += [Text(), table]
    return Group(*parts)


def render_reasons(found: Sequence[Explanation]) -> Group:
    """Return each reason once, with the number of its tasks: ``9 x waits for a slot to become free (2, 3, 4, ...)``."""
    tasks = [replace(one.task, reason=_shared_reason(one)) for one in found]
    stale = style.render_staleness(found[0].read)
    lines = [] if stale is None else [stale]
    for state in TaskState:
        lines += map(
            Text, failures.format_groups(group_failures(task for task in tasks if task.state is state))
        )
    return Group(*lines)


def _shared_reason(found: Explanation) -> str:
    """Return the summary without the id of its task and its place in the queue. If no node fits, add why."""
    reason = re.sub(
        r"^t\d+ |; \d+ tasks? \w+ before it in the queue$|, after t\d+(, t\d+)*$|(?<=it is paused), and \d+ more$",
        "",
        found.summary,
    )
    if found.nodes and not any(node.fits for node in found.nodes):
        reason += ": " + "; ".join(dict.fromkeys(why for node in found.nodes for why in node.reasons))
    return reason


def _word(holds: bool) -> Text:
    return Text("yes", style="green") if holds else Text("no", style="yellow")


def render_blobs(found: Sequence[BlobStat]) -> Table:
    """Return a table with one line for each blob."""
    made = style.make_table("Blobs", "DIGEST", ">SIZE", ">USED BY", "NODES", "NAMES")
    for blob in found:
        made.add_row(
            blob.blob.digest[:12],
            format_size(blob.blob.size_bytes),
            str(blob.user_count),
            " ".join(blob.holders) or "lost",
            sanitize(" ".join(blob.names)) or "-",
        )
    return made
