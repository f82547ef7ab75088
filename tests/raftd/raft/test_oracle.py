"""How the oracle reports a violation. The mutation tests show that it detects broken Raft rules."""

import pytest

from raftd.raft.types import Entry, EntryType
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.safety import Violation


def overwrite_leader_entry(cluster: CoreCluster) -> None:
    leader = cluster.elect(1)[1]
    leader.propose(b"first")
    leader.raw.state.log.append([Entry(term=1, index=2, type=EntryType.NORMAL, data=b"second")])
    cluster.oracle.on_ready(leader, leader.raw.ready())


def test_violation_reports_nodes_and_entries() -> None:
    with pytest.raises(Violation, match="LeaderAppendOnly") as exc_info:
        overwrite_leader_entry(CoreCluster())
    assert exc_info.value.nodes == (1,)
    assert exc_info.value.entries == (2,)


def test_keep_going_records_violations_without_raising() -> None:
    cluster = CoreCluster()
    cluster.oracle.keep_going = True
    overwrite_leader_entry(cluster)
    assert list(cluster.oracle.violations) == ["LeaderAppendOnly", "LogMatching"]
