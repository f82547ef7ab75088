"""The Raft status and membership tables.

Sample nodes are in term 4, follow n3, and have committed and applied their whole log, entries 1 to 1204.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftctl.client import nodes
from raftctl.views import raft
from tests.raftctl.views.samples import (
    make_node_info,
    make_view,
    render_text,
)


def test_raft_status_lists_nodes_and_replication() -> None:
    cluster = make_view()
    text = render_text(raft.render_status(cluster.infos, unreachable=["n5"], cluster="default"))
    # Columns: node, role, term, leader, commit index, applied index, log range, snapshot index.
    assert "n3    leader          4  n3        1204     1204  1-1204         -" in text
    assert "n5    unreachable" in text
    assert "Replication  according to n3" in text


def test_degraded_raft_status_fits_80_columns() -> None:
    large_log = {
        "commit_index": 1204877,
        "last_applied": 1204877,
        "first_index": 1190001,
        "last_index": 1204878,
        "snapshot_index": 1195000,
        "snapshot_bytes": 63 << 20,
    }
    peers = (
        nodes.PeerProgress(
            "n4",
            match_index=0,
            next_index=1,
            progress="snapshot",
            in_flight=0,
            recently_active=True,
            learner=True,
            pending_snapshot=1195000,
        ),
    )
    infos = {
        "n1": make_node_info("n1", "pre_candidate", **large_log, disk_full=True),
        "n3": make_node_info(
            "n3", "leader", **large_log, membership="leaving", peers=peers, transfer_target="n1"
        ),
        "n4": make_node_info("n4", membership="learner", first_index=1, last_index=0, leader=None),
    }

    text = render_text(raft.render_status(infos, unreachable=(), cluster="default"))
    assert text.splitlines()[0] == "default  leader n3  term 4  transferring to n1"
    assert "n1    pre_candidate       4  n3      1204877  1204877  1190001-1204878   1195000" in text
    assert "n3    leader, leaving     4  n3" in text
    assert "n4    learner             4  -" in text
    assert "empty" in text  # the log of n4
    assert "disk full: n1" in text
    assert "n4 learner      0     1  snapshot to 1195000          0  yes" in text
    assert "63 MiB" in render_text(
        raft.render_status(infos, unreachable=(), cluster="default", wide=True), width=140
    )


def test_full_disk_warning_depends_on_leader_and_majority() -> None:
    def render_with_full_disks(*names: str) -> str:
        roles = {"n1": "leader", "n2": "follower", "n3": "follower"}
        infos = {
            name: replace(make_node_info(name, role), membership="voter", disk_full=name in names)
            for name, role in roles.items()
        }
        return render_text(raft.render_status(infos, unreachable=(), cluster="default"))

    assert "still accept" in render_with_full_disks("n3")  # one follower
    assert "rejected" in render_with_full_disks("n1")  # the leader
    assert "rejected" in render_with_full_disks("n2", "n3")  # a majority


def test_members_table_shows_roles_and_pending_changes() -> None:
    store_id = "00000000000000a1"
    address = "127.0.0.1:40001"
    membership = nodes.Membership(
        (
            nodes.Member("n1", store_id, address, voter=True),
            nodes.Member("n2", store_id, address, voter=True, leaving=True),
            nodes.Member("n4", store_id, address, voter=False, promote=True),
            nodes.Member("n5", store_id, address, voter=False, promote=True, replaces="n1"),
            nodes.Member("n6", store_id, address, voter=False),
        ),
        joint=True,
        removed_stores=("00000000000000b1",),
        served_by="n1",
        is_leader=True,
    )

    text = render_text(raft.render_members(membership))
    assert "joint configuration" in text
    assert "Members  1 voter, 3 learners" in text
    assert "n2    leaving  127.0.0.1:40001  00000000000000a1  being removed" in text
    assert "n4    learner  127.0.0.1:40001  00000000000000a1  promoted when caught up" in text
    assert "n5    learner  127.0.0.1:40001  00000000000000a1  replaces n1 when caught up" in text
    assert "removed stores: 00000000000000b1" in text

    stale = render_text(
        raft.render_members(replace(membership, is_leader=False, joint=False, removed_stores=()))
    )
    assert "STALE: according to n1" in stale
