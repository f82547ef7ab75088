"""Verifies with all other members that a copied data directory is up to date.

If the original voted or acknowledged entries after it was copied, the copy is stale and must not be used.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from raftd.app.credentials import load_member
from raftd.app.rollback_check import poll_members
from raftd.base.config import NodeConfig
from raftd.errors import Remedy
from raftd.node.snapshots import load_initial_state, registered_incarnations, replay_committed
from raftd.storage.directory import DataDirectory
from raftd.storage.errors import MOVED_HINT, UnconfirmedCopy
from raftd.storage.start_history import Start
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)

CONFIRM_TIMEOUT_S = 20.0


async def confirm_copy(config: NodeConfig, directory: DataDirectory) -> None:
    """Wait until every other member confirms that the copy includes the store's latest start.

    Raises:
        UnconfirmedCopy: a member has seen a later start, or did not respond in time.
        ConfigError: the listen address cannot be bound.
    """
    identity = directory.identity
    local = load_member(config, identity)
    recovered = directory.recovered
    replayed = replay_committed(load_initial_state(directory), recovered.entries, recovered.hard_state.commit)
    registered = registered_incarnations(recovered.entries)
    missing: Mapping[str, str] = {}

    def latest(store_id: int) -> Start:
        start = directory.starts.latest(store_id)
        recorded = [node.incarnation for node in replayed.state.nodes.values() if node.store_id == store_id]
        return Start(max(start.incarnation, registered.get(store_id, 0), *recorded), start.nonce)

    def record_missing(reasons: Mapping[str, str]) -> None:
        nonlocal missing
        missing = reasons
        if reasons:
            log.info("data directory is a copy; waiting for confirmation from %s", ", ".join(reasons))

    try:
        async with asyncio.timeout(CONFIRM_TIMEOUT_S):
            await poll_members(
                config,
                local,
                [RemoteNode(member.name, member.store_id, member.address) for member in replayed.members],
                removed_stores=replayed.state.removed_stores,
                latest=latest,
                reason="is waiting for the other members to verify its copied data directory",
                check=lambda remote, start, _: _check_not_stale(directory, remote, start),
                on_missing=record_missing,
            )
    except TimeoutError:
        details = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
        raise UnconfirmedCopy(
            f"some members have not verified the copied data directory of {identity.name}: {details}",
            hint=f"start all other members, then {MOVED_HINT} again. Replace a lost member first: raftctl "
            "node replace NODE. Without a quorum: raftd recover",
            remedy=Remedy.MOVE,
        ) from None


def _check_not_stale(directory: DataDirectory, remote: RemoteNode, start: Start) -> None:
    """Raise ``UnconfirmedCopy`` if a member has seen a start that is missing from the copy."""
    if directory.starts.predates(start):
        raise UnconfirmedCopy(
            f"{directory.path} is a stale copy of the data directory of {directory.identity.name} "
            f"(incarnation {directory.incarnation}): {remote.name} has seen another start, so votes and "
            "entries may be missing",
            hint="use the original directory or, if it is lost: raftctl node replace NODE",
            remedy=Remedy.REPLACE,
        )
