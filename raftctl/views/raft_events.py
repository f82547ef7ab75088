"""Text output for Raft events."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.text import Text

from raftctl.base.durations import format_time
from raftctl.client.nodes import RaftEvent, RaftUpdate

_STYLES = {
    "became_leader": "bold green",
    **dict.fromkeys(
        (
            "peer_exited",
            "leader_timeout",
            "partitioned",
            "partitioned_to",
            "partitioned_from",
            "entries_lost",
        ),
        "red",
    ),
    **dict.fromkeys(("higher_term", "no_quorum", "disk_stalled", "not_a_voter"), "yellow"),
}


def render_event(event: RaftEvent) -> Text:
    """Render an event as ``12:00:00.123  n1 votes for n3 in term 5``."""
    line = Text(f"{format_time(event.at_ms)}.{int(event.at_ms) % 1000:03d}  ", style="dim")
    return line.append(event.message, style=f"not dim {_STYLES.get(event.event, '')}".rstrip())


def describe_gaps(update: RaftUpdate, events: Sequence[RaftEvent]) -> Iterator[str]:
    """Yield notices about unreachable nodes, and about histories that start later than the displayed `events`."""
    for reason in update.unresponsive.values():
        yield f"note: {reason}"
    for node, since_ms in sorted(update.known_since_ms.items()):
        if events and since_ms > events[0].at_ms:
            yield f"note: {node} has no event history before {format_time(since_ms)}"
