"""Generates the diagrams in docs/internals/raft.md from the Raft core's tables and types, and from scenarios.

``scripts/draw`` runs this module, which writes to docs/images. With ``--check``, it only reports stale diagrams.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from pathlib import Path

import msgspec

from raftd.raft.progress import PROGRESS_CHANGES, ProgressState
from raftd.raft.ready import Ready
from raftd.raft.types import ROLE_CHANGES, Event, NodeId, Role
from tests.raftd.raft.recording import (
    Arrived,
    Committed,
    Persisted,
    Step,
    Traced,
    format_message,
    format_step,
    message_type,
)
from tests.raftd.raft.scenario import Interpreter, command_lines

ROOT = Path(__file__).parents[3]
IMAGES = ROOT / "docs" / "images"
SCENARIOS = Path(__file__).parent / "scenarios"
WIDTH = 960

STYLE = """
      .box { fill: #ffffff; stroke: #5b7aa5; stroke-width: 1.5 }
      .core { fill: #fff3d6; stroke: #c98a00; stroke-width: 2 }
      .note { fill: #e7f4ea; stroke: #3f8f5a; stroke-width: 1 }
      .line { stroke: #44546a; stroke-width: 1.6; fill: none; marker-end: url(#head) }
      .lost { stroke: #b3423a; stroke-dasharray: 5 4; marker-end: url(#cross) }
      .life { stroke: #9aa9bd; stroke-width: 1.2; stroke-dasharray: 3 4; fill: none }
      .name { font-weight: bold; fill: #1f2d3d }
      .text { fill: #44546a; font-size: 12px }
      .small { fill: #1f2d3d; font-size: 11px }
      .label { fill: #1f2d3d; font-size: 11px; paint-order: stroke; stroke: #ffffff; stroke-width: 4px }
      .mid { text-anchor: middle }
      .end { text-anchor: end }
    """

MARKERS = """
    <marker id="head" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="7" markerHeight="7" orient="auto">
      <path d="M0,0 L10,5 L0,10 z" fill="#44546a"/>
    </marker>
    <marker id="cross" viewBox="0 0 10 10" refX="5" refY="5" markerWidth="8" markerHeight="8" orient="auto">
      <path d="M1,1 L9,9 M9,1 L1,9" stroke="#b3423a" stroke-width="2"/>
    </marker>"""


class Diagram:
    """An SVG file that grows downward."""

    def __init__(self, title: str, height: int = 0) -> None:
        self.title = title
        self.height = height
        self._parts: list[str] = []

    def text(self, x: int, y: int, content: str, kind: str = "text", *, middle: bool = False) -> None:
        """Add text with its baseline at ``y``. The CSS class ``kind`` determines how it is anchored at ``x``."""
        classes = f"{kind} mid" if middle else kind
        self._parts.append(f'<text class="{classes}" x="{x}" y="{y}">{escape(content)}</text>')

    def box(self, x: int, y: int, width: int, height: int, kind: str = "box") -> None:
        """Add a box with its upper left corner at this position."""
        self._parts.append(f'<rect class="{kind}" x="{x}" y="{y}" width="{width}" height="{height}" rx="6"/>')

    def path(self, steps: str, kind: str = "line") -> None:
        """Add a line from SVG path data."""
        self._parts.append(f'<path class="{kind}" d="{steps}"/>')

    def svg(self) -> str:
        """Return the SVG document."""
        body = "\n  ".join(self._parts)
        return (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {self.height}" '
            f'font-family="Helvetica, Arial, \'DejaVu Sans\', sans-serif" font-size="14">\n'
            f"  <title>{escape(self.title)}</title>\n  <defs>{MARKERS}\n    <style>{STYLE}</style>\n  </defs>\n"
            f'  <rect width="{WIDTH}" height="{self.height}" fill="#ffffff"/>\n  {body}\n</svg>\n'
        )


# State diagrams.

Edges = Mapping[tuple[int, int], list[str]]
"""Maps (source, target) state indexes to the events that cause the transition."""

BOX_WIDTH, BOX_HEIGHT = 132, 44
ROW = 18


def wrap_labels(labels: Sequence[str], width: int) -> list[str]:
    """Wrap the labels into lines of at most ``width`` characters."""
    lines: list[str] = []
    for label in labels:
        if lines and len(lines[-1]) + len(label) + 3 <= width:
            lines[-1] += " · " + label
        else:
            lines.append(label)
    return lines


def draw_state_machine(title: str, states: Sequence[str], edges: Edges) -> str:
    """Draw states in a row and transitions as arrows. Arrows back to the first state run below the row."""
    diagram = Diagram(title)
    step = (WIDTH - 40 - BOX_WIDTH) // (len(states) - 1)
    left = [20 + step * index for index in range(len(states))]
    skip_edges = [edge for edge in edges if edge[1] - edge[0] > 1]
    loops = max((len(edges[before, after]) for before, after in edges if before == after), default=0)
    above = 40 + 14 * loops
    top = above + 34 * len(skip_edges) + 10
    for index, state in enumerate(states):
        diagram.box(left[index], top, BOX_WIDTH, BOX_HEIGHT, "core")
        diagram.text(left[index] + BOX_WIDTH // 2, top + 27, state, "name", middle=True)
    back_edges = sorted(edge for edge in edges if edge[1] == 0 and edge[0] > 0)
    for (before, after), events in edges.items():
        if before == after:
            _draw_loop(diagram, left[before] + BOX_WIDTH // 2, top, events)
        elif after - before == 1:
            _draw_arrow(diagram, left[before] + BOX_WIDTH, left[after], top + 13, events, above=True)
        elif before - after == 1 and after > 0:
            _draw_arrow(diagram, left[before], left[after] + BOX_WIDTH, top + 32, events, above=False)
    for index, (before, after) in enumerate(skip_edges):
        y = top - above - 34 * index
        start, end = left[before] + BOX_WIDTH - 6 - 12 * index, left[after] + 6
        diagram.path(f"M{start},{top} V{y} H{end} V{top}")
        diagram.text((start + end) // 2, y - 6, " · ".join(edges[before, after]), middle=True)
    y = top + BOX_HEIGHT + 22
    for index, (before, _) in enumerate(back_edges):
        start, end = left[before] + BOX_WIDTH // 2, left[0] + 100 - 34 * index
        span = start - left[0] - 110
        lines = wrap_labels(edges[before, 0], span * 10 // 65)
        y += ROW * len(lines)
        for row, line in enumerate(reversed(lines)):
            diagram.text(start - span // 2, y - 6 - ROW * row, line, middle=True)
        diagram.path(f"M{start},{top + BOX_HEIGHT} V{y} H{end} V{top + BOX_HEIGHT}")
        y += 24
    diagram.height = y
    return diagram.svg()


def _draw_loop(diagram: Diagram, x: int, top: int, events: Sequence[str]) -> None:
    diagram.path(f"M{x - 16},{top} C{x - 30},{top - 34} {x + 30},{top - 34} {x + 16},{top}")
    for row, event in enumerate(reversed(events)):
        diagram.text(x, top - 32 - 14 * row, event, middle=True)


def _draw_arrow(
    diagram: Diagram, start: int, end: int, y: int, events: Sequence[str], *, above: bool
) -> None:
    diagram.path(f"M{start},{y} H{end}")
    for row, event in enumerate(reversed(events) if above else events):
        line = y - 6 - 14 * row if above else y + 14 + 14 * row
        diagram.text((start + end) // 2, line, event, middle=True)


def group_edges(rows: Iterable[tuple[int, int, str]]) -> Edges:
    """Group events by transition."""
    edges: dict[tuple[int, int], list[str]] = {}
    for before, after, event in rows:
        edges.setdefault((before, after), []).append(event)
    return edges


def draw_roles() -> str:
    """Draw the role transitions."""
    states = list(Role)
    rows = (
        (states.index(before), states.index(change.after), str(event))
        for event, change in ROLE_CHANGES.items()
        for before in change.before
    )
    return draw_state_machine("Role transitions", list(map(str, states)), group_edges(rows))


def draw_progress() -> str:
    """Draw the transitions between a follower's replication states."""
    states = list(ProgressState)
    rows = (
        (states.index(before), states.index(change.after), str(event))
        for event, change in PROGRESS_CHANGES.items()
        for before in change.before
    )
    names = [state.value for state in states]
    return draw_state_machine("Replication state transitions", names, group_edges(rows))


# The consumers of a Ready.

LANES: Sequence[tuple[str, str, Sequence[str]]] = (
    ("network, immediately", "the leader sends entries while its own disk writes them", ("messages",)),
    (
        "storage thread, one queue",
        "written in this order, synced if required; then persisted(number)",
        ("snapshot", "entries", "hard_state", "must_sync", "number"),
    ),
    (
        "network, when this and all earlier Readys are durable",
        "votes, append replies, terms that are not on disk yet",
        ("messages_after_persist",),
    ),
    ("state machine", "committed, and durable on this node; then applied(index)", ("committed_entries",)),
    ("readers", "served once the read index is applied, or failed", ("read_states", "reads_dropped")),
    ("the rest of the node", "the planner, the executor, the health service", ("soft_state",)),
)
"""Each consumer's name, its description and the Ready fields that it uses. Every field appears exactly once."""


def draw_ready() -> str:
    """Draw which component consumes each field of a Ready."""
    drawn_fields = sorted(name for _, _, names in LANES for name in names)
    ready_fields = sorted(field.name for field in msgspec.structs.fields(Ready))
    if drawn_fields != ready_fields:
        raise ValueError(f"Ready has the fields {ready_fields}, but the diagram shows {drawn_fields}")
    diagram = Diagram("Ready fields and their consumers")
    y = 20
    tops: dict[str, int] = {}
    for consumer, description, names in LANES:
        height = max(48, 24 * len(names) + 10)
        for row, name in enumerate(names):
            tops[name] = y + (height - 24 * len(names)) // 2 + 24 * row + 16
            diagram.text(250, tops[name], name, "name")
        middle = y + height // 2
        if len(names) > 1:
            diagram.path(f"M430,{y + 8} H438 V{y + height - 8} H430", "life")
        diagram.path(f"M446,{middle} H530")
        diagram.box(530, y, 410, height)
        diagram.text(546, middle - 4, consumer, "name")
        diagram.text(546, middle + 14, description)
        y += height + 14
    diagram.box(230, 10, 216, y - 18, "core")
    diagram._parts.insert(0, diagram._parts.pop())
    diagram.box(20, (y - 90) // 2, 130, 90, "core")
    diagram.text(85, (y - 90) // 2 + 40, "RawNode", "name", middle=True)
    diagram.text(85, (y - 90) // 2 + 60, "ready()", middle=True)
    diagram.path(f"M150,{y // 2} H230")
    diagram.height = y + 6
    return diagram.svg()


# Sequence diagrams.


def scenario_steps(scenario: str, *commands: str) -> list[Step]:
    """Run a scenario and return the steps caused by these commands."""
    interpreter = Interpreter()
    text = (SCENARIOS / f"{scenario}.txt").read_text(encoding="utf-8")
    for line in command_lines(text):
        if line and not line.startswith("#"):
            interpreter.run(line)
    matches = [steps for command, steps in interpreter.steps if command in commands]
    if len(matches) != len(commands):
        raise ValueError(f"{scenario} must contain each of {commands} exactly once")
    return [step for steps in matches for step in steps]


def step_nodes(step: Step) -> tuple[NodeId, ...]:
    """Return the nodes involved in a step."""
    match step:
        case Arrived(message, _):
            return (message.sender, message.receiver)
        case Traced(transition):
            return (transition.node,)
        case Committed(node, _) | Persisted(node, _):
            return (node,)
        case _:
            return ()


def draw_sequence(title: str, steps: Sequence[Step]) -> str:
    """Draw a sequence diagram, with arrows for messages and notes for their effects."""
    nodes = sorted({node for step in steps for node in step_nodes(step)})
    gap = (WIDTH - 280) // (len(nodes) - 1)
    columns = {node: 130 + gap * number for number, node in enumerate(nodes)}
    diagram = Diagram(title)
    y = 62
    for step in steps:
        match step:
            case Arrived(message, lost):
                start, end = columns[message.sender], columns[message.receiver]
                if lost:
                    end = start + (end - start) * 3 // 4
                text = f"{message_type(message)} {message.term}"
                content = format_message(message)
                label = f"{text}: {content}" if content else text
                y += 14
                side = 1 if end > start else -1
                diagram.text(start + side * 8, y - 5, label, "label" if side > 0 else "label end")
                diagram.path(f"M{start},{y} H{end - side * 2}", "line lost" if lost else "line")
                y += 14
            case Traced() | Committed() | Persisted():
                [node] = step_nodes(step)
                text = format_step(step).removeprefix(f"{node} ")
                width = 20 + 57 * len(text) // 10
                x = max(4, min(columns[node] - width // 2, WIDTH - width - 4))
                diagram.box(x, y - 6, width, 18, "note")
                diagram.text(x + width // 2, y + 7, text, "small", middle=True)
                y += 22
            case _:
                pass
    lifelines = Diagram(title)
    for node, x in columns.items():
        lifelines.path(f"M{x},44 V{y}", "life")
        lifelines.box(x - 46, 12, 92, 32, "core")
        lifelines.text(x, 33, f"node {node}", "name", middle=True)
    diagram._parts = lifelines._parts + diagram._parts
    diagram.height = y + 12
    return diagram.svg()


def drop_events(steps: Sequence[Step], *events: Event) -> list[Step]:
    """Return the steps without these trace events."""
    return [step for step in steps if not (isinstance(step, Traced) and step.transition.event in events)]


def trim_replies(steps: Sequence[Step]) -> Sequence[Step]:
    """Drop the trailing replies, which have no effect."""
    last = max(index for index, step in enumerate(steps) if not isinstance(step, Arrived))
    return steps[: last + 1]


DIAGRAMS: Mapping[str, Callable[[], str]] = {
    "raft-roles.svg": draw_roles,
    "raft-progress.svg": draw_progress,
    "raft-ready.svg": draw_ready,
    "raft-election.svg": lambda: draw_sequence(
        "An election: pre-votes, votes, and the no-op entry",
        trim_replies(scenario_steps("election", "campaign 1")),
    ),
    "raft-entry.svg": lambda: draw_sequence(
        "How an entry is replicated and committed",
        trim_replies(scenario_steps("election", "propose 1 x", "tick 1")),
    ),
    "raft-snapshot.svg": lambda: draw_sequence(
        "A follower that needs compacted entries", scenario_steps("snapshot", "tick 1")
    ),
    "raft-joint.svg": lambda: draw_sequence(
        "From {1, 2, 3} to {1, 4, 5}",
        [
            step
            for step in trim_replies(scenario_steps("figure_11", "change 1 +4 +5 -2 -3"))
            if not isinstance(step, Committed)
        ],
    ),
    "raft-transfer.svg": lambda: draw_sequence(
        "Leadership transfer",
        trim_replies(drop_events(scenario_steps("transfer", "transfer 1 2"), Event.HEARD_LEADER)),
    ),
}


def find_stale(images: Path = IMAGES) -> list[str]:
    """Return the names of the diagrams that are out of date."""
    return [
        name
        for name, draw in DIAGRAMS.items()
        if not (images / name).exists() or (images / name).read_text(encoding="utf-8") != draw()
    ]


def main(argv: Sequence[str]) -> int:
    """Write the diagrams, or report stale ones."""
    if list(argv) == ["--check"]:
        names = find_stale()
        if names:
            print(f"outdated: {', '.join(names)}; update with scripts/draw", file=sys.stderr)
        return 1 if names else 0
    if argv:
        print("usage: scripts/draw [--check]", file=sys.stderr)
        return 2
    for name, draw in DIAGRAMS.items():
        (IMAGES / name).write_text(draw(), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
