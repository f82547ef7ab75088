"""How the oracle reports a violation. The mutation tests show that it detects broken Raft rules."""

import pytest

from raftd.raft.types import Entry, EntryType
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.oracle import Violation


def overwrite_leader_entry(cluster: CoreCluster) -> None:
    leader = cluster.elect(1)[1]
    leader.propose(b"first")
    leader.raw.state.log.append([Entry(1, 2, EntryType.NORMAL, b"second")])
    cluster.oracle.on_ready(leader, leader.raw.ready())


def test_a_violation_names_its_nodes_and_entries() -> None:
    with pytest.raises(Violation, match="LeaderAppendOnly: 1 replaces") as raised:
        overwrite_leader_entry(CoreCluster())
    assert (raised.value.nodes, raised.value.entries) == ((1,), (2,))


def test_the_oracle_can_note_a_violation_and_go_on() -> None:
    cluster = CoreCluster()
    cluster.oracle.keep_going = True
    overwrite_leader_entry(cluster)
    assert list(cluster.oracle.violations) == ["LeaderAppendOnly", "LogMatching"]
