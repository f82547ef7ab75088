"""Model-based tests for configuration changes.

In ``parse_change`` shorthand, "+4" makes node 4 a voter, "~4" makes it a learner, and "-4" removes it. An empty change
leaves the joint configuration. A configuration is joint while it has ``outgoing`` voters.
"""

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
from tests.raftd.raft.changes import decode_change, encode_change, parse_change
from tests.raftd.raft.quorums import quorums

NODE = st.integers(1, 6)
CONFIGURATIONS = st.builds(
    lambda voters, learners: Configuration(tuple(voters), learners=tuple(set(learners) - set(voters))),
    st.sets(NODE, min_size=1, max_size=5),
    st.sets(NODE, max_size=3),
)
CHANGES = st.dictionaries(NODE, st.sampled_from(ChangeKind), min_size=1, max_size=4).map(
    lambda changes: ConfChange(tuple(MemberChange(kind, node) for node, kind in changes.items()))
)


@pytest.mark.parametrize(
    ("before", "changes", "after"),
    [
        pytest.param(Configuration((1, 2, 3)), ("+4",), Configuration((1, 2, 3, 4)), id="add voter"),
        pytest.param(
            Configuration((1, 2, 3)), ("~4",), Configuration((1, 2, 3), learners=(4,)), id="add learner"
        ),
        pytest.param(
            Configuration((1, 2, 3), learners=(4,)), ("+4",), Configuration((1, 2, 3, 4)), id="promote"
        ),
        pytest.param(Configuration((1, 2, 3)), ("-3",), Configuration((1, 2)), id="remove voter"),
        pytest.param(Configuration((1, 2, 3)), ("~3",), Configuration((1, 2), learners=(3,)), id="demote"),
        pytest.param(
            Configuration((1, 2, 3), learners=(4, 5)),
            ("-4", "-5"),
            Configuration((1, 2, 3)),
            id="remove two learners",
        ),
        pytest.param(
            Configuration((1, 2, 3)),
            ("+4", "+5", "-2", "-3"),
            Configuration((1, 4, 5), outgoing=(1, 2, 3)),
            id="replace two voters",
        ),
        pytest.param(
            Configuration((1, 2)),
            ("+3", "~2"),
            Configuration((1, 3), learners=(2,), outgoing=(1, 2)),
            id="add and demote",
        ),
        pytest.param(
            Configuration((1,)),
            ("+2", "~3"),
            Configuration((1, 2), learners=(3,)),
            id="add voter and learner",
        ),
    ],
)
def test_change_is_joint_only_for_multiple_voters(
    before: Configuration, changes: tuple[str, ...], after: Configuration
) -> None:
    assert next_configuration(before, parse_change(*changes)) == after


@pytest.mark.parametrize(
    ("before", "changes", "message"),
    [
        pytest.param(Configuration((1, 2, 3)), ("-4",), "not a member", id="remove non-member"),
        pytest.param(Configuration((1, 2, 3)), ("+3",), "already have these roles", id="add existing voter"),
        pytest.param(Configuration((1,)), ("-1",), "no voter would be left", id="remove last voter"),
        pytest.param(
            Configuration((1,), learners=(2,)), ("~1",), "no voter would be left", id="demote last voter"
        ),
        pytest.param(Configuration((1, 4), outgoing=(1, 2)), ("+5",), "is joint", id="change while joint"),
        pytest.param(Configuration((1, 2, 3)), (), "not joint", id="leave while not joint"),
    ],
)
def test_invalid_change_is_rejected(before: Configuration, changes: tuple[str, ...], message: str) -> None:
    with pytest.raises(InvalidConfChange, match=message):
        next_configuration(before, parse_change(*changes))


def test_change_rejects_duplicate_and_invalid_node_ids() -> None:
    with pytest.raises(ValueError, match="duplicate node"):
        parse_change("+4", "-4")
    with pytest.raises(ValueError, match="positive"):
        parse_change("+0")


@given(before=CONFIGURATIONS, change=CHANGES)
def test_change_matches_model_and_quorums_overlap(before: Configuration, change: ConfChange) -> None:
    try:
        after = next_configuration(before, change)
    except InvalidConfChange:
        assume(False)
        raise
    final = next_configuration(after, LEAVE_JOINT) if after.outgoing else after

    # The model applies each step to plain sets.
    voters, learners = set(before.voters), set(before.learners)
    for step in change.changes:
        voters.discard(step.node)
        learners.discard(step.node)
        if step.kind is ChangeKind.ADD_VOTER:
            voters.add(step.node)
        elif step.kind is ChangeKind.ADD_LEARNER:
            learners.add(step.node)
    assert set(final.voters) == voters
    assert set(final.learners) == learners
    assert final.outgoing == ()

    for old, new in ((before, after), (after, final)):
        assert all(a & b for a in quorums(old) for b in quorums(new)), (
            f"{old} and {new} have disjoint quorums"
        )


@given(change=CHANGES)
def test_change_round_trip(change: ConfChange) -> None:
    assert decode_change(encode_change(change)) == change
