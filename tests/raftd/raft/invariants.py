"""Internal consistency of a single Raft core. ``safety`` has the cluster-wide invariants."""

from __future__ import annotations

from raftd.raft.progress import ProgressState
from raftd.raft.raft_state import RaftState
from raftd.raft.raw_node import RawNode
from raftd.raft.types import NO_NODE, InvariantViolation, Role

__all__ = ["InvariantViolation", "check"]


def check(node: RawNode) -> None:
    """Raise InvariantViolation, naming every violated invariant of this node. Costs O(members)."""
    state = node.state
    violations = [*_log_violations(state), *_role_violations(state), *_progress_violations(state)]
    if violations:
        raise InvariantViolation(f"node {state.id}: " + "; ".join(violations))


def _log_violations(state: RaftState) -> list[str]:
    log, unstable = state.log, state.log.unstable
    conditions = {
        "applied <= handed_out": log.applied <= log.handed_out,
        "handed_out <= commit": log.handed_out <= log.commit,
        "handed_out <= durable_index": log.handed_out <= log.durable_index,
        "first_index - 1 <= commit": log.first_index - 1 <= log.commit,
        "durable_index <= last_index": log.durable_index <= log.last_index,
        "commit <= last_index": log.commit <= log.last_index,
        "offset <= taken": unstable.offset <= unstable.taken,
        "taken <= last_index + 1": unstable.taken <= log.last_index + 1,
        "the unstable tail starts at its offset": not unstable.entries
        or unstable.entries[0].index == unstable.offset,
        "the last entry has last_index": not unstable.entries or unstable.entries[-1].index == log.last_index,
        "last_term <= term": log.last_term <= state.term,
    }
    return [description for description, holds in conditions.items() if not holds]


def _role_violations(state: RaftState) -> list[str]:
    durability = state.durability
    is_leader = state.role is Role.LEADER
    conditions = {
        "durable term <= term": durability.term <= state.term,
        "a durable vote does not change": durability.term < state.term
        or durability.vote in (NO_NODE, state.vote),
        "role and leader id agree": is_leader == (state.leader == state.id),
        "a leader's vote for itself is durable": not is_leader
        or (durability.term, durability.vote) == (state.term, state.id),
        "a candidate voted for itself": state.role is not Role.CANDIDATE or state.vote == state.id,
        "a campaigning node has no leader": state.role not in (Role.CANDIDATE, Role.PRE_CANDIDATE)
        or state.leader == NO_NODE,
        "only a leader has reads pending": is_leader or not state.reads,
        "only a leader tracks progress": is_leader or not state.tracker.progress,
        "only a leader transfers its leadership, and only to a voter": state.transfer_target == NO_NODE
        or (is_leader and state.transfer_target in state.configuration.voters),
        "no message has a term that is not durable": all(m.term <= durability.term for m in state.messages),
    }
    return [description for description, holds in conditions.items() if not holds]


def _progress_violations(state: RaftState) -> list[str]:
    violations = []
    last = state.log.last_index
    for node, progress in state.tracker.progress.items():
        inflights = progress.inflights
        conditions = {
            "match < next": progress.match_index < progress.next_index,
            "match <= last_index": progress.match_index <= last,
            "next <= last_index + 1": progress.next_index <= last + 1,
            "the window does not exceed its limit": len(inflights) <= inflights.max_count,
            "the window allows at least one message": 1 <= inflights.count_limit <= inflights.max_count,
            "no messages in flight while probing": progress.state is ProgressState.REPLICATE or not inflights,
            "a snapshot is pending if and only if the state is SNAPSHOT": (
                progress.state is ProgressState.SNAPSHOT
            )
            == (progress.pending_snapshot > 0),
            "a follower gets a snapshot only if it needs compacted entries": progress.state
            is not ProgressState.SNAPSHOT
            or progress.match_index + 1 < state.log.first_index,
            "acked_round <= round": progress.acked_round <= state.round,
        }
        violations += [
            f"follower {node}: {description}" for description, holds in conditions.items() if not holds
        ]
    own_progress = state.tracker.progress.get(state.id)
    if own_progress is not None and own_progress.match_index > state.log.durable_index:
        violations.append("own match <= durable_index")
    return violations
