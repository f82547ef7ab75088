"""The phases of rotating the certificate signing key. Only key fingerprints enter the log.

| ``Keys.trusted`` | The rotation advances once all members and connected workers |
|---|---|
| old, new | trust the new key; members also hold the key itself |
| new, old | have a certificate signed by the new key |
| new | reject the old key; clearing ``Keys.new`` then completes the rotation |

Any two nodes are thus at most one phase apart and always trust each other. A rotation can safely stall in any phase.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftd.scheduler.state.commands import ChangeKeys
from raftd.scheduler.state.model import Keys
from raftd.scheduler.state.replicated import ApplyContext
from raftd.scheduler.state.replies import Affected, ClusterChange, Rejection, Reply


def next_phase(keys: Keys, removed_count: int) -> Keys | None:
    """Return the keys for the next rotation phase, or None if the rotation must restart with a fresh key.

    Args:
        removed_count: the current number of removed stores. A member removed mid-rotation may hold the new key.
    """
    if keys.trusted[0] != keys.new:
        return replace(keys, trusted=keys.trusted[::-1])
    if len(keys.trusted) > 1:
        return replace(keys, trusted=(keys.new,))
    return replace(keys, new="") if removed_count == keys.removed_count else None


def change_keys(ctx: ApplyContext, command: ChangeKeys) -> Reply:
    """Advance the rotation by compare-and-swap, so that only one of two concurrent commands succeeds."""
    if ctx.state.keys != command.before:
        return Rejection(
            "change_pending", "another key rotation is in progress", "raftctl cluster rotate-key"
        )
    keys = ctx.state.keys = command.after
    fingerprints = ", ".join(fingerprint[:8] for fingerprint in keys.trusted)
    ctx.cluster_changed(
        ClusterChange.KEY_ROTATION, f"{'in progress' if keys.new else 'finished'}; valid keys: {fingerprints}"
    )
    return Affected(1, None)
