"""Line-oriented output for state changes and Raft events."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing

from raftctl.api.task_client import TaskClient
from raftctl.base.identifiers import is_job
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task, stop_when_stdout_closes
from raftctl.client.models import Event
from raftctl.client.nodes import RaftEvent, RaftUpdate
from raftctl.client.routing import timeouts
from raftctl.views import data, raft_events, status


def print_raft_events(options: GlobalOptions, events: Sequence[RaftEvent]) -> None:
    """Print a line for each Raft event: JSON with ``-o json``, otherwise text."""
    console = None if options.for_scripts else output.make_console()
    for event in events:
        if console is None:
            output.write_json_line(data.dump_raft_event(event))
        else:
            console.print(raft_events.render_event(event), soft_wrap=True)


def warn_about_gaps(options: GlobalOptions, update: RaftUpdate, events: Sequence[RaftEvent]) -> None:
    """Warn on stderr about unreachable nodes and incomplete event histories."""
    for note in raft_events.describe_gaps(update, events):
        output.notify(options, note)


def watch_raft(
    options: GlobalOptions, client: TaskClient, *, follow: bool
) -> aclosing[AsyncGenerator[RaftUpdate, None]]:
    """Open a stream of all nodes' Raft events. Its first update contains the past ones."""
    timeout_s = options.timeout_s(timeouts.CLUSTER_PROBE_S)
    return aclosing(client._internal.cluster.watch_raft(follow=follow, response_timeout=timeout_s))


async def follow_raft(options: GlobalOptions, updates: AsyncIterator[RaftUpdate]) -> None:
    """Print new Raft events until cancelled or stdout closes."""
    async with stop_when_stdout_closes():
        async for update in updates:
            warn_about_gaps(options, update, ())
            print_raft_events(options, update.events)


class EventPrinter:
    """Prints state changes interleaved with Raft events.

    Args:
        ids: the tasks and jobs to filter by; empty for all.
        tail: buffer the last `tail` events until `flush_tail` is called. None disables buffering.
        show_leader: print the initial leader and every leader change.
    """

    def __init__(
        self,
        options: GlobalOptions,
        client: TaskClient,
        ids: Sequence[str] = (),
        tail: int | None = None,
        *,
        show_leader: bool = False,
    ) -> None:
        self._options = options
        self._client = client
        self._ids = set(ids)
        # The server can only filter by one id. Multiple ids are filtered client-side.
        self._filter = {"job" if is_job(ids[0]) else "task": ids[0]} if len(ids) == 1 else {}
        self._show_leader = show_leader
        self.raft_backlog: deque[RaftEvent] = deque()
        """Raft events still to be interleaved, in chronological order."""
        self._tail: deque[Event | RaftEvent] | None = None if tail is None else deque(maxlen=tail)

    async def print_events(self, from_index: int, to_index: int, *, warn_on_gap: bool = False) -> None:
        """Print the events in a log index range. If `to_index` is 0, follow until cancelled."""
        stream = self._client.watch(from_index=from_index, to_index=to_index, **self._filter)
        async with aclosing(stream) as batches:
            async for batch in batches:
                if batch.gap and warn_on_gap:
                    output.notify(self._options, "note: earlier events are no longer retained")
                if batch.interruption is not None:
                    output.notify(self._options, f"{batch.interruption}: connecting to another node")
                for event in batch.events:
                    if self._matches(event):
                        self.flush_raft_events(event.time_ms or 0)
                        self._print(event)

    async def follow(self, from_index: int, raft_updates: AsyncIterator[RaftUpdate]) -> None:
        """Print state changes and Raft events as they occur. This needs no leader."""
        async with background_task(self.print_events(from_index, 0, warn_on_gap=True)):
            await follow_raft(self._options, raft_updates)

    def _matches(self, event: Event) -> bool:
        if event.type == "leader":
            return self._show_leader and not self._ids
        if len(self._ids) <= 1:
            return True
        if event.task is None:
            return event.message in self._ids  # job events carry the job id as their message
        return event.task.task_id in self._ids or event.task.job_id in self._ids

    def flush_raft_events(self, until_ms: float = math.inf) -> None:
        """Print the queued Raft events up to `until_ms`."""
        while self.raft_backlog and self.raft_backlog[0].at_ms <= until_ms:
            self._print(self.raft_backlog.popleft())

    def flush_tail(self) -> None:
        """Print the buffered events and stop buffering."""
        tail, self._tail = self._tail, None
        for event in tail or ():
            self._print(event)

    def _print(self, event: Event | RaftEvent) -> None:
        if self._tail is not None:
            self._tail.append(event)
        elif isinstance(event, RaftEvent):
            print_raft_events(self._options, (event,))
        elif self._options.for_scripts:
            output.write_json_line(data.dump_event(event))
        else:
            output.make_console().print(status.render_event(event), soft_wrap=True)
