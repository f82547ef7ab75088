"""The first line of ``raftctl status``: whether all is well, in the words of the web page."""

from collections.abc import Sequence

from rich.text import Text

from raftctl.client.reads.cluster_view import ClusterView
from raftctl.cluster.partitions import Cut, connected_components
from raftctl.views.occupancy import find_unhealthy

STALE_NOTICE = "The tables are old."
ELECTION_MS = 8_000
"""If an election takes longer, the voters probably cannot reach each other."""


def join_names(names: Sequence[str], most: int = 3) -> str:
    """Return ``n1, n2 and n3``, or ``n1, n2 and 7 more`` if there are more than `most` names."""
    *first, last = names if len(names) <= most else [*names[: most - 1], f"{len(names) - most + 1} more"]
    return f"{', '.join(first)} and {last}" if first else last


def _unreachable(cuts: set[Cut], names: Sequence[str]) -> list[str]:
    """Return clauses that say which of these nodes cannot reach which others."""
    if len(groups := connected_components(cuts, names)) > 1:
        return [f"{join_names(['+'.join(group) for group in groups], 5)} cannot reach each other"]
    missed = {one: [other for other in names if (one, other) in cuts] for one in names}
    return [f"{one} cannot reach {join_names(others)}" for one, others in missed.items() if others]


def build_headline(view: ClusterView, leaderless_ms: int = 0) -> tuple[Text, str]:
    """Return what is wrong, and what this means for the work. A narrow terminal shortens the first part.

    Args:
        leaderless_ms: for how long no leader has answered, if that is known.
    """
    found = view.status
    gone = {name: word for name, word in find_unhealthy(view).items() if word != "stopped"}
    if not found.leader:  # the old state can call a node lost although it answers
        gone = {name: word for name, word in gone.items() if name not in view.infos}
    groups = {word: [name for name in gone if gone[name] == word] for word in gone.values()}
    wrong = [f"{join_names(names)} {'are' if names[1:] else 'is'} {word}" for word, names in groups.items()]
    voters = [node.name for node in found.nodes if node.role == "voter"]
    up, cuts = [name for name in voters if name in view.infos], set(view.cuts)
    reached = max((sum(not cuts & {(one, other), (other, one)} for other in up) for one in up), default=0)
    leads = found.leader and found.quorum.ok and view.problem is None
    if not leads and reached <= len(voters) // 2:
        wrong = _unreachable(cuts, up) + wrong
        return Text(f"No majority: {'; '.join(wrong)}.", "bold red"), STALE_NOTICE
    if not leads and leaderless_ms > ELECTION_MS:
        return Text(f"{join_names(up, 5)} answer, but none gets a majority.", "bold red"), STALE_NOTICE
    first = Text("; ".join(wrong) + "." * bool(wrong), "bold yellow")
    if not leads:
        return first, f"The nodes choose a new leader. {STALE_NOTICE}"
    maybe_old = " The tables may be old." * view.stale
    if not wrong:
        count = sum(node.health == "up" and not node.is_removed for node in found.nodes)
        if count <= 1:
            return first, f"{found.leader} is up and leads.{maybe_old}"
        first = Text(f"All {count} nodes are up.", "bold")
    goes_on = ", and the work goes on" if wrong and found.running else ""
    return first, f"{found.leader} leads{goes_on}.{maybe_old}"
