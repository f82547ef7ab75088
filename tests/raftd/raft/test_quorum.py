"""Tests for the quorum arithmetic against a brute-force reference."""

from hypothesis import given
from hypothesis import strategies as st

from raftd.raft.quorum import VoteResult, committed_index, has_quorum, majority, vote_result
from raftd.raft.types import Configuration
from tests.raftd.raft.quorums import quorums

NODES = st.sets(st.integers(1, 9), min_size=1, max_size=7)
CONFIGURATIONS = st.builds(
    lambda voters, outgoing: Configuration(tuple(voters), outgoing=tuple(outgoing)),
    NODES,
    NODES | st.just(set[int]()),
)


@given(CONFIGURATIONS, st.data())
def test_the_commit_index_is_the_highest_index_that_a_quorum_has(
    configuration: Configuration, data: st.DataObject
) -> None:
    match = {
        node: data.draw(st.integers(0, 5), label=f"match of {node}") for node in configuration.all_voters()
    }
    expected = max(min(match[node] for node in quorum) for quorum in quorums(configuration))
    assert committed_index(configuration, match.__getitem__) == expected


@given(CONFIGURATIONS, st.data())
def test_an_election_is_won_or_lost_when_no_further_vote_can_change_it(
    configuration: Configuration, data: st.DataObject
) -> None:
    votes = {
        node: vote
        for node in range(1, 10)
        if (vote := data.draw(st.none() | st.booleans(), label=f"vote of {node}")) is not None
    }
    all_quorums = quorums(configuration)
    won = any(all(votes.get(node) is True for node in quorum) for quorum in all_quorums)
    lost = all(any(votes.get(node) is False for node in quorum) for quorum in all_quorums)
    expected = VoteResult.WON if won else VoteResult.LOST if lost else VoteResult.PENDING
    assert vote_result(configuration, votes) is expected
    granted = [node for node, vote in votes.items() if vote]
    assert has_quorum(configuration, granted) is won


@given(CONFIGURATIONS)
def test_any_two_quorums_have_a_node_in_common(configuration: Configuration) -> None:
    voters = set(configuration.all_voters())
    # If two quorums had no node in common, the voters outside of the first quorum would include the second quorum. So
    # these voters would be a quorum, too.
    assert not any(has_quorum(configuration, voters - quorum) for quorum in quorums(configuration))


def test_without_voters_nothing_is_decided() -> None:
    no_voters = Configuration(())
    assert committed_index(no_voters, lambda node: 9) == 0
    assert vote_result(no_voters, {1: True}) is VoteResult.LOST
    assert [majority(count) for count in range(1, 8)] == [1, 2, 2, 3, 3, 4, 4]
