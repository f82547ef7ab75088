"""``raftctl status --watch``: show the status until the command is interrupted.

One asyncio task reads the stream of changes. Another one asks for the whole status, soon after each change and at least
every second. The whole status also shows problems that cause no log entry, such as a node that does not answer. On a
terminal, the status is drawn again in the same place. Otherwise, changes are printed as lines or JSON.
"""

from __future__ import annotations

import asyncio
import signal
from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

from rich.console import RenderableType
from rich.text import Text

from raftctl.base.durations import clock
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.cli.running import stop_when_stdout_closes, task_group
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import Unavailable
from raftctl.client.models import Change, WatchBatch, now_ms
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views import data
from raftctl.views import status as views
from raftctl.views.steady import Steady

LOOK_EVERY_S = 1.0
LOOK_PAUSE_S = 0.5
LOOK_TIMEOUT_S = 2.0
REDRAW_S = 1.0
LINES_BELOW = 6


@dataclass(slots=True)
class _Watched:
    """The latest status and the changes since then.

    Attributes:
        view: the latest status, from the time `viewed_ms`.
        led: the last known leader, also while there is no leader.
        unseen: the changes that were not printed as JSON yet.
        recent: the latest changes as lines. Those of the tasks of jobs are left out, because jobs have thousands.
        news: the latest line about the leader and the latest about the voters. They are shown separately, because they
            would scroll away among the changes.
        has_changed: set when changes arrive.
    """

    cluster: str
    view: ClusterView | None = None
    viewed_ms: int = 0
    problem: str | None = None
    led: str | None = None
    unseen: list[Change] = field(default_factory=list)
    recent: deque[Text] = field(default_factory=lambda: deque(maxlen=LINES_BELOW))
    news: dict[str, Text] = field(default_factory=dict)
    has_changed: asyncio.Event = field(default_factory=asyncio.Event)

    def take_batch(self, batch: WatchBatch) -> list[Text]:
        """Store a batch of changes. Return them as lines."""
        lines = [views.line(change) for change in batch.changes]
        self.recent += [
            line
            for line, change in zip(lines, batch.changes, strict=True)
            if not (change.task and change.task.job_id)
        ]
        notes = []
        if batch.interruption is not None:
            notes.append(views.note(f"{batch.interruption}: connecting to another node", now_ms()))
        if batch.gap:
            notes.append(views.note("some changes are missing: the cluster no longer keeps them", now_ms()))
        self.recent += notes
        self.unseen += batch.changes
        self.has_changed.set()
        return lines + notes

    def take_view(self, view: ClusterView) -> list[Text]:
        """Store a new status. Return a line for each change of the leader, the voters and the cut connections."""
        before = self.view
        self.view, self.viewed_ms, self.problem = view, now_ms(), None
        found = {}
        if before is not None:
            found = {"leader": self._about_leader(before, view), "voters": _about_voters(before, view)}
        lines = (
            [] if before is None or views.partition(before) == views.partition(view) else [_about_cuts(view)]
        )
        self.led = view.status.leader or self.led
        texts = {subject: text for subject, text in found.items() if text}
        self.news |= {subject: views.news(text, self.viewed_ms) for subject, text in texts.items()}
        return [views.note(text, self.viewed_ms) for text in (*texts.values(), *lines)]

    def _about_leader(self, before: ClusterView, view: ClusterView) -> str:
        was, now = before.status.leader, view.status.leader
        if now == was:
            return ""
        if now is None:
            return f"{was} no longer leads, and there is no new leader yet"
        how = " again" if now == self.led else f" after {self.led}" if self.led else ""
        return f"{now} leads{how}, term {view.status.term}"


def _about_voters(before: ClusterView, view: ClusterView) -> str:
    was, now = before.status.quorum, view.status.quorum
    if (now.up, now.voters) == (was.up, was.voters):
        return ""
    enough = now.up > now.voters // 2  # not `quorum.ok`, which is false while there is no leader
    return f"{now.up} of {now.voters} voters are up{'' if enough else ': no quorum'}"


def _about_cuts(view: ClusterView) -> str:
    """Return which nodes cannot reach each other, as a line for pipes and files."""
    return views.partition(view) or "healed: every node can reach every other"


async def watch_status(asked: Invocation, client: AsyncClient, *, stale: bool) -> None:
    """Show the status until the command is interrupted."""
    output.check_lines(asked)
    watched = _Watched(client.heading)
    with ExitStack() as stack:
        display: _Display
        if asked.machine:
            display = _Documents(watched)
        elif output.interactive():
            display = _Picture(watched, stack.enter_context(output.Picture()))
        else:
            display = _Lines(watched)
        async with stop_when_stdout_closes(), task_group() as group:
            group.create_task(_follow(client, watched, display))
            group.create_task(_poll_status(client, watched, display, stale=stale))
            if isinstance(display, _Picture):
                group.create_task(display.tick())


async def _follow(client: AsyncClient, watched: _Watched, display: _Display) -> None:
    async for batch in client.watch():
        display.changed(watched.take_batch(batch))


async def _poll_status(client: AsyncClient, watched: _Watched, display: _Display, *, stale: bool) -> None:
    loop = asyncio.get_running_loop()
    while True:
        asked_at = loop.time()
        watched.has_changed.clear()
        try:
            view = await client.cluster_view(timeout_s=LOOK_TIMEOUT_S, stale=stale)
        except Unavailable as error:
            watched.problem = error.message
            display.seen([])
        else:
            display.seen(watched.take_view(view))
        pause_s = LOOK_PAUSE_S - (loop.time() - asked_at)
        await asyncio.sleep(max(pause_s, 0))
        try:
            async with asyncio.timeout(LOOK_EVERY_S):
                await watched.has_changed.wait()
        except TimeoutError:
            continue


class _Display:
    """The base class for the ways to show the status: as a picture, as lines, or as JSON."""

    def changed(self, lines: list[Text]) -> None:
        """Show changes of tasks and nodes that have just arrived."""

    def seen(self, lines: list[Text]) -> None:
        """Show a new status, or that there was no answer."""


class _Lines(_Display):
    """Prints a line for each change, for pipes, files and simple terminals."""

    def __init__(self, watched: _Watched) -> None:
        self._watched = watched
        self._console = output.console()
        self._begun = False
        self._problem: str | None = None

    def changed(self, lines: list[Text]) -> None:
        for line in lines:
            self._console.print(line, soft_wrap=True)

    def seen(self, lines: list[Text]) -> None:
        if self._watched.view is not None and not self._begun:
            self._begun = True
            self.changed([views.summary(self._watched.view, self._watched.cluster)])
            if cut := views.partition(self._watched.view):
                self.changed([views.note(cut, now_ms())])
        if self._watched.problem != self._problem:
            self._problem = self._watched.problem
            if self._problem is not None:
                self.changed([views.note(self._problem, now_ms())])
        self.changed(lines)


class _Documents(_Display):
    """Prints the whole status as a line of JSON whenever it has changed, with the ``changes`` since the last line."""

    def __init__(self, watched: _Watched) -> None:
        self._watched = watched
        self._before: dict[str, Any] | None = None

    def seen(self, lines: list[Text]) -> None:
        if self._watched.view is None or self._watched.problem is not None:
            return
        document = data.status(self._watched.view, self._watched.cluster)
        shape = _without_clocks(document)
        if shape == self._before and not self._watched.unseen:
            return
        self._before = shape
        document["changes"] = [data.change(one) for one in self._watched.unseen]
        self._watched.unseen.clear()
        output.json_line(document)


def _without_clocks(document: dict[str, Any]) -> dict[str, Any]:
    """Return the status without values that change all the time. If only these have changed, no line is printed."""
    clocks = ("elapsed_ms", "last_seen_ms", "lease_left_ms", "left_ms")
    counters = ("answered_by", "applied_index", "commit_index")
    kept = {key: value for key, value in document.items() if key not in counters}
    for key in ("executing", "free_nodes", "away", "nodes", "jobs"):
        kept[key] = [{k: v for k, v in row.items() if k not in clocks} for row in document[key]]
    return kept


class _Picture(_Display):
    """Draws the status on a terminal, always in the same place. Elapsed times also advance between two answers."""

    def __init__(self, watched: _Watched, picture: output.Picture) -> None:
        self._watched = watched
        self._picture = picture
        self._steady = Steady()

    def seen(self, lines: list[Text]) -> None:
        self._picture.show(self._drawn())

    async def tick(self) -> None:
        """Redraw regularly, so that elapsed times advance."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGTSTP, self._picture.suspend)
        while True:
            self._picture.show(self._drawn())
            await asyncio.sleep(REDRAW_S)

    def _drawn(self) -> RenderableType:
        watched = self._watched
        if watched.view is None:
            return Text(
                watched.problem or "asking the nodes ...", style="yellow" if watched.problem else "dim"
            )
        since_ms = max(0, now_ms() - watched.viewed_ms)
        news = [watched.news[subject] for subject in sorted(watched.news)]
        if watched.problem is not None:
            since = clock(watched.viewed_ms)
            news.insert(0, Text(f"no answer since {since}: {watched.problem}", style="bold red"))
        return views.page(
            watched.view,
            watched.cluster,
            now_ms(watched.view.status.read) + since_ms,
            since_ms=since_ms,
            columns=self._picture.console.width,
            lines=self._picture.console.height,
            news=news,
            happened=list(watched.recent),
            steady=self._steady,
        )
