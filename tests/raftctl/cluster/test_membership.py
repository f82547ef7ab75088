"""When a member may be removed, and when it may be stopped afterwards."""

import pytest

from raftctl.client.nodes import Member, Membership
from raftctl.cluster.membership import check_quorum_without, explain_pending_removal, explain_promotion
from raftctl.discovery.endpoints import ProbeFailure, local_start_hint
from raftd.errors import ExitCode, RaftdError


def make_membership(voters: str, learners: str = "", *, joint: bool = False) -> Membership:
    names = f"{voters} {learners}".split()
    members = tuple(Member(name, store_id="", address="", voter=name in voters.split()) for name in names)
    return Membership(members, joint=joint)


@pytest.mark.parametrize(
    ("membership", "reachable"),
    [
        pytest.param(make_membership("n1 n2 n3"), "n2 n3", id="all others are up"),
        pytest.param(make_membership("n1 n2 n3 n4"), "n1 n2 n3", id="majority is up"),
        pytest.param(make_membership("n2 n3 n4", learners="n1"), "n2", id="learner has no vote"),
        pytest.param(make_membership("n1"), "n1", id="last voter is left to the cluster to reject"),
    ],
)
def test_removal_is_allowed_if_remaining_voters_have_quorum(membership: Membership, reachable: str) -> None:
    check_quorum_without("n1", membership, reachable.split(), {}, local_start_hint)


def test_removal_that_would_lose_quorum_is_rejected() -> None:
    with pytest.raises(RaftdError, match="would lose the quorum: 2 of 4 other voters are up") as exc_info:
        check_quorum_without(
            "n1",
            make_membership("n1 n2 n3 n4 n5", learners="n6"),
            ["n1", "n2", "n3", "n6"],
            {"n4": ProbeFailure(process_state="down")},
            local_start_hint,
        )
    assert exc_info.value.hint == "raftctl node start n4, or remove n4 first; or --force"
    assert exc_info.value.exit_code == ExitCode.REJECTED


@pytest.mark.parametrize(
    ("has_applied", "force", "reason"),
    [
        pytest.param({"n2": True, "n3": True}, False, "", id="all applied"),
        pytest.param(
            {"n2": True, "n3": False},
            False,
            "1 of 2 voters have applied the removal of n1",
            id="half applied",
        ),
        pytest.param(
            {"n1": True, "n2": True, "n4": True},
            False,
            "1 of 2 voters have applied the removal of n1",
            id="non-voters do not count",
        ),
        pytest.param({"n2": True}, True, "", id="force needs one voter"),
        pytest.param({"n1": True}, True, "", id="force with no reachable voter"),
        pytest.param(
            {"n1": True, "n2": False},
            True,
            "no reachable voter has applied the removal of n1",
            id="force waits for a reachable voter",
        ),
    ],
)
def test_removal_is_pending_until_majority_applies_it(
    has_applied: dict[str, bool], force: bool, reason: str
) -> None:
    """`has_applied` has an entry for each reachable node. An empty reason means that n1 may be stopped."""
    assert (
        explain_pending_removal("n1", make_membership("n2 n3", learners="n4"), has_applied, force=force)
        == reason
    )


def test_promotion_is_pending_until_joint_consensus_ends() -> None:
    before = make_membership("n1", learners="n2")
    during = make_membership("n1 n2", joint=True)
    after = make_membership("n1 n2")

    assert explain_promotion(before, "n2") == "n2 is a learner"
    assert explain_promotion(during, "n2") == "the membership change is in progress"
    assert explain_promotion(after, "n2") == ""
