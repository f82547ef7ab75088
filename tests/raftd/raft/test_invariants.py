"""The single-node invariant checks detect invalid states."""

from collections.abc import Callable

import pytest

from raftd.raft.raft_state import RaftState
from raftd.raft.types import InvariantViolation, Role
from tests.raftd.raft import invariants
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.cluster import CoreCluster


def make_setter(name: str, value: object) -> Callable[[RaftState], None]:
    return lambda state: setattr(state, name, value)


# Maps each invariant's message to a change that violates it. The state belongs to node 1, which leads term 1 and has
# committed and applied two entries.
CORRUPTIONS: dict[str, Callable[[RaftState], None]] = {
    "durable term <= term": make_setter("term", 0),
    "role and leader id agree": make_setter("leader", 2),
    "a campaigning node has no leader": make_setter("role", Role.CANDIDATE),
    "a durable vote does not change": make_setter("vote", 3),
    "handed_out <= commit": lambda state: setattr(state.log, "commit", 1),
    "applied <= handed_out": lambda state: setattr(state.log, "applied", 9),
    "match < next": lambda state: setattr(state.tracker.progress[2], "next_index", 1),
    "match <= last_index": lambda state: setattr(state.tracker.progress[2], "match_index", 9),
    "only a leader tracks progress": make_setter("role", Role.FOLLOWER),
    "no message has a term that is not durable": lambda state: state.messages.append(
        make_append(sender=1, receiver=2, term=9)
    ),
}


@pytest.mark.parametrize(("invariant", "corrupt"), CORRUPTIONS.items(), ids=CORRUPTIONS.keys())
def test_violated_invariant_is_reported(invariant: str, corrupt: Callable[[RaftState], None]) -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.propose(1, b"x")
    node = cluster[1].raw
    invariants.check(node)
    corrupt(node.state)
    with pytest.raises(InvariantViolation, match=invariant):
        invariants.check(node)
