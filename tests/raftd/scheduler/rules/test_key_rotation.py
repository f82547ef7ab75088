"""Tests for the steps of signing key rotation."""

import pytest

from raftd.scheduler.rules.key_rotation import next_phase
from raftd.scheduler.state.model import Keys


@pytest.mark.parametrize(("removed_count", "expected"), [(1, Keys(("new",), "", 1)), (2, None)])
def test_rotation_completes_only_if_no_member_was_removed(removed_count: int, expected: Keys | None) -> None:
    keys = Keys(("old", "new"), "new", removed_count=1)
    for trusted in (("new", "old"), ("new",)):
        next_keys = next_phase(keys, removed_count)
        assert next_keys == Keys(trusted, "new", 1)
        keys = next_keys
    assert next_phase(keys, removed_count) == expected
