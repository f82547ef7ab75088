"""Small blobs in the cluster: many are stored or read together, with one message to each node and one fsync.

While some blobs are being stored, further ones collect, and are stored together afterwards. So the cost of a message
and an fsync is shared by everything that arrives within a few milliseconds.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial

from raftd.blobs.disk import FREE_SPACE
from raftd.blobs.local import BlobDirectory, LocalBlobs, PeerBlobs
from raftd.blobs.ref import BlobRef, NotEnoughReplicas, ref_of
from raftd.blobs.replicate import HEDGE_MS, Round
from raftd.errors import DiskFull, RaftdError
from raftd.scheduler.model import BlobRecord

log = logging.getLogger(__name__)

STORE_TIMEOUT_S = 20.0
"""How long to try to store blobs. It must be much shorter than ``cleanup.SMALL_GRACE_S``."""

READ_TIMEOUT_S = 5.0
"""How long to wait for blobs from another node."""

GROUP_BYTES = 1024 * 1024
"""When the blobs that are waiting have this size, further ones are stored separately."""

GROUPS_AT_ONCE = 2
"""How many groups are stored at the same time: one can be on its way while another one is written."""

AVOIDED_S = 10.0
"""If a node did not store blobs in time, prefer other nodes for this long."""


class _Group:
    """Blobs that are stored together."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}
        self.size_bytes = 0
        self.storing: asyncio.Future[tuple[str, ...]]


class SmallBlobs:
    """Stores small blobs on a majority of the voters, and reads them from any node that has them.

    Args:
        local_name: the name of this node.
        local: the blobs of this node.
        peers: the blobs of other nodes.
        directory: the replicated list of all blobs and of the nodes that have them.
        hedge_ms: how long to wait for a node before the blobs are also sent to one more node.
        timeout_s: how long to try to store blobs.
    """

    def __init__(
        self,
        local_name: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        *,
        hedge_ms: int = HEDGE_MS,
        timeout_s: float = STORE_TIMEOUT_S,
    ) -> None:
        self._local_name = local_name
        self._local = local
        self._peers = peers
        self._directory = directory
        self._hedge_s = hedge_ms / 1000
        self._timeout_s = timeout_s
        self._collecting: _Group | None = None
        self._turns = asyncio.Semaphore(GROUPS_AT_ONCE)
        self._group_count = 0
        self._avoided_until_s: dict[str, float] = {}

    async def store(self, blobs: Iterable[bytes]) -> tuple[list[BlobRef], tuple[str, ...]]:
        """Store blobs on a majority of the voters. This node is one of them if it is a voter and its disk works.

        Returns:
            The references to the blobs, in the same order, and the names of the nodes that have all of them.

        Raises:
            NotEnoughReplicas: too few voters have stored them. It is safe to try again.
            DiskFull: the disks of too many voters are full.
        """
        group = self._collecting
        if group is None:
            group = self._collecting = _Group()
            group.storing = asyncio.ensure_future(self._store(group))
            # Retrieve the exception, so that asyncio does not log it if all callers were cancelled.
            group.storing.add_done_callback(lambda done: done.cancelled() or done.exception())
        refs = []
        for blob in blobs:
            ref = ref_of(blob)
            refs.append(ref)
            group.blobs[ref.digest] = blob
            group.size_bytes += ref.size_bytes
        if group.size_bytes >= GROUP_BYTES:
            self._collecting = None
        return refs, await asyncio.shield(group.storing)

    async def _store(self, group: _Group) -> tuple[str, ...]:
        async with self._turns:
            if self._collecting is group:
                self._collecting = None
            voters = self._directory.voters()
            replicas = len(voters) // 2 + 1

            transfers = Round(
                lambda name: self._push(name, group.blobs), replicas, (), self._in_order(voters)
            )
            await transfers.run(self._hedge_s, self._timeout_s)
            avoided_until_s = asyncio.get_running_loop().time() + AVOIDED_S
            self._avoided_until_s.update(dict.fromkeys(transfers.late, avoided_until_s))
            holders = tuple(sorted(transfers.holders))
            if transfers.has_enough:
                return holders
            if len(voters) - len(transfers.full) < replicas:
                names = ", ".join(sorted(transfers.full))
                raise DiskFull(f"too many disks are full: {names}", try_=FREE_SPACE)
            raise NotEnoughReplicas(next(iter(group.blobs)), replicas, holders, transfers.failures)

    def _in_order(self, voters: Sequence[str]) -> list[str]:
        """Sort the voters: this node, then those that will probably answer. Each group begins with another node."""
        self._group_count += 1
        now_s = asyncio.get_running_loop().time()
        first = self._group_count % len(voters)
        return sorted(
            (*voters[first:], *voters[:first]),
            key=lambda name: (
                name != self._local_name,
                self._avoided_until_s.get(name, 0.0) > now_s,
                not self._directory.is_up(name),
            ),
        )

    async def read(self, digests: Collection[str]) -> dict[str, bytes]:
        """Return the bytes of small blobs, by digest, from this node or others. Leave out what cannot be read now."""
        found = await self._local.read_small(digests)
        sources: dict[str, list[str]] = {}
        for digest in digests:
            if digest not in found and (record := self._directory.record(digest)) is not None:
                others = [name for name in record.holders if name != self._local_name]
                sources[digest] = sorted(others, key=self._directory.is_up)  # the last one is tried first
        while sources := {
            digest: names for digest, names in sources.items() if names and digest not in found
        }:
            wanted: dict[str, list[str]] = {}
            for digest, names in sources.items():
                wanted.setdefault(names.pop(), []).append(digest)
            for name, missing in wanted.items():
                found.update(await self._pull(name, missing))
        return found

    async def _pull(self, name: str, digests: Sequence[str]) -> dict[str, bytes]:
        """Return those of these blobs that another node can send now."""
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                blobs = await self._peers.pull_small(name, digests)
        except (RaftdError, OSError, TimeoutError) as error:
            log.info("cannot read %d small blobs from %s: %s", len(digests), name, error)
            return {}
        return {digest: data for digest, data in blobs.items() if ref_of(data).digest == digest}

    async def restore(self, digests: Collection[str]) -> None:
        """Store blobs on this node that it has lost. Those that no other node can send now stay missing."""
        await self._local.put_small(await self.read(digests))

    async def replicate(
        self, records: Sequence[BlobRecord], replicas: int, candidates: Sequence[str]
    ) -> dict[str, tuple[str, ...]]:
        """Copy blobs to further nodes.

        Args:
            records: the blobs, together about ``GROUP_BYTES`` or less.
            replicas: how many candidates must have each of them.
            candidates: the nodes that count.

        Returns:
            The new holders of each blob, by digest. Those that could not be copied have none.
        """
        found = await self.read([record.ref.digest for record in records])
        wanted: dict[str, dict[str, bytes]] = {}
        for record in records:
            digest = record.ref.digest
            lacking = [name for name in candidates if name not in record.holders]
            missing_count = replicas - (len(candidates) - len(lacking))
            if digest in found and missing_count > 0:
                for name in sorted(lacking, key=lambda name: not self._directory.is_up(name))[:missing_count]:
                    wanted.setdefault(name, {})[digest] = found[digest]
        added: dict[str, tuple[str, ...]] = {}
        for name, blobs in wanted.items():
            try:
                await self._push(name, blobs)
            except (RaftdError, OSError) as error:
                log.info("cannot copy %d small blobs to %s: %s", len(blobs), name, error)
                continue
            for digest in blobs:
                added[digest] = (*added.get(digest, ()), name)
        return added

    async def _push(self, name: str, blobs: Mapping[str, bytes]) -> None:
        """Store blobs on one node, in parts of about ``GROUP_BYTES``."""
        push = self._local.put_small if name == self._local_name else partial(self._peers.push_small, name)
        part: dict[str, bytes] = {}
        size_bytes = 0
        for digest, data in blobs.items():
            part[digest] = data
            size_bytes += len(data)
            if size_bytes >= GROUP_BYTES:
                await push(part)
                part, size_bytes = {}, 0
        if part:
            await push(part)
