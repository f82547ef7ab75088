"""``raftctl status --watch``: show the status until the command is interrupted.

One asyncio task reads the stream of changes. Another one asks for the whole status, soon after each change and at least
every second. The whole status also shows problems that cause no log entry, such as a node that does not answer. On a
terminal, the status is drawn again in the same place. Otherwise, changes are printed as lines or JSON.
"""

from __future__ import annotations

import asyncio
import signal
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

from rich.console import Group
from rich.text import Text

from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task, stop_when_stdout_closes
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import Unavailable
from raftctl.client.models import Change, WatchBatch, now_ms
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.commands.status.details import read_details
from raftctl.commands.status.terminal import AlternateScreen
from raftctl.views import data
from raftctl.views import status as views
from raftctl.views.history import History
from raftctl.views.screen import render_screen

LOOK_EVERY_S = 1.0
LOOK_PAUSE_S = 0.5
LOOK_TIMEOUT_S = 2.0


@dataclass(slots=True)
class _Watched:
    """The latest status.

    Attributes:
        view: the latest status, from the time `viewed_ms`.
        led: the last known leader, also while there is no leader.
        has_changed: set when changes arrive.
    """

    cluster: str
    view: ClusterView | None = None
    viewed_ms: int = 0
    problem: str | None = None
    led: str | None = None
    has_changed: asyncio.Event = field(default_factory=asyncio.Event)

    def record_view(self, view: ClusterView) -> list[Text]:
        """Store a new status. Return a line for each change of the leader, the voters and the cut connections."""
        before = self.view
        self.view, self.viewed_ms, self.problem = view, now_ms(), None
        texts = []
        if before is not None:
            texts = [self._about_leader(before, view), _about_voters(before, view)]
            texts += [_about_cuts(view)] * (views.format_partition(before) != views.format_partition(view))
        self.led = view.status.leader or self.led
        return [views.render_notice(text, self.viewed_ms) for text in texts if text]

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
    return views.format_partition(view) or "healed: every node can reach every other"


async def watch_status(options: GlobalOptions, client: AsyncClient, *, stale: bool) -> None:
    """Show the status until the command is interrupted."""
    output.require_streamable(options)
    watched = _Watched(client.heading)
    with ExitStack() as stack:
        display: _Display
        if options.for_scripts:
            display = _Documents(watched)
        elif output.is_interactive():
            display = _Picture(watched, client, stack.enter_context(AlternateScreen()))
        else:
            display = _Lines(watched)
        async with (
            stop_when_stdout_closes(),
            background_task(_follow(client, watched, display)),
            background_task(_poll_status(client, watched, display, stale=stale)),
        ):
            await display.run()


async def _follow(client: AsyncClient, watched: _Watched, display: _Display) -> None:
    async for batch in client.watch():
        display.changed(batch)
        watched.has_changed.set()


async def _poll_status(client: AsyncClient, watched: _Watched, display: _Display, *, stale: bool) -> None:
    loop = asyncio.get_running_loop()
    while True:
        asked_at = loop.time()
        watched.has_changed.clear()
        try:
            view = await client.cluster_view(timeout_s=LOOK_TIMEOUT_S, stale=stale)
        except Unavailable as error:
            watched.problem = error.message
            await display.seen([])
        else:
            await display.seen(watched.record_view(view))
        pause_s = LOOK_PAUSE_S - (loop.time() - asked_at)
        await asyncio.sleep(max(pause_s, 0))
        try:
            async with asyncio.timeout(LOOK_EVERY_S):
                await watched.has_changed.wait()
        except TimeoutError:
            continue


class _Display:
    """The base class for the ways to show the status: as a picture, as lines, or as JSON."""

    async def run(self) -> None:
        """Return when the user has seen enough."""
        await asyncio.Event().wait()

    def changed(self, batch: WatchBatch) -> None:
        """Show changes of tasks and nodes that have just arrived."""

    async def seen(self, lines: list[Text]) -> None:
        """Show a new status, or that there was no answer."""


class _Lines(_Display):
    """Prints a line for each change, for pipes, files and simple terminals."""

    def __init__(self, watched: _Watched) -> None:
        self._watched = watched
        self._console = output.make_console()
        self._begun = False
        self._problem: str | None = None

    def changed(self, batch: WatchBatch) -> None:
        self._print([views.render_change(change) for change in batch.changes])
        if batch.interruption is not None:
            self._print([views.render_notice(f"{batch.interruption}: connecting to another node", now_ms())])
        if batch.gap:
            self._print(
                [views.render_notice("some changes are missing: the cluster no longer keeps them", now_ms())]
            )

    def _print(self, lines: list[Text]) -> None:
        for line in lines:
            self._console.print(line, soft_wrap=True)

    async def seen(self, lines: list[Text]) -> None:
        if self._watched.view is not None and not self._begun:
            self._begun = True
            self._print([views.render_summary(self._watched.view, self._watched.cluster)])
            if cut := views.format_partition(self._watched.view):
                self._print([views.render_notice(cut, now_ms())])
        if self._watched.problem != self._problem:
            self._problem = self._watched.problem
            if self._problem is not None:
                self._print([views.render_notice(self._problem, now_ms())])
        self._print(lines)


class _Documents(_Display):
    """Prints the whole status as a line of JSON whenever it has changed, with the ``changes`` since the last line."""

    def __init__(self, watched: _Watched) -> None:
        self._watched = watched
        self._before: dict[str, Any] | None = None
        self._unseen: list[Change] = []

    def changed(self, batch: WatchBatch) -> None:
        self._unseen += batch.changes

    async def seen(self, lines: list[Text]) -> None:
        if self._watched.view is None or self._watched.problem is not None:
            return
        document = data.dump_status(self._watched.view, self._watched.cluster)
        shape = _without_clocks(document)
        if shape == self._before and not self._unseen:
            return
        self._before = shape
        document["changes"] = [data.dump_change(one) for one in self._unseen]
        self._unseen.clear()
        output.write_json_line(document)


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

    def __init__(self, watched: _Watched, client: AsyncClient, picture: AlternateScreen) -> None:
        self._watched = watched
        self._client = client
        self._picture = picture
        self._history = History()
        self._details = views.Details()
        self._size = picture.console.size

    def changed(self, batch: WatchBatch) -> None:
        now = now_ms()
        if batch.gap:
            self._history.record_gap(now)
        for change in batch.changes:
            self._history.record_change(change, now)

    async def seen(self, lines: list[Text]) -> None:
        if (view := self._watched.view) is not None and self._watched.problem is None:
            self._history.record_view(view, now_ms())
            self._details = await read_details(self._client, view.status, self._details)
        self._draw()

    async def run(self) -> None:
        loop, keys = asyncio.get_running_loop(), asyncio.Queue[bytes]()

        def on_signal(number: int) -> None:
            if number != signal.SIGWINCH:
                self._picture.pass_on(number)
            keys.put_nowait(b"")

        for number in (signal.SIGWINCH, signal.SIGTSTP, signal.SIGTERM, signal.SIGQUIT):
            loop.add_signal_handler(number, on_signal, number)
        self._picture.on_keys = keys.put_nowait
        while True:
            self._draw()
            with suppress(TimeoutError):
                async with asyncio.timeout(1 - now_ms() % 1000 / 1000):  # the lanes move at each full second
                    if b"q" in await keys.get():
                        return

    def _draw(self) -> None:
        watched, size, now = self._watched, self._picture.console.size, now_ms()
        if watched.view is None:
            self._picture.show(
                Text(watched.problem or "asking the nodes ...", "yellow" if watched.problem else "dim")
            )
            return
        if size != self._size:
            self._size = size
            self._history.widths.clear()
        shown = (watched.view, self._details, self._history, watched.cluster, size, now)
        self._picture.show(
            Group(*render_screen(*shown, since_ms=max(0, now - watched.viewed_ms), problem=watched.problem))
        )
