"""Tests for the steps of signing key rotation."""

import pytest

from raftd.scheduler.rules.key_rotation import next_phase
from raftd.scheduler.state.model import Keys


@pytest.mark.parametrize(
    ("removed_count", "expected"),
    [
        pytest.param(1, Keys(trusted=("new",), new="", removed_count=1), id="no removal"),
        pytest.param(2, None, id="member removed during rotation"),
    ],
)
def test_rotation_completes_only_if_no_member_was_removed(removed_count: int, expected: Keys | None) -> None:
    keys = Keys(trusted=("old", "new"), new="new", removed_count=1)

    # The new key moves to the front, and then the old one is dropped.
    for trusted in (("new", "old"), ("new",)):
        next_keys = next_phase(keys, removed_count)
        assert next_keys == Keys(trusted, new="new", removed_count=1)
        keys = next_keys
    assert next_phase(keys, removed_count) == expected
