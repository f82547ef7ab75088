"""Tests for membership changes in running clusters (thesis §4)."""

import pytest

from raftd.raft.membership import LEAVE_JOINT, InvalidConfChange
from raftd.raft.messages import AppendEntries, RequestVote, RequestVoteReply, TimeoutNow
from raftd.raft.types import (
    NO_NODE,
    Configuration,
    Entry,
    EntryType,
    HardState,
    InvariantViolation,
    NotLeader,
    Role,
    UncommittedLimit,
)
from tests.raftd.raft.changes import parse_change
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))


def configurations(cluster: CoreCluster) -> set[Configuration]:
    return {peer.configuration for peer in cluster.peers.values() if peer.is_up}


def applied_changes(peer: Peer) -> list[bytes]:
    return [entry.data for entry in peer.applied if entry.type is EntryType.CONF_CHANGE]


def make_cluster_with_spares(*added: int) -> CoreCluster:
    """Return a cluster of 1..3, led by 1, with these other nodes running but not added yet."""
    cluster = CoreCluster(voters=3).elect(1)
    for node in added:
        cluster.add(node)
    return cluster


def test_promoted_learner_counts_toward_quorum() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.propose(1, b"x")
    cluster.change(1, "~4")
    assert configurations(cluster) == {Configuration((1, 2, 3), learners=(4,))}
    assert cluster[4].terms == [1, 1, 1]

    cluster.change(1, "+4")
    assert configurations(cluster) == {Configuration((1, 2, 3, 4))}

    cluster.crash(2)
    cluster.propose(1, b"y")
    assert cluster[1].commit == 5  # the no-op, x, two changes and y
    cluster.crash(3)
    cluster.propose(1, b"z")
    assert cluster[1].commit == 5  # two of four nodes are not a majority


def test_cluster_grows_and_shrinks_without_election() -> None:
    cluster = CoreCluster(voters=1).elect(1)
    for node in (2, 3, 4, 5):
        cluster.add(node)
        cluster.change(1, f"~{node}")
        cluster.change(1, f"+{node}")
        cluster.propose(1, b"%d" % node)
    cluster.tick()
    assert configurations(cluster) == {Configuration((1, 2, 3, 4, 5))}
    assert cluster.logs_agree()

    for node in (5, 4, 3, 2):
        cluster.change(1, f"-{node}")
        cluster.crash(node)
        cluster.tick(30)
    assert cluster.leaders() == [1]
    assert cluster[1].configuration == Configuration((1,))
    assert cluster[1].term == 1


def test_change_takes_effect_only_when_applied() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.isolate(1)
    cluster.change(1, "+4")
    assert cluster[1].terms == [1, 1]
    assert cluster[1].configuration == THREE_VOTERS

    cluster.heal()
    cluster.tick(2)
    assert configurations(cluster) == {Configuration((1, 2, 3, 4))}


def test_second_change_becomes_no_op_while_first_is_uncommitted() -> None:
    cluster = make_cluster_with_spares(4, 5)
    first = cluster[1].change("+4")
    second = cluster[1].change("+5")
    cluster.settle()

    assert [(entry.type, entry.data) for entry in cluster[1].applied[-2:]] == [
        (EntryType.CONF_CHANGE, b"+4"),
        (EntryType.NORMAL, b""),
    ]
    assert first.index == 2
    assert second.index == 3

    cluster.change(1, "+5")
    assert configurations(cluster) == {Configuration((1, 2, 3, 4, 5))}


def test_second_change_becomes_no_op_while_first_is_unapplied() -> None:
    cluster = make_cluster_with_spares(4)
    cluster[1].auto_apply = False
    cluster.change(1, "+4")
    assert cluster[1].commit == 2
    assert cluster[1].configuration == THREE_VOTERS

    rejected = cluster.change(1, "+5")
    cluster[1].auto_apply = True
    cluster.settle()
    assert cluster[1].applied[rejected.index - 1].type is EntryType.NORMAL
    assert configurations(cluster) == {Configuration((1, 2, 3, 4))}


def test_change_requires_committed_entry_in_current_term() -> None:
    cluster = CoreCluster(voters=3)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster.elect(1)
    early = cluster.change(1, "-3")
    cluster.heal()
    cluster.tick(2)

    assert early.index == 2
    assert cluster[1].applied[1].type == EntryType.NORMAL

    cluster.change(1, "-3")
    assert cluster[1].configuration == Configuration((1, 2))


def test_new_leader_waits_for_inherited_change() -> None:
    cluster = make_cluster_with_spares(4, 5)
    cluster.should_drop = lambda message: not (isinstance(message, AppendEntries) and message.receiver == 2)
    cluster.change(1, "+4")

    cluster.heal()
    cluster.crash(1)
    cluster[2].auto_apply = False
    cluster.tick(30)
    assert cluster.leaders() == [2]
    assert cluster[2].commit == 3

    rejected = cluster.change(2, "+5")
    cluster[2].auto_apply = True
    cluster.settle()
    assert cluster[2].applied[rejected.index - 1].type is EntryType.NORMAL

    cluster.tick(2)
    assert configurations(cluster) >= {Configuration((1, 2, 3, 4))}
    cluster.change(2, "+5")
    assert cluster[2].configuration == Configuration((1, 2, 3, 4, 5))


def test_invalid_change_is_not_appended() -> None:
    cluster = CoreCluster(voters=3, max_uncommitted_bytes=1).elect(1)
    with pytest.raises(InvalidConfChange):
        cluster[1].change("-4")
    with pytest.raises(NotLeader):
        cluster[2].change("-3")
    with pytest.raises(ValueError, match="empty change"):
        cluster[1].raw.propose_conf_change(LEAVE_JOINT, b"x")
    with pytest.raises(ValueError, match="empty change"):
        cluster[1].raw.propose_conf_change(parse_change("-3"), b"")

    cluster.isolate(1)
    cluster.propose(1, b"x")
    with pytest.raises(UncommittedLimit):
        cluster[1].change("-3")
    assert cluster[1].terms == [1, 1]


def test_applying_impossible_change_raises() -> None:
    with pytest.raises(InvariantViolation, match="not joint"):
        Peer(1, THREE_VOTERS).raw.apply_conf_change(LEAVE_JOINT)


# Joint consensus.


def make_joint_cluster() -> CoreCluster:
    """Change {1, 2, 3} to {1, 4, 5}, but drop the entry that would leave the joint configuration."""
    cluster = make_cluster_with_spares(4, 5)
    cluster.propose(1, b"x")
    cluster.should_drop = lambda message: (
        isinstance(message, AppendEntries)
        and any(not entry.data for entry in message.entries if entry.index > 3)
    )
    cluster.change(1, "+4", "+5", "-2", "-3")
    assert cluster[1].configuration == Configuration((1, 4, 5), outgoing=(1, 2, 3))
    return cluster


def test_leader_leaves_joint_configuration_once() -> None:
    cluster = make_cluster_with_spares(4, 5)
    cluster.change(1, "+4", "+5", "-2", "-3")
    cluster.tick(20)
    assert {cluster[node].configuration for node in (1, 4, 5)} == {Configuration((1, 4, 5))}
    assert applied_changes(cluster[1]) == [b"+4 +5 -2 -3", b""]
    assert cluster.leaders() == [1]


@pytest.mark.parametrize(
    ("down", "commits"),
    [
        pytest.param((2, 4), True, id="both majorities"),
        pytest.param((2, 3), False, id="no old majority"),
        pytest.param((4, 5), False, id="no new majority"),
        pytest.param((2, 3, 4, 5), False, id="neither majority"),
    ],
)
def test_joint_commit_requires_both_majorities(down: tuple[int, ...], commits: bool) -> None:
    cluster = make_joint_cluster()
    cluster.tick(2)
    before = cluster[1].commit
    cluster.crash(*down)
    cluster.heal()
    cluster.tick(2)

    assert (cluster[1].commit > before) is commits


def test_joint_election_requires_both_majorities() -> None:
    peer = Peer(1, Configuration((1, 4, 5), outgoing=(1, 2, 3)), pre_vote=False)
    peer.campaign()
    peer.step(*(RequestVoteReply(sender=node, receiver=1, term=1, granted=True) for node in (2, 3)))
    assert peer.leader == NO_NODE
    peer.step(RequestVoteReply(sender=4, receiver=1, term=1, granted=True))
    assert peer.leader == 1


def test_new_leader_completes_joint_change() -> None:
    cluster = make_joint_cluster()
    cluster.tick(2)  # now all nodes know that the change is committed
    cluster.crash(1)
    cluster.heal()
    cluster.tick(60)

    [leader] = cluster.leaders()
    assert leader in (4, 5)

    cluster.restart(1)
    cluster.tick(5)
    assert cluster[leader].configuration == cluster[1].configuration == Configuration((1, 4, 5))
    assert applied_changes(cluster[leader]) == [b"+4 +5 -2 -3", b""]


def test_outgoing_leader_steps_down_after_joint_change() -> None:
    cluster = make_cluster_with_spares(4, 5)
    cluster.change(1, "+4", "+5", "-1", "-3")
    assert cluster[1].role is Role.FOLLOWER

    cluster.tick(40)
    [leader] = cluster.leaders()
    assert leader in (2, 4, 5)
    assert cluster[leader].configuration == Configuration((2, 4, 5))
    assert cluster[leader].term == 2

    cluster.propose(leader, b"y")
    assert cluster[leader].applied[-1].data == b"y"


def test_demoted_voter_keeps_replicating() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.change(1, "+4", "~3")
    assert configurations(cluster) == {Configuration((1, 2, 4), learners=(3,))}

    cluster.propose(1, b"x")
    cluster.tick()
    assert cluster[3].applied[-1].data == b"x"

    cluster[3].tick(40)
    assert cluster[3].role is Role.FOLLOWER


# Removed nodes.


def test_removed_leader_steps_down_and_leaves_quorum() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.change(1, "-1")
    assert cluster[1].role is Role.FOLLOWER
    # Node 1 has told the others that its removal is committed.
    assert configurations(cluster) == {Configuration((2, 3))}

    cluster.tick(30)
    [leader] = cluster.leaders()
    assert leader in (2, 3)

    cluster.propose(leader, b"x")
    cluster.crash(3 if leader == 2 else 2)
    cluster.propose(leader, b"y")
    assert cluster[leader].commit == len(cluster[leader].terms) - 1


def test_leader_stays_until_its_removal_commits() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(1)
    cluster.change(1, "-1")
    assert cluster[1].role is Role.LEADER
    assert cluster[1].commit == 1


def test_removed_node_does_not_disrupt_cluster() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.change(1, "-3")
    assert cluster[3].configuration == Configuration((1, 2))

    cluster.tick(100)
    assert cluster.leaders() == [1]
    assert cluster[3].role is Role.FOLLOWER
    assert cluster.terms() == {1: 1, 2: 1, 3: 1}


def test_node_unaware_of_its_removal_cannot_win_election() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.change(1, "-3")
    cluster.heal()
    cluster.tick(100)

    assert cluster[3].configuration == THREE_VOTERS
    assert cluster.leaders() == [1]
    assert cluster[1].term == 1


def test_removed_node_sends_nothing() -> None:
    peer = Peer(4, Configuration((1, 2, 3)))
    assert peer.tick(100) == []


def test_removed_node_can_be_readded() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.change(1, "-3")
    cluster.propose(1, b"x")
    cluster.change(1, "+3")
    assert cluster.logs_agree()
    assert configurations(cluster) == {THREE_VOTERS}


def test_new_voter_gets_check_quorum_grace_period() -> None:
    cluster = CoreCluster(voters=1).elect(1)
    cluster.tick(9)
    cluster.change(1, "+2")
    cluster.tick(5)
    assert cluster.leaders() == [1]

    cluster.tick(20)
    assert cluster.leaders() == []  # one of two nodes is not a quorum


def test_removing_voter_commits_pending_entries() -> None:
    """Only nodes 1 and 2 have the last entry. Once node 4 is removed, they are a quorum."""
    cluster = CoreCluster(voters=4, max_message_bytes=1).elect(1)
    cluster.crash(4)
    removal = cluster[1].change("-4")
    cluster[1].propose(b"x")
    cluster.should_drop = lambda message: (
        isinstance(message, AppendEntries)
        and message.receiver == 3
        and any(entry.index > removal.index for entry in message.entries)
    )
    cluster.settle()

    assert cluster[1].commit == removal.index + 1
    assert cluster[1].applied[-1].data == b"x"


# Campaigning, and the configuration after a restart.


def make_change_entry(term: int, index: int, data: bytes) -> Entry:
    return Entry(term, index, EntryType.CONF_CHANGE, data)


def test_unapplied_change_blocks_campaign() -> None:
    log = [*make_log(1), make_change_entry(term=1, index=2, data=b"-1")]
    peer = Peer(1, THREE_VOTERS, log=log, hard_state=HardState(term=1, commit=2))
    peer.auto_apply = False
    assert peer.campaign() == []
    assert peer.tick(30) == []
    assert peer.role is Role.FOLLOWER

    peer.apply(9)
    assert peer.configuration == Configuration((2, 3))
    assert peer.tick(30) == []


def test_uncommitted_change_does_not_block_campaign() -> None:
    peer = Peer(1, THREE_VOTERS, log=[make_change_entry(term=1, index=1, data=b"-3")])
    requests = [message for message in peer.campaign() if isinstance(message, RequestVote)]
    assert {request.receiver for request in requests} == {2, 3}


def test_second_change_in_log_implies_first_is_committed() -> None:
    """Nodes 4 and 5 replace 2 and 3. Node 1 has both entries of this change, but has lost its commit index in a crash.

    A leader appends the second entry only when the first is committed. So node 1 must not campaign in the old
    configuration {1, 2, 3}. There, the vote of node 2, which does not know about the change, would be enough. At the
    same time, 4 and 5 could elect another leader, because they are a majority of the new configuration {1, 4, 5}.
    """
    log = [
        *make_log(1),
        make_change_entry(term=1, index=2, data=b"+4 +5 -2 -3"),
        make_change_entry(term=1, index=3, data=b""),
    ]
    peer = Peer(1, THREE_VOTERS, log=log, hard_state=HardState(term=1))
    peer.auto_apply = False
    assert peer.commit == 2
    assert peer.campaign() == []

    peer.apply(2)
    assert peer.configuration == Configuration((1, 4, 5), outgoing=(1, 2, 3))
    requests = [message for message in peer.campaign() if isinstance(message, RequestVote)]
    assert {request.receiver for request in requests} == {2, 3, 4, 5}


@pytest.mark.parametrize("restarted", [False, True])
def test_vote_rejection_propagates_change_commit(restarted: bool) -> None:
    """Node 2 removes itself from {1, 2}. Only node 2 knows that its removal is committed, and its log is longer.

    Node 2 does not campaign, because it is no longer a voter. Node 1 still uses the configuration {1, 2}, so it needs
    the vote of node 2. Node 2 denies it because its log is longer, but the reply tells node 1 that the removal is
    committed. So node 1 is now the only voter, and can win.
    """
    cluster = CoreCluster(voters=2).elect(2)
    removal = cluster[2].change("-2")
    cluster[2].process_ready()
    cluster[2].propose(b"lost")
    cluster.should_drop = lambda message: (
        isinstance(message, TimeoutNow)
        or (isinstance(message, AppendEntries) and message.prev_log_index >= removal.index)
    )
    cluster.settle()

    assert cluster[2].configuration == Configuration((1,))
    assert cluster[1].configuration == Configuration((1, 2))
    assert len(cluster[2].terms) > len(cluster[1].terms)

    if restarted:
        cluster.crash(2)
        cluster.restart(2)
    cluster.heal()
    cluster.tick(60)
    assert cluster.leaders() == [1]
    assert cluster[1].configuration == Configuration((1,))


def test_vote_request_propagates_change_commit() -> None:
    """{1, 2, 3} becomes {1, 2}, and 3 never comes back.

    Only node 1 knows that this is committed, and it campaigns. Node 2 does not vote for it, because node 2's log is
    longer. But node 2 learns from the request that the change is committed.
    """
    log = [*make_log(1), make_change_entry(term=1, index=2, data=b"-3")]
    voter = Peer(2, THREE_VOTERS, log=[*log, *make_log(1, 1, 1, 1)[2:]], hard_state=HardState(term=1))
    voter.step(
        RequestVote(sender=1, receiver=2, term=2, last_log_index=2, last_log_term=1, commit=2, commit_term=1)
    )
    assert voter.configuration == Configuration((1, 2))


def test_reported_commit_requires_matching_entry() -> None:
    peer = Peer(1, THREE_VOTERS, log=make_log(1, 1), hard_state=HardState(term=1))
    for commit, term in ((2, 2), (3, 1), (0, 0), (1, 0), (-1, 1), (1, -1)):
        peer.step(
            RequestVote(
                sender=2,
                receiver=1,
                term=9,
                last_log_index=1,
                last_log_term=1,
                commit=commit,
                commit_term=term,
            )
        )
        assert peer.commit == 0
    peer.step(RequestVoteReply(sender=2, receiver=1, term=9, granted=False, commit=1, commit_term=1))
    assert peer.commit == 1


def test_changes_are_reapplied_after_restart() -> None:
    cluster = make_cluster_with_spares(4)
    cluster.change(1, "+4")
    cluster.change(1, "-3")
    cluster.propose(1, b"x")
    cluster.crash(2)
    cluster.restart(2)
    cluster.tick(3)

    assert cluster[2].configuration == Configuration((1, 2, 4))


def test_joining_node_learns_bootstrap_configuration() -> None:
    peer = Peer(4, Configuration(voters=()))
    peer.raw.apply_configuration(THREE_VOTERS)
    peer.raw.apply_conf_change(parse_change("~4"))
    assert peer.configuration == Configuration((1, 2, 3), learners=(4,))


def test_pending_read_is_confirmed_by_new_quorum() -> None:
    cluster = CoreCluster(voters=4).elect(1)
    cluster.crash(3, 4)
    cluster.read(1, b"r")
    assert cluster[1].reads == {}

    cluster.should_drop = lambda message: False
    cluster[1].raw.apply_conf_change(parse_change("-4"))  # apply the change without a log entry
    cluster[1].process_ready()
    assert cluster[1].reads == {b"r": 1}


def test_node_with_live_leader_ignores_removed_candidate() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.change(1, "-3")
    sent = cluster[2].step(RequestVote(sender=3, receiver=2, term=9, last_log_index=1, last_log_term=1))
    assert sent == []
    assert cluster[2].term == 1


def test_last_voter_is_reelected_after_power_failure() -> None:
    """Node 2 may be shut down once its removal is applied, so node 1 must have persisted the commit by then."""
    cluster = CoreCluster(voters=2).elect(1)
    cluster.change(1, "-2")
    assert cluster[1].configuration == Configuration((1,))

    cluster.crash(1, 2)
    cluster.restart(1)
    cluster.tick(20, only=(1,))
    assert cluster.leaders() == [1]
    assert cluster[1].configuration == Configuration((1,))


def test_change_is_applied_only_once_commit_is_durable() -> None:
    peer = CoreCluster(voters=1).elect(1)[1]
    peer.auto_persist = False
    peer.raw.propose(b"before")
    peer.change("~2")
    peer.process_ready()
    peer.persist()  # now the disk has the entries, so they are committed

    ready = peer.take_ready()
    assert [entry.data for entry in ready.committed_entries] == [b"before"]
    assert ready.must_sync
    assert ready.hard_state is not None
    assert not peer.raw.has_ready()

    peer.persist()
    assert [entry.type for entry in peer.take_ready().committed_entries] == [EntryType.CONF_CHANGE]
    assert peer.configuration == Configuration((1,), learners=(2,))

    peer.raw.propose(b"after")
    peer.process_ready()
    peer.persist()
    # A new commit index alone needs no sync.
    assert not peer.take_ready().must_sync


def test_leader_persists_change_commit_before_broadcasting_it() -> None:
    """Followers must not apply the removal of the leader before the leader does.

    A follower that has applied the removal rejects the leader's messages. But the leader still has to tell one of the
    followers to campaign.
    """
    cluster = CoreCluster(voters=3).elect(1)
    leader = cluster[1]
    leader.auto_persist = False
    leader.raw.propose(b"before")
    removal = leader.change("-1").index
    cluster.settle()

    assert leader.commit == removal  # nodes 2 and 3 have acknowledged the removal

    while leader.configuration == THREE_VOTERS:
        assert [cluster[node].commit for node in (2, 3)] == [removal - 1, removal - 1]
        cluster.tick()  # sends heartbeats; they must not tell the followers yet that the removal is committed
        assert leader.role is Role.LEADER
        leader.persist()
        cluster.settle()
    assert cluster.leaders() == [2]
    assert configurations(cluster) == {Configuration((2, 3))}


def test_removed_node_in_stale_term_reports_removal_commit() -> None:
    """Only the removed node 1 knows that its removal is committed. Node 2 needs this information to elect itself.

    Node 2 has campaigned and is in term 2. Node 1 did not receive the vote requests, so it is still in term 1. Node 2
    must learn the commit from node 1's reply to a pre-vote, although this reply has an earlier term.
    """
    cluster = CoreCluster(voters=2).elect(1)
    leaving = cluster[1]
    leaving.auto_persist = False
    leaving.change("-1")
    leaving.process_ready()
    leaving.persist()
    cluster.settle()  # the removal is on both disks, but no disk has its commit yet

    cluster.isolate(1)
    leaving.propose(b"never committed")
    leaving.raw.report_unreachable(2)
    cluster.settle()

    # Node 2 receives TimeoutNow and campaigns, but its vote requests are lost.
    cluster.blocked_links.discard((1, 2))
    while leaving.pending:
        leaving.persist()
        cluster.settle()
    assert cluster[2].role is Role.CANDIDATE
    assert cluster[2].term == 2

    cluster.heal()
    leaving.auto_persist = True
    cluster.tick(50)
    assert cluster.leaders() == [2]
    assert cluster[2].configuration == Configuration((2,))


def test_removed_node_reports_commit_when_granting_vote() -> None:
    """One change removed nodes 2 and 3: entry 2 began a joint configuration, and entry 3 ended it.

    Node 1 does not know yet that entry 3 is committed, so it still asks node 2 for its vote. It learns the commit index
    from the reply.
    """
    initial = Configuration((1, 2, 3, 4))
    change = (
        Entry(term=1, index=2, type=EntryType.CONF_CHANGE, data=b"-2 -3"),
        Entry(term=1, index=3, type=EntryType.CONF_CHANGE, data=b""),
    )
    removed = Peer(2, initial, log=[*make_log(1), *change], hard_state=HardState(term=1, commit=3))
    removed.process_ready()
    assert removed.configuration == Configuration((1, 4))

    [reply] = removed.step(
        RequestVote(sender=1, receiver=2, term=2, last_log_index=3, last_log_term=1, pre_vote=True)
    )
    assert reply == RequestVoteReply(
        sender=2, receiver=1, term=2, granted=True, pre_vote=True, commit=3, commit_term=1
    )

    remaining = Peer(1, initial, log=[*make_log(1), *change])
    remaining.process_ready()
    assert remaining.configuration.outgoing
    remaining.campaign()
    remaining.step(reply)
    assert remaining.configuration == Configuration((1, 4))
