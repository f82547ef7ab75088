"""Shorthand for membership changes: "+4" adds a voter, "~4" adds a learner, and "-4" removes a node."""

from raftd.raft.membership import ChangeKind, ConfChange, MemberChange
from raftd.raft.types import Configuration

KINDS = {"+": ChangeKind.ADD_VOTER, "~": ChangeKind.ADD_LEARNER, "-": ChangeKind.REMOVE}
SIGNS = {kind: sign for sign, kind in KINDS.items()}


def parse_change(*changes: str) -> ConfChange:
    """Parse the shorthand: ``parse_change("+4", "-1")`` makes 4 a voter and removes 1."""
    return ConfChange(tuple(MemberChange(KINDS[change[0]], int(change[1:])) for change in changes))


def encode_change(change: ConfChange) -> bytes:
    """Encode a change as entry data, which is empty for leaving a joint configuration."""
    return " ".join(f"{SIGNS[step.kind]}{step.node}" for step in change.changes).encode()


def decode_change(data: bytes) -> ConfChange:
    """Decode a change from entry data."""
    return parse_change(*data.decode().split())


def expected_configuration(before: Configuration, change: ConfChange) -> Configuration:
    """Return the configuration after a change, computed independently of the core."""
    voters = [node for node in before.voters if all(node != step.node for step in change.changes)]
    learners = [node for node in before.learners if all(node != step.node for step in change.changes)]
    voters += [step.node for step in change.changes if step.kind is ChangeKind.ADD_VOTER]
    learners += [step.node for step in change.changes if step.kind is ChangeKind.ADD_LEARNER]
    added, removed = len(set(voters) - set(before.voters)), len(set(before.voters) - set(voters))
    return Configuration(tuple(voters), tuple(learners), before.voters if added + removed > 1 else ())
