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


@given(configuration=CONFIGURATIONS, data=st.data())
def test_commit_index_is_highest_index_on_quorum(configuration: Configuration, data: st.DataObject) -> None:
    match = {
        node: data.draw(st.integers(0, 5), label=f"match of {node}") for node in configuration.all_voters()
    }
    expected = max(min(match[node] for node in quorum) for quorum in quorums(configuration))
    assert committed_index(configuration, lambda node: match[node]) == expected


@given(configuration=CONFIGURATIONS, data=st.data())
def test_vote_result_matches_reference(configuration: Configuration, data: st.DataObject) -> None:
    votes = {}
    for node in range(1, 10):
        vote = data.draw(st.none() | st.booleans(), label=f"vote of {node}")
        if vote is not None:
            votes[node] = vote

    all_quorums = quorums(configuration)
    won = any(all(votes.get(node) is True for node in quorum) for quorum in all_quorums)
    lost = all(any(votes.get(node) is False for node in quorum) for quorum in all_quorums)
    expected = VoteResult.PENDING
    if won:
        expected = VoteResult.WON
    elif lost:
        expected = VoteResult.LOST

    assert vote_result(configuration, votes) is expected
    granted = [node for node, vote in votes.items() if vote]
    assert has_quorum(configuration, granted) is won


@given(CONFIGURATIONS)
def test_quorums_intersect(configuration: Configuration) -> None:
    voters = set(configuration.all_voters())
    # If two quorums were disjoint, the complement of one would contain the other, and so be a quorum.
    assert not any(has_quorum(configuration, voters - quorum) for quorum in quorums(configuration))


def test_empty_configuration_decides_nothing() -> None:
    no_voters = Configuration(voters=())
    assert committed_index(no_voters, lambda node: 9) == 0
    assert vote_result(no_voters, {1: True}) is VoteResult.LOST


def test_majority_size() -> None:
    assert [majority(count) for count in range(1, 8)] == [1, 2, 2, 3, 3, 4, 4]
