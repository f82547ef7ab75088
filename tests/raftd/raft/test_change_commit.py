"""How nodes persist and learn that a membership change is committed, so that elections stay safe and live.

In a change, "+4" makes node 4 a voter, "~4" makes it a learner, and "-4" removes it. Changing several voters enters
a joint configuration, which the leader leaves with a second, empty change.

A `Peer` is one Raft core with a simulated disk. Its `step`, `tick`, `campaign` and `propose` return the messages it
sent; calls on `peer.raw` send and write nothing until `process_ready`. A log is written as its entries' terms:
`make_log(1, 1, 2)`, `peer.terms`. By default, a peer starts in its last entry's term. With `auto_persist` or
`auto_apply` off, each write waits for `persist`, or each committed entry for `apply`.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on. `heal` removes partitions and the
`should_drop` filter.
"""

import pytest

from raftd.raft.messages import AppendEntries, RequestVote, RequestVoteReply, TimeoutNow
from raftd.raft.types import (
    Configuration,
    Entry,
    EntryType,
    HardState,
    Role,
)
from tests.raftd.raft.builders import configurations
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))


def make_change_entry(term: int, index: int, data: bytes) -> Entry:
    return Entry(term, index, EntryType.CONF_CHANGE, data)


def test_unapplied_change_blocks_campaign() -> None:
    log = [*make_log(1), make_change_entry(term=1, index=2, data=b"-1")]
    peer = Peer(1, THREE_VOTERS, log=log, hard_state=HardState(term=1, commit=2))
    peer.auto_apply = False
    assert peer.campaign() == []
    assert peer.tick(30) == []
    assert peer.role is Role.FOLLOWER

    peer.apply(count=2)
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

    peer.apply(count=2)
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
    # Node 1 receives the removal, but nothing after it: no commit index, entry or leadership transfer.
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
    log += [Entry(term=1, index=index, type=EntryType.NORMAL, data=b"x") for index in (3, 4)]
    voter = Peer(2, THREE_VOTERS, log=log, hard_state=HardState(term=1))
    voter.step(
        RequestVote(sender=1, receiver=2, term=2, last_log_index=2, last_log_term=1, commit=2, commit_term=1)
    )
    assert voter.configuration == Configuration((1, 2))


def test_reported_commit_requires_matching_entry() -> None:
    peer = Peer(1, THREE_VOTERS, log=make_log(1, 1), hard_state=HardState(term=1))
    for commit, term in (
        (2, 2),  # entry 2 has another term
        (3, 1),  # beyond the log
        (0, 0),  # nothing reported
        (1, 0),  # no term
        (-1, 1),  # negative index
        (1, -1),  # negative term
    ):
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

    # The normal entry can be applied immediately. The change waits for a synced write of the commit index.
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

    # Complete the leader's writes one by one, until it applies its removal.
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

    # Make node 1's log longer, so that it will deny node 2 its vote.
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


def test_restart_commits_change_directly_after_commit_index() -> None:
    log = [make_change_entry(term=1, index=1, data=b"+4"), make_change_entry(term=1, index=2, data=b"+5")]
    assert Peer(1, THREE_VOTERS, log=log).commit == 1
