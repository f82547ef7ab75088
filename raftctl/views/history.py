"""What the live screen remembers: how busy each node was, and the latest lines of *Log*. It reads no clock."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from rich.text import Text

from raftctl.client.models import Change
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views.failure_groups import shorten_reason
from raftctl.views.headline import join_names
from raftctl.views.occupancy import find_unhealthy
from raftctl.views.style import BUSY_COLOUR, STATE_STYLES

RETENTION_S = 120
KEPT_LINES = 200
PIN_MS = 8_000
"""For this long, a line of *Log* is not replaced by lines of a lower rank."""
VALID_S = 4
"""A status counts for this long if no other follows. After that, the lanes have a gap."""
USUAL, FAILURE, CLUSTER, ELECTION = range(4)


class LogLine(NamedTuple):
    """A line of *Log*. `entry` is its log index, if it has one."""

    number: int
    at_ms: int
    rank: int
    log_index: str
    label: str
    style: str
    text: str


@dataclass(slots=True)
class _Second:
    """One second of all lanes.

    Attributes:
        busy: the occupied slots of each node according to the status; None for a node in trouble.
        ended: the seconds of work of the attempts that have ended. A status misses most short attempts.
    """

    busy: dict[str, int | None] = field(default_factory=dict)
    ended: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    failed: set[str] = field(default_factory=set)
    line_count: int = 0


class History:
    """The memory of the live screen. All times are milliseconds of one clock.

    Attributes:
        well_at_ms: when each node was last seen without trouble.
        led_at_ms: when a leader last answered, or else the time of the first status.
        widths: the largest width that each column of each table has had, so that columns do not move back and forth.
    """

    def __init__(self) -> None:
        self.well_at_ms: dict[str, int] = {}
        self.led_at_ms = 0
        self.widths: dict[str, Counter[str]] = defaultdict(Counter)
        self._seconds: dict[int, _Second] = defaultdict(_Second)
        self._lines: dict[int, deque[LogLine]] = defaultdict(lambda: deque(maxlen=KEPT_LINES))
        self._numbers = count()
        self._term = 0

    def record_view(self, view: ClusterView, now: int) -> None:
        """Remember how busy the nodes are, and who has won an election."""
        found, gone = view.status, find_unhealthy(view)
        busy = {node.name: node.slots - node.slots_free for node in found.nodes if view.problem is None}
        for second in range(now // 1000, now // 1000 + VALID_S):
            self._seconds[second].busy = {**busy, **dict.fromkeys(gone)}
        for second in [one for one in self._seconds if one < now // 1000 - RETENTION_S]:
            del self._seconds[second]
        self.well_at_ms = {name: at for name, at in self.well_at_ms.items() if name in gone}
        self.well_at_ms |= {node.name: now for node in found.nodes if node.name not in gone}
        self.led_at_ms = now if found.leader else self.led_at_ms or now
        if found.leader and found.term > self._term:
            vote = (found.term, found.leader)
            voters = {name for name, info in view.infos.items() if (info.term, info.voted_for) == vote}
            others = sorted(voters - {found.leader})
            votes = f", with the vote{'s' * (len(others) > 1)} of {join_names(others, 6)}" if others else ""
            rank, self._term = ELECTION if self._term else USUAL, found.term
            self._add(now, rank, "", f"term {found.term}", "yellow", f"{found.leader} leads{votes}")

    def record_change(self, change: Change, now: int) -> None:
        """Remember a change, if it concerns *Executing* or *Free Nodes*."""
        task, what, node, index = change.task, change.change, change.node, str(change.index)
        if what.startswith("node_"):
            text = f"{node} is {what.removeprefix('node_')}: {change.message}".removesuffix(": ")
            self._add(now, CLUSTER, index, "Node", "yellow", text)
        if task is None or not node or (last := task.last_attempt) is None:
            return
        where = f"{task.task_id} on {node}"
        if what == "running":
            self._add(
                now,
                USUAL,
                index,
                "Occupy",
                BUSY_COLOUR,
                where + f", attempt {last.number}" * (last.number > 1),
            )
        elif what in ("succeeded", "failed", "cancelled", "retrying"):
            second = self._seconds[now // 1000]
            failed = last.outcome not in ("succeeded", "cancelled", "withdrawn", "not_started")
            if failed:
                second.failed.add(node)
            if last.started_at_ms and last.ended_at_ms:
                second.ended[node] += (
                    min(max(last.ended_at_ms - last.started_at_ms, 1), 1000) / 1000 * task.slots
                )
            text = f"{where}: {last.outcome.replace('_', ' ')}: {shorten_reason(last.reason)}".removesuffix(
                ": "
            )
            style = "red" if failed else STATE_STYLES.get(last.outcome, "")
            self._add(now, FAILURE if failed else USUAL, index, "Vacate", style, text)

    def record_gap(self, now: int) -> None:
        """Remember that changes are missing."""
        self._add(
            now, CLUSTER, "", "Gap", "yellow", "some changes are missing: the cluster no longer keeps them"
        )

    def _add(self, now: int, rank: int, *cells: str) -> None:
        self._lines[rank].append(LogLine(next(self._numbers), now, rank, *cells))
        self._seconds[now // 1000].line_count += 1

    def select_lines(self, rows: int, now: int) -> tuple[list[LogLine], int]:
        """Return the lines for this many rows, the latest first, and how many lines came in the last second."""
        lines = [line for ranked in self._lines.values() for line in ranked]
        # Tasks start right after others have ended, so the latest few lines would hardly ever show a Vacate.
        pair = {
            line.label: line for line in self._lines[USUAL] if line.log_index and now - line.at_ms < PIN_MS
        }.values()
        lines.sort(
            key=lambda one: (one.rank * (now - one.at_ms < PIN_MS), one in pair, one.number), reverse=True
        )
        return sorted(lines[:rows], reverse=True), self._seconds.get(now // 1000 - 1, _Second()).line_count

    def render_sparkline(self, name: str, slots: int, seconds: int, now: int) -> Text:
        """Return one character for each of the last seconds. A failure is higher than any work."""
        lane, unknown = Text(), _Second()
        for number in range(now // 1000 - seconds + 1, now // 1000 + 1):
            second = self._seconds.get(number, unknown)
            if name not in second.busy:
                lane.append(" ")
            elif (busy := second.busy[name]) is None:
                lane.append("·", "red")
            elif name in second.failed:
                lane.append("█", "red")
            else:
                level = math.ceil(5 * min(max(busy, second.ended.get(name, 0)) / max(slots, 1), 1))
                lane.append("▁▂▃▄▅▆"[level], BUSY_COLOUR if level else "dim")
        return lane
