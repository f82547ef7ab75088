"""When a member may be removed, and when it may be stopped afterwards."""

import pytest

from raftctl.client.nodes import Member, Membership
from raftctl.cluster.membership import check_quorum_without, explain_pending_removal, explain_promotion
from raftctl.discovery.endpoints import local_start_hint
from raftd.errors import ExitCode, RaftdError


def make_membership(voters: str, learners: str = "", *, joint: bool = False) -> Membership:
    names = f"{voters} {learners}".split()
    return Membership(tuple(Member(name, "", "", voter=name in voters.split()) for name in names), joint)


@pytest.mark.parametrize(
    ("membership", "reachable"),
    [
        (make_membership("n1 n2 n3"), "n2 n3"),
        (make_membership("n1 n2 n3 n4"), "n1 n2 n3"),
        (make_membership("n2 n3 n4", "n1"), "n2"),  # a learner has no vote
        (make_membership("n1"), "n1"),  # the cluster rejects this with a more specific error
    ],
)
def test_removal_is_allowed_if_remaining_voters_have_quorum(membership: Membership, reachable: str) -> None:
    check_quorum_without("n1", membership, reachable.split(), local_start_hint)


def test_removal_that_would_lose_quorum_is_rejected() -> None:
    with pytest.raises(RaftdError, match="would lose the quorum: 2 of 4 other voters are up") as exc_info:
        check_quorum_without(
            "n1", make_membership("n1 n2 n3 n4 n5", "n6"), ["n1", "n2", "n3", "n6"], local_start_hint
        )
    assert exc_info.value.hint == "raftctl node start n4, or remove n4 first; or --force"
    assert exc_info.value.exit_code == ExitCode.REJECTED


@pytest.mark.parametrize(
    ("has_applied", "force", "reason"),
    [
        ({"n2": True, "n3": True}, False, ""),
        ({"n2": True, "n3": False}, False, "1 of 2 voters have applied the removal of n1"),
        ({"n1": True, "n2": True, "n4": True}, False, "1 of 2 voters have applied the removal of n1"),
        ({"n2": True}, True, ""),
        ({"n1": True}, True, ""),
        ({"n1": True, "n2": False}, True, "no reachable voter has applied the removal of n1"),
    ],
)
def test_removal_is_pending_until_majority_applies_it(
    has_applied: dict[str, bool], force: bool, reason: str
) -> None:
    assert explain_pending_removal("n1", make_membership("n2 n3", "n4"), has_applied, force=force) == reason


def test_promotion_is_pending_until_joint_consensus_ends() -> None:
    assert explain_promotion(make_membership("n1", "n2"), "n2") == "n2 is a learner"
    assert (
        explain_promotion(make_membership("n1 n2", joint=True), "n2")
        == "the membership change is in progress"
    )
    assert explain_promotion(make_membership("n1 n2"), "n2") == ""
