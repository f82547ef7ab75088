"""Model-based tests for configuration changes."""

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from raftd.raft.membership import (
    LEAVE_JOINT,
    ChangeKind,
    ConfChange,
    InvalidConfChange,
    MemberChange,
    next_configuration,
)
from raftd.raft.types import Configuration
from tests.raftd.raft.changes import decode_change, encode_event, parse_change
from tests.raftd.raft.quorums import quorums

NODE = st.integers(1, 6)
CONFIGURATIONS = st.builds(
    lambda voters, learners: Configuration(tuple(voters), tuple(set(learners) - set(voters))),
    st.sets(NODE, min_size=1, max_size=5),
    st.sets(NODE, max_size=3),
)
CHANGES = st.dictionaries(NODE, st.sampled_from(ChangeKind), min_size=1, max_size=4).map(
    lambda changes: ConfChange(tuple(MemberChange(kind, node) for node, kind in changes.items()))
)


@pytest.mark.parametrize(
    ("before", "changes", "after"),
    [
        (Configuration((1, 2, 3)), ("+4",), Configuration((1, 2, 3, 4))),
        (Configuration((1, 2, 3)), ("~4",), Configuration((1, 2, 3), (4,))),
        (Configuration((1, 2, 3), (4,)), ("+4",), Configuration((1, 2, 3, 4))),
        (Configuration((1, 2, 3)), ("-3",), Configuration((1, 2))),
        (Configuration((1, 2, 3)), ("~3",), Configuration((1, 2), (3,))),
        (Configuration((1, 2, 3), (4, 5)), ("-4", "-5"), Configuration((1, 2, 3))),
        (
            Configuration((1, 2, 3)),
            ("+4", "+5", "-2", "-3"),
            Configuration((1, 4, 5), outgoing=(1, 2, 3)),
        ),
        (Configuration((1, 2)), ("+3", "~2"), Configuration((1, 3), (2,), (1, 2))),
        (Configuration((1,)), ("+2", "~3"), Configuration((1, 2), (3,))),
    ],
)
def test_changing_one_voter_is_simple_and_changing_more_is_joint(
    before: Configuration, changes: tuple[str, ...], after: Configuration
) -> None:
    assert next_configuration(before, parse_change(*changes)) == after


@pytest.mark.parametrize(
    ("before", "changes", "why"),
    [
        (Configuration((1, 2, 3)), ("-4",), "not a member"),
        (Configuration((1, 2, 3)), ("+3",), "already have these roles"),
        (Configuration((1,)), ("-1",), "no voter would be left"),
        (Configuration((1,), (2,)), ("~1",), "no voter would be left"),
        (Configuration((1, 4), outgoing=(1, 2)), ("+5",), "is joint"),
        (Configuration((1, 2, 3)), (), "not joint"),
    ],
)
def test_an_invalid_change_is_refused(before: Configuration, changes: tuple[str, ...], why: str) -> None:
    with pytest.raises(InvalidConfChange, match=why):
        next_configuration(before, parse_change(*changes))


def test_a_change_contains_each_node_at_most_once() -> None:
    with pytest.raises(ValueError, match="duplicate node"):
        parse_change("+4", "-4")
    with pytest.raises(ValueError, match="positive"):
        parse_change("+0")


@given(CONFIGURATIONS, CHANGES)
def test_a_change_has_the_expected_result_and_its_steps_share_quorums(
    before: Configuration, change: ConfChange
) -> None:
    try:
        after = next_configuration(before, change)
    except InvalidConfChange:
        assume(False)
        raise
    final = next_configuration(after, LEAVE_JOINT) if after.outgoing else after
    voters, learners = set(before.voters), set(before.learners)
    for each in change.changes:
        voters.discard(each.node)
        learners.discard(each.node)
        if each.kind is not ChangeKind.REMOVE:
            (voters if each.kind is ChangeKind.ADD_VOTER else learners).add(each.node)
    assert (set(final.voters), set(final.learners), final.outgoing) == (voters, learners, ())
    for one, other in ((before, after), (after, final)):
        assert all(a & b for a in quorums(one) for b in quorums(other)), (
            f"{one} and {other} have no common voter"
        )
    assert decode_change(encode_event(change)) == change
