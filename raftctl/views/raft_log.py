"""The last entries of the Raft logs of all nodes, side by side."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.text import Text

from raftctl.client.nodes import LogRow, NodeLog
from raftctl.views import style

LEGEND = "Numbers are terms; a ? marks an entry that is not committed, as far as this node knows."


def render_logs(logs: Sequence[NodeLog], silent: Sequence[str], count: int) -> RenderableType:
    """Return a table with a row for each index and a column for each node.

    Args:
        logs: the last entries of each node.
        silent: the nodes that did not answer.
        count: how many rows to show.
    """
    rows = {one.node: {entry.index: entry for entry in one.entries} for one in logs}
    last = max((one.last_index for one in logs), default=0)
    table = style.make_table("Log", ">INDEX", *(f">{one.node}" for one in logs), "CONTENT")
    for index in range(max(1, last - count + 1), last + 1):
        found = {one.node: rows[one.node].get(index) for one in logs}
        differ = len({entry.term for entry in found.values() if entry is not None}) > 1
        cells = [_cell(found[one.node], one, index, differ=differ) for one in logs]
        table.add_row(
            Text(str(index), style="bold red" if differ else ""), *cells, _content(found, differ=differ)
        )
    parts: list[RenderableType] = [table, Text(), Text(LEGEND, style="dim")]
    if silent:
        parts.append(Text(f"no answer: {', '.join(silent)}", style="red"))
    return Group(*parts)


def _cell(entry: LogRow | None, log: NodeLog, index: int, *, differ: bool) -> Text:
    """Return the term of an entry. A dash means that the log ends before it, and ``...`` that it is not shown."""
    if entry is None:
        return Text("-" if index > log.last_index else "...", style="dim")
    committed = index <= log.commit_index
    text = f"{entry.term}" if committed else f"{entry.term}?"
    return Text(text, style="bold red" if differ else "" if committed else "yellow")


def _content(found: dict[str, LogRow | None], *, differ: bool) -> str:
    """Return what an index contains. If the nodes have different entries there, name the nodes of each."""
    nodes: dict[tuple[int, str], list[str]] = {}
    for node, entry in found.items():
        if entry is not None:
            nodes.setdefault((entry.term, entry.content), []).append(node)
    if not differ:
        return next((content for _, content in nodes), "")
    return "; ".join(f"{', '.join(names)}: {content}" for (_, content), names in nodes.items())
