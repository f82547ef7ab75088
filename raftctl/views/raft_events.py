"""Raft events as text: one line for each, and notes about what is missing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.console import Group
from rich.text import Text

from raftctl.base.durations import format_time
from raftctl.client.nodes import RaftEvent, RaftUpdate

_STYLES = {
    "leads": "bold green",
    **dict.fromkeys(("peer_ended", "leader_silent", "cut", "cut_to", "cut_from", "entries_lost"), "red"),
    **dict.fromkeys(("heard_later_term", "no_quorum", "disk_stalled", "not_a_voter"), "yellow"),
}


def render_event(event: RaftEvent) -> Text:
    """Return a line like ``12:00:00.123  n1 votes for n3 in term 5``."""
    line = Text(f"{format_time(event.at_ms)}.{int(event.at_ms) % 1000:03d}  ", style="dim")
    return line.append(event.message, style=f"not dim {_STYLES.get(event.event, '')}".rstrip())


def render_events(events: Sequence[RaftEvent]) -> Group | str:
    """Return a line for each event."""
    return Group(*map(render_event, events)) if events else "the nodes know of no events"


def describe_gaps(update: RaftUpdate, events: Sequence[RaftEvent]) -> Iterator[str]:
    """Yield what is missing: the nodes that do not answer, and those whose earlier events are not known.

    Args:
        shown: the events that are printed. It does not matter what a node has lost before the first of them.
    """
    for reason in update.silent.values():
        yield f"note: {reason}"
    for node, since_ms in sorted(update.known_since_ms.items()):
        if events and since_ms > events[0].at_ms:
            yield f"note: the events of {node} are known from {format_time(since_ms)} on"
