"""Tests for the steps of signing key rotation."""

import pytest

from raftd.scheduler.rules.key_rotation import next_phase
from raftd.scheduler.state.model import Keys


@pytest.mark.parametrize(("removed_count", "end"), [(1, Keys(("new",), "", 1)), (2, None)])
def test_a_renewal_ends_only_if_no_member_was_removed_meanwhile(removed_count: int, end: Keys | None) -> None:
    keys = Keys(("old", "new"), "new", removed_count=1)
    for trusted in (("new", "old"), ("new",)):
        after = next_phase(keys, removed_count)
        assert after == Keys(trusted, "new", 1)
        keys = after
    assert next_phase(keys, removed_count) == end
