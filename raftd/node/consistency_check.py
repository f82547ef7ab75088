"""Detects state machine divergence at runtime.

All members apply the same log, but a bug or faulty memory can still corrupt one member's state. The leader therefore
periodically commits ``CheckConsistency``. Each member hashes its state as of that entry and exchanges the digest with
its peers. A node that disagrees with a majority of the voters exits and is banned from restarting.

Only nodes with the same source code compare digests, because a new field changes them. An incremental checksum would
miss whatever bypasses its code, such as faulty memory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from functools import cache
from hashlib import blake2b
from pathlib import Path

import raftd
from raftd import codec, scheduler
from raftd.codec.snapshot import encode_snapshot
from raftd.codec.state_digest import StateDigest
from raftd.errors import RaftdError
from raftd.node.member_context import MemberContext
from raftd.raft.quorum import has_quorum
from raftd.raft.types import Configuration, NodeId
from raftd.scheduler.state.commands import CheckConsistency
from raftd.scheduler.state.replies import ConsistencyCheckDue, Effect
from raftd.storage.errors import StateDiverged

log = logging.getLogger(__name__)

CHUNK_DELAY_S = 0.01
"""Throttles hashing. A chunk takes about 1 ms, so this leaves most of the time for other work."""

RPC_TIMEOUT_S = 5.0

EXIT_DELAY_S = 0.5
"""The exit delay after detecting divergence, so that peers receive the digest and can tell the operator why."""


@cache
def code_version() -> str:
    """Return a fingerprint of the code that computes and encodes the state.

    The version number alone is not enough, because all commits between two releases share it.
    """
    hasher = blake2b(digest_size=8)
    for package in (scheduler, codec):
        for directory in package.__path__:
            for file in sorted(Path(directory).rglob("*.py")):
                hasher.update(file.read_bytes())
    return f"{raftd.__version__} {hasher.hexdigest()}"


class ConsistencyChecker:
    """Compares this node's state digest with its peers'.

    Attributes:
        diverged: the members whose digest differed from this node's at their last check.
    """

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._version = code_version()
        self._pending: asyncio.Queue[tuple[int, Configuration, Iterator[bytes]]] = asyncio.Queue()
        """Pending checks: a log index, with the configuration and frozen state as of that index."""
        self._index = 0
        """The log index that ``_digests`` refers to."""
        self._digests: dict[NodeId, StateDigest] = {}
        self._configuration = Configuration(())
        self._is_computing = False
        self._is_halting = False
        self.diverged: set[NodeId] = set()
        member.applier.on_effects(self._on_effects)

    async def propose_checks(self) -> None:
        """Propose periodic checks whenever this node is the leader, until cancelled."""
        while self._member.config.consistency_check_interval:
            await asyncio.sleep(self._member.config.consistency_check_interval / 1000)
            if not self._member.node.is_leader or len(self._member.node.loop.configuration.members()) == 1:
                continue
            if self._is_computing:
                continue  # each check would preempt the last, and none would complete
            try:
                await self._member.node.propose((CheckConsistency(),), timeout=RPC_TIMEOUT_S)
            except RaftdError as error:
                log.info("skipping consistency check: %s", error.message)

    def _on_effects(self, index: int, effects: Sequence[Effect]) -> None:
        if ConsistencyCheckDue not in map(type, effects):
            return
        # Freeze now, before the next entry is applied.
        chunks = encode_snapshot(self._member.state.freeze())
        self._pending.put_nowait((index, self._member.node.loop.configuration, chunks))

    async def run(self) -> None:
        """Compute and exchange a digest for each check, until cancelled."""
        while True:
            index, configuration, chunks = await self._pending.get()
            self._is_computing = True
            digest = await self._hash_state(chunks)
            self._is_computing = False
            if digest is None or index < self._index:
                continue  # superseded by a later check
            local = StateDigest(index, self._version, digest)
            self._configuration = configuration
            self.diverged.intersection_update(configuration.members())
            self._add_digest(self._member.local.store_id, local)
            peers = [peer for peer in configuration.members() if peer != self._member.local.store_id]
            await asyncio.gather(*[self._exchange(store_id, local) for store_id in peers])

    async def _hash_state(self, chunks: Iterator[bytes]) -> bytes | None:
        """Hash a state. Return None if a later check preempts it."""
        digest = blake2b(digest_size=16)
        for chunk in chunks:
            digest.update(chunk)
            await asyncio.sleep(CHUNK_DELAY_S)
            if not self._pending.empty():
                return None
        return digest.digest()

    async def _exchange(self, store_id: NodeId, local: StateDigest) -> None:
        try:
            self._add_digest(
                store_id, await self._member.client.exchange_digest(store_id, local, RPC_TIMEOUT_S)
            )
        except RaftdError as error:
            # A member that is down initiates the exchange itself when it restarts and applies the entry.
            log.debug("failed to exchange state digests with store %016x: %s", store_id, error.message)

    def receive(self, store_id: NodeId, digest: StateDigest) -> StateDigest:
        """Record a peer's digest, and return the local one if it is available."""
        self._add_digest(store_id, digest)
        return self._digests.get(self._member.local.store_id, StateDigest())

    def _add_digest(self, store_id: NodeId, digest: StateDigest) -> None:
        if digest.index > self._index:
            self._index = digest.index
            self._digests.clear()
        if digest.index == self._index and digest.index:
            self._digests[store_id] = digest
            self._check_divergence()

    def _check_divergence(self) -> None:
        """Compare the digests received so far, and halt if this node disagrees with a majority."""
        local = self._digests.get(self._member.local.store_id)
        if local is None or self._is_halting:
            return
        by_digest: dict[bytes, list[NodeId]] = {}
        for store_id, peer_digest in self._digests.items():
            if peer_digest.version != local.version:
                continue
            by_digest.setdefault(peer_digest.digest, []).append(store_id)
            if peer_digest == local:
                self.diverged.discard(store_id)
            elif store_id not in self.diverged:
                self.diverged.add(store_id)
                log.error("state digest mismatch at index %d with store %016x", local.index, store_id)
        majority = [digest for digest, stores in by_digest.items() if has_quorum(self._configuration, stores)]
        if majority and majority != [local.digest]:
            self._is_halting = True
            asyncio.get_running_loop().call_later(
                EXIT_DELAY_S, self._member.node.loop.halt, StateDiverged(local.index)
            )
