"""A side-by-side comparison of the nodes' Raft log tails."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.text import Text

from raftctl.client.nodes import NodeLog, RaftLogEntry
from raftctl.views import style

LEGEND = "Numbers are terms; ? marks an entry that the node has not seen committed."


def render_logs(logs: Sequence[NodeLog], unreachable: Sequence[str], count: int) -> RenderableType:
    """Render the last `count` log indexes as rows, with one column per node."""
    rows = {log.node: {entry.index: entry for entry in log.entries} for log in logs}
    last_index = max((log.last_index for log in logs), default=0)
    table = style.make_table("Log", ">INDEX", *(f">{log.node}" for log in logs), "CONTENT")
    for index in range(max(1, last_index - count + 1), last_index + 1):
        entries = {log.node: rows[log.node].get(index) for log in logs}
        conflict = len({entry.term for entry in entries.values() if entry is not None}) > 1
        cells = [_render_term(entries[log.node], log, index, conflict=conflict) for log in logs]
        label = Text(str(index), style="bold red" if conflict else "")
        table.add_row(label, *cells, _format_content(entries, conflict=conflict))
    parts: list[RenderableType] = [table, Text(), Text(LEGEND, style="dim")]
    if unreachable:
        parts.append(Text(f"unreachable: {', '.join(unreachable)}", style="red"))
    return Group(*parts)


def _render_term(entry: RaftLogEntry | None, log: NodeLog, index: int, *, conflict: bool) -> Text:
    """Render an entry's term, ``-`` past the end of the log, or ``...`` before the fetched range."""
    if entry is None:
        return Text("-" if index > log.last_index else "...", style="dim")
    committed = index <= log.commit_index
    text = f"{entry.term}" if committed else f"{entry.term}?"
    return Text(text, style="bold red" if conflict else "" if committed else "yellow")


def _format_content(entries: dict[str, RaftLogEntry | None], *, conflict: bool) -> str:
    """Describe the entry at one index. On a conflict, list each version with the nodes that store it."""
    nodes: dict[tuple[int, str], list[str]] = {}
    for node, entry in entries.items():
        if entry is not None:
            nodes.setdefault((entry.term, entry.content), []).append(node)
    if not conflict:
        return next((content for _, content in nodes), "")
    return "; ".join(f"{', '.join(names)}: {content}" for (_, content), names in nodes.items())
