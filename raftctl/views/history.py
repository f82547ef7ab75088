"""Recent node utilization, finished work and *Log* lines for ``status --watch``. Callers supply the time."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from rich.text import Text

from raftctl.base.text import join_names
from raftctl.client.models import Event, Job, Task
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views.failure_groups import shorten_reason
from raftctl.views.occupancy import find_unhealthy
from raftctl.views.style import BUSY_COLOUR, STATE_STYLES
from raftd.base.reasons import ReasonCode

RETENTION_S = 120
MAX_LINES = 200
MAX_FINISHED = 10
PIN_MS = 8_000
"""How long a *Log* line is protected from being displaced by lower-ranked lines."""
STATUS_TTL_S = 4
"""How long a status is extrapolated before the sparklines show a gap."""
ROUTINE, FAILURE, CLUSTER, ELECTION = range(4)


class LogLine(NamedTuple):
    """A line in the *Log* panel. `log_index` is empty if there is no corresponding Raft entry."""

    number: int
    at_ms: int
    rank: int
    log_index: str
    label: str
    style: str
    text: str
    task: Task | None


@dataclass(slots=True)
class _Bucket:
    """One second of activity across all nodes.

    Attributes:
        busy: occupied slots per node, sampled from the status; None for unhealthy nodes.
        slot_time_s: work done by finished attempts, per node. Sampling misses most short attempts.
    """

    busy: dict[str, int | None] = field(default_factory=dict)
    slot_time_s: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    failed: set[str] = field(default_factory=set)
    line_count: int = 0


class History:
    """State that the live screen keeps between frames. Timestamps are milliseconds on a single clock.

    Attributes:
        healthy_at_ms: when each node was last seen healthy.
        leader_seen_ms: when a leader last responded; initially the time of the first status.
        widths: the maximum width so far per table and column, which prevents jitter.
        scroll_offsets: the first visible row per panel.
    """

    def __init__(self) -> None:
        self.healthy_at_ms: dict[str, int] = {}
        self.leader_seen_ms = 0
        self.widths: dict[str, Counter[str]] = defaultdict(Counter)
        self.scroll_offsets = Counter[str]()
        self._buckets: dict[int, _Bucket] = defaultdict(_Bucket)
        self._lines: dict[int, deque[LogLine]] = defaultdict(lambda: deque(maxlen=MAX_LINES))
        self._work: dict[str, Task | Job] = {}
        self._sequence = count()
        self._term = 0

    def record_view(self, view: ClusterView, now: int) -> None:
        """Record node utilization, finished tasks and any newly elected leader."""
        status, unhealthy = view.status, find_unhealthy(view)
        self.record_work(*status.recent)
        self._work = self.select_finished()
        busy = {node.name: node.slots - node.slots_free for node in status.nodes if view.problem is None}
        for second in range(now // 1000, now // 1000 + STATUS_TTL_S):
            self._buckets[second].busy = {**busy, **dict.fromkeys(unhealthy)}
        for second in [key for key in self._buckets if key < now // 1000 - RETENTION_S]:
            del self._buckets[second]
        self.healthy_at_ms = {name: at_ms for name, at_ms in self.healthy_at_ms.items() if name in unhealthy}
        self.healthy_at_ms |= {node.name: now for node in status.nodes if node.name not in unhealthy}
        self.leader_seen_ms = now if status.leader else self.leader_seen_ms or now
        if status.leader and status.term > self._term:
            vote = (status.term, status.leader)
            voters = {name for name, info in view.infos.items() if (info.term, info.voted_for) == vote}
            peers = sorted(voters - {status.leader})
            noun = "votes" if len(peers) > 1 else "vote"
            votes = f" with {noun} from {join_names(peers, 6)}" if peers else ""
            rank = ELECTION if self._term else ROUTINE
            self._term = status.term
            self._log(now, rank, "", f"term {status.term}", "yellow", f"{status.leader} elected{votes}")

    def record_event(self, event: Event, now: int) -> None:
        """Record a change if it affects *Executing*, *Free Nodes* or *Jobs*."""
        task, kind, node, index = event.task, event.type, event.node, str(event.index)
        if kind.startswith("node_"):
            text = f"{node} is {kind.removeprefix('node_')}: {event.message}".removesuffix(": ")
            self._log(now, CLUSTER, index, "Node", "yellow", text)
        if task is not None:
            self.record_work(task)
        if task is None or not node or (attempt := task.last_attempt) is None:
            return
        subject = f"{task.task_id} on {node}"
        if kind == "running":
            suffix = f", attempt {attempt.number}" if attempt.number > 1 else ""
            self._log(now, ROUTINE, index, "Occupy", BUSY_COLOUR, subject + suffix, task)
        elif kind in ("succeeded", "failed", "cancelled", "retrying"):
            bucket = self._buckets[now // 1000]
            failed = attempt.outcome not in ("succeeded", "cancelled", "retracted", "not_started")
            if failed:
                bucket.failed.add(node)
            if attempt.started_at_ms and attempt.finished_at_ms:
                run_ms = min(max(attempt.finished_at_ms - attempt.started_at_ms, 1), 1000)
                bucket.slot_time_s[node] += run_ms / 1000 * task.slots
            reason = "" if attempt.reason_code == ReasonCode.NODE_LOST else shorten_reason(attempt)
            text = f"{subject}: {attempt.outcome.replace('_', ' ')}: {reason}"
            rank = FAILURE if failed else ROUTINE
            style = "red" if failed else STATE_STYLES.get(attempt.outcome, "")
            self._log(now, rank, index, "Vacate", style, text.removesuffix(": "), task)

    def record_work(self, *work: Task | Job) -> None:
        """Record the current state of jobs and standalone tasks."""
        for item in work:
            if isinstance(item, Job):
                self._work[item.job_id] = item
            elif not item.job_id:
                self._work[item.task_id] = item

    def select_finished(self) -> dict[str, Task | Job]:
        """Return the most recently finished jobs and standalone tasks by id, newest first."""
        finished = [(item.finished_at_ms, id_) for id_, item in self._work.items() if item.finished_at_ms]
        return {id_: self._work[id_] for _, id_ in sorted(finished, reverse=True)[:MAX_FINISHED]}

    def record_gap(self, now: int) -> None:
        """Record a gap in the change stream."""
        text = "missed some events that are no longer retained"
        self._log(now, CLUSTER, "", "Gap", "yellow", text)

    def _log(
        self, now: int, rank: int, index: str, label: str, style: str, text: str, task: Task | None = None
    ) -> None:
        self._lines[rank].append(LogLine(next(self._sequence), now, rank, index, label, style, text, task))
        self._buckets[now // 1000].line_count += 1

    def select_lines(self, rows: int, now: int) -> tuple[list[LogLine], int]:
        """Return up to `rows` lines, newest first, and the number of lines logged in the last second."""
        lines = [line for queue in self._lines.values() for line in queue]
        # Prefer the latest Occupy and Vacate. Slots refill immediately, so recency alone would rarely show a Vacate.
        recent = [line for line in self._lines[ROUTINE] if line.log_index and now - line.at_ms < PIN_MS]
        latest_pair = {line.label: line for line in recent}.values()

        def get_priority(line: LogLine) -> tuple[int, bool, int]:
            rank = line.rank if now - line.at_ms < PIN_MS else 0
            return rank, line in latest_pair, line.number

        lines.sort(key=get_priority, reverse=True)
        return sorted(lines[:rows], reverse=True), self._buckets.get(now // 1000 - 1, _Bucket()).line_count

    def render_sparkline(self, name: str, slots: int, seconds: int, now: int) -> Text:
        """Render a node's utilization, one character per second. The tallest bar is reserved for failures."""
        sparkline, empty = Text(), _Bucket()
        for second in range(now // 1000 - seconds + 1, now // 1000 + 1):
            bucket = self._buckets.get(second, empty)
            if name not in bucket.busy:
                sparkline.append(" ")
            elif (busy := bucket.busy[name]) is None:
                sparkline.append("·", "red")
            elif name in bucket.failed:
                sparkline.append("█", "red")
            else:
                level = math.ceil(5 * min(max(busy, bucket.slot_time_s.get(name, 0)) / max(slots, 1), 1))
                sparkline.append("▁▂▃▄▅▆"[level], BUSY_COLOUR if level else "dim")
        return sparkline
