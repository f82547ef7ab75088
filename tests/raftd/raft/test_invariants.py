"""The single-node invariant checks detect invalid states."""

from collections.abc import Callable

import pytest

from raftd.raft.messages import AppendEntries
from raftd.raft.raft_state import RaftState
from raftd.raft.types import InvariantViolation, Role
from tests.raftd.raft import invariants
from tests.raftd.raft.cluster import CoreCluster


def set_to(name: str, value: object) -> Callable[[RaftState], None]:
    return lambda state: setattr(state, name, value)


BROKEN: dict[str, Callable[[RaftState], None]] = {
    "the disk's term is not higher": set_to("term", 0),
    "a node is leader exactly if it regards itself as the leader": set_to("leader", 2),
    "a campaigning node has no leader": set_to("role", Role.CANDIDATE),
    "a durable vote does not change": set_to("vote", 3),
    "handed_out <= commit": lambda state: setattr(state.log, "commit", 1),
    "applied <= handed_out": lambda state: setattr(state.log, "applied", 9),
    "match < next": lambda state: setattr(state.tracker.progress[2], "next_index", 1),
    "match <= last_index": lambda state: setattr(state.tracker.progress[2], "match_index", 9),
    "only a leader tracks progress": set_to("role", Role.FOLLOWER),
    "no message has a term that is not durable": lambda state: state.messages.append(
        AppendEntries(1, 2, 9, 0, 0, (), 0)
    ),
}


@pytest.mark.parametrize(("claim", "breaks"), BROKEN.items(), ids=BROKEN.keys())
def test_a_broken_invariant_is_named(claim: str, breaks: Callable[[RaftState], None]) -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.propose(1, b"x")
    node = cluster[1].raw
    invariants.check(node)
    breaks(node.state)
    with pytest.raises(InvariantViolation, match=claim):
        invariants.check(node)


def test_every_transition_is_traced() -> None:
    cluster = CoreCluster(1)
    traced = []
    cluster[1].on_transition = lambda peer, transition: traced.append((transition.event, transition.role))
    cluster.elect(1)
    assert traced == [
        ("asks for pre-votes", Role.PRE_CANDIDATE),
        ("starts an election", Role.CANDIDATE),
        ("won the election", Role.LEADER),
    ]
