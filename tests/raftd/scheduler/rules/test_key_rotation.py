"""Tests for the steps of signing key rotation.

``Keys.new`` is set while a rotation is in progress. ``removed_count`` counts the stores removed from the cluster: in
``Keys`` when the rotation began, and as an argument now.
"""

import pytest

from raftd.scheduler.rules.key_rotation import next_phase
from raftd.scheduler.state.model import Keys

STARTED = Keys(trusted=("old", "new"), new="new", removed_count=1)
NEW_KEY_SIGNS = Keys(trusted=("new", "old"), new="new", removed_count=1)
OLD_KEY_DROPPED = Keys(trusted=("new",), new="new", removed_count=1)


@pytest.mark.parametrize("removed_count", [1, 2], ids=["no removal", "member removed during rotation"])
def test_new_key_signs_before_old_key_is_dropped(removed_count: int) -> None:
    assert next_phase(STARTED, removed_count) == NEW_KEY_SIGNS
    assert next_phase(NEW_KEY_SIGNS, removed_count) == OLD_KEY_DROPPED


def test_rotation_completes_if_no_member_was_removed() -> None:
    assert next_phase(OLD_KEY_DROPPED, removed_count=1) == Keys(trusted=("new",), new="", removed_count=1)


def test_rotation_must_restart_if_member_was_removed() -> None:
    """The removed member may hold the new key."""
    assert next_phase(OLD_KEY_DROPPED, removed_count=2) is None
