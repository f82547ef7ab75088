"""A log of node outages, derived from the health findings of successive cluster views."""

from dataclasses import dataclass

from rich.text import Text

from raftctl.base.durations import format_elapsed
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.client.reads.health import ERROR, diagnose, has_leader

MIN_OUTAGE_MS = 3_000
"""Shorter follower outages are hidden once they end: a busy node can miss a probe."""


@dataclass(slots=True)
class _Outage:
    node: str
    state: str
    was_leader: bool
    start_ms: int
    end_ms: int | None = None
    successor: str | None = None

    @property
    def is_notable(self) -> bool:
        return self.end_ms is None or bool(self.successor) or self.end_ms - self.start_ms >= MIN_OUTAGE_MS

    def render(self) -> Text:
        subject = f"leader {self.node}" if self.was_leader else self.node
        line = Text(no_wrap=True, overflow="ellipsis")
        line.append(f"at {format_elapsed(self.start_ms)}: ", "dim").append(f"{subject} {self.state}", "red")
        if self.successor:
            line.append(f", {self.successor} elected")
        if self.end_ms is not None:
            line.append(f", {self.node} back after {format_elapsed(self.end_ms - self.start_ms)}")
        return line


class OutageLog:
    """Records the outages that begin after the first view. Times are milliseconds since the command started."""

    def __init__(self) -> None:
        self._outages: list[_Outage] = []
        self._healthy: set[str] = set()
        self._leader: str | None = None

    def record_view(self, view: ClusterView, elapsed_ms: int) -> None:
        """Open an outage for each newly failed node, and close those of recovered nodes."""
        findings = {finding.node: finding for finding in diagnose(view) if finding.code.is_node_state}
        for name in sorted(self._healthy):
            if name in findings and findings[name].severity is ERROR:
                self._outages.append(
                    _Outage(name, findings[name].code.label, name == self._leader, elapsed_ms)
                )
        self._healthy = {node.name for node in view.status.nodes if not node.is_removed} - findings.keys()
        if has_leader(view):
            self._leader = view.status.leader
        for outage in self._outages:
            if outage.end_ms is not None:
                continue
            if outage.was_leader and not outage.successor and self._leader != outage.node:
                outage.successor = self._leader
            if outage.node in self._healthy:
                outage.end_ms = elapsed_ms
        self._outages = [outage for outage in self._outages if outage.is_notable]

    def render(self, limit: int) -> list[Text]:
        """Render the latest outages, oldest first: ``at 9 s: leader n1 down, n3 elected, n1 back after 20 s``."""
        return [outage.render() for outage in self._outages[-limit:]]
