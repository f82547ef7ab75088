"""Compare the replicated states of the nodes while they run (docs/internals/decisions/raft.md).

All nodes apply the same log, so they should have the same state. But a bug or defective memory can change the state of
one node. So from time to time, the leader writes a ``CompareStates`` command to the log. Each node then computes the
digest of its state after this entry, and exchanges it with all other members. If a majority of the voters has the same
digest, but this node has another one, then this node ends and never starts again.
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
from raftd.scheduler.state.commands import CompareStates
from raftd.scheduler.state.replies import ComparisonDue, Effect
from raftd.storage.errors import StateDiverged

log = logging.getLogger(__name__)

CHUNK_DELAY_S = 0.01
"""The pause between two parts of the state. Each part takes about 1 ms, so most of the time is left for other work."""

RPC_TIMEOUT_S = 5.0

EXIT_DELAY_S = 0.5
"""How long the process keeps running after the node has noticed that its state is wrong.

During this time, the other nodes get its digest. So they know why it has ended, and can tell the operator.
"""


@cache
def code_version() -> str:
    """Return a text that is the same on two nodes only if the same code has made and encoded their states.

    The number of the version is not enough: all commits between two releases have the same one.
    """
    code = blake2b(digest_size=8)
    for package in (scheduler, codec):
        for directory in package.__path__:
            for file in sorted(Path(directory).rglob("*.py")):
                code.update(file.read_bytes())
    return f"{raftd.__version__} {code.hexdigest()}"


class ConsistencyChecker:
    """Compares the state of this node with those of the other members.

    Attributes:
        others: the members whose states differed from that of this node when both were last compared.
    """

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._version = code_version()
        self._due: asyncio.Queue[tuple[int, Configuration, Iterator[bytes]]] = asyncio.Queue()
        """Comparisons to begin: the index of the entry, and the configuration and the frozen state after it."""
        self._index = 0
        """Index of the entry to which the digests belong."""
        self._digests: dict[NodeId, StateDigest] = {}
        self._configuration = Configuration(())
        self._is_computing = False
        self._is_halting = False
        self.diverged: set[NodeId] = set()
        member.applier.on_effects(self._on_effects)

    async def propose(self) -> None:
        """Write the command for a comparison to the log from time to time while this node leads, until cancelled."""
        while self._member.config.comparison_s:
            await asyncio.sleep(self._member.config.comparison_s)
            if not self._member.node.is_leader or len(self._member.node.loop.configuration.members()) == 1:
                continue
            if self._is_computing:
                continue  # the next comparison would end this one, and none would ever be complete
            try:
                await self._member.node.propose((CompareStates(),), timeout=RPC_TIMEOUT_S)
            except RaftdError as error:
                log.info("skipping consistency check: %s", error.message)

    def _on_effects(self, index: int, effects: Sequence[Effect]) -> None:
        if ComparisonDue not in map(type, effects):
            return
        # Freeze the state here, because the next entry can be applied right after this call.
        chunks = encode_snapshot(self._member.state.freeze())
        self._due.put_nowait((index, self._member.node.loop.configuration, chunks))

    async def run(self) -> None:
        """Compute the digest of this node when it is due, and exchange it with all members, until cancelled."""
        while True:
            index, configuration, chunks = await self._due.get()
            self._is_computing = True
            digest = await self._compute(chunks)
            self._is_computing = False
            if digest is None or index < self._index:
                continue  # there is a later comparison
            own = StateDigest(index, self._version, digest)
            self._configuration = configuration
            self._add_digest(self._member.local.store_id, own)
            peers = [
                store_id for store_id in configuration.members() if store_id != self._member.local.store_id
            ]
            await asyncio.gather(*[self._exchange(store_id, own) for store_id in peers])

    async def _compute(self, chunks: Iterator[bytes]) -> bytes | None:
        """Return the digest of a state; None if the next comparison is due before the digest is complete."""
        digest = blake2b(digest_size=16)
        for chunk in chunks:
            digest.update(chunk)
            await asyncio.sleep(CHUNK_DELAY_S)
            if not self._due.empty():
                return None
        return digest.digest()

    async def _exchange(self, store_id: NodeId, own: StateDigest) -> None:
        try:
            self._add_digest(store_id, await self._member.client.exchange(store_id, own, RPC_TIMEOUT_S))
        except RaftdError as error:
            # If the member is down, it will apply the entry after its next start, and then call this node.
            log.debug("failed to exchange state digests with store %016x: %s", store_id, error.message)

    def receive(self, store_id: NodeId, digest: StateDigest) -> StateDigest:
        """Take the digest of another member, and return that of this node for the same entry, if there is one."""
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
        """Compare the digests that are there. End this node if it differs from a majority."""
        own = self._digests.get(self._member.local.store_id)
        if own is None or self._is_halting:
            return
        by_digest: dict[bytes, list[NodeId]] = {}
        for store_id, other in self._digests.items():
            if other.version != own.version:
                continue
            by_digest.setdefault(other.digest, []).append(store_id)
            if other == own:
                self.diverged.discard(store_id)
            elif store_id not in self.diverged:
                self.diverged.add(store_id)
                log.error("state digest mismatch at index %d with store %016x", own.index, store_id)
        majority = [
            digest for digest, members in by_digest.items() if has_quorum(self._configuration, members)
        ]
        if majority and majority != [own.digest]:
            self._is_halting = True
            asyncio.get_running_loop().call_later(
                EXIT_DELAY_S, self._member.node.loop.halt, StateDiverged(own.index)
            )
