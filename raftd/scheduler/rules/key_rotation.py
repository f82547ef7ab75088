"""The steps in which a new key replaces the key that signs certificates. The log contains only fingerprints.

| ``Keys.trusted`` | The next step waits until all members and all connected workers |
|---|---|
| old, new | accept certificates of the new key; members also have the key itself |
| new, old | have a certificate of the new key |
| new | refuse the old key; then ``Keys.new`` is cleared, and the renewal has ended |

So two nodes are at most one step apart, and always accept each other. A renewal can stop after any step, for any time.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftd.scheduler.state.commands import ChangeKeys
from raftd.scheduler.state.model import Keys
from raftd.scheduler.state.replicated import ApplyContext
from raftd.scheduler.state.replies import Affected, ClusterChange, Rejection, Reply


def next_step(keys: Keys, removed_count: int) -> Keys | None:
    """Return the keys after the next step of a renewal, or None if it must begin again with another key.

    Args:
        removed_count: how many stores are removed now. A member that was removed meanwhile may have the new key.
    """
    if keys.trusted[0] != keys.new:
        return replace(keys, trusted=keys.trusted[::-1])
    if len(keys.trusted) > 1:
        return replace(keys, trusted=(keys.new,))
    return replace(keys, new="") if removed_count == keys.removed_count else None


def change_keys(ctx: ApplyContext, command: ChangeKeys) -> Reply:
    """Take one step. If two commands run at the same time, only one of them takes it."""
    if ctx.state.keys != command.before:
        return Rejection(
            "change_pending", "another command is replacing the key", "raftctl cluster renew-key"
        )
    keys = ctx.state.keys = command.after
    valid = ", ".join(fingerprint[:8] for fingerprint in keys.trusted)
    ctx.cluster_changed(
        ClusterChange.KEY_REPLACED, f"{'in progress' if keys.new else 'ended'}; valid keys: {valid}"
    )
    return Affected(1, None)
