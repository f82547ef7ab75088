"""Keep enough replicas of each blob: copy new blobs to other nodes, and replace replicas that are lost.

``Replicator`` copies one blob. ``Upkeep`` runs on the leader and finds blobs that lack replicas.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Protocol

from raftd.blobs.local import BlobDirectory, Fetcher, LocalBlobs, PeerBlobs
from raftd.blobs.packs import SMALL_BYTES
from raftd.blobs.ref import NotEnoughReplicas, check_digest
from raftd.errors import DeadlinePassed, DiskFull, InvalidArguments, InvalidChange, RaftdError, Unavailable
from raftd.pauses import until_next_multiple_s
from raftd.scheduler.model import BlobRecord, BlobRef

HEDGE_MS = 1_000
"""If a node takes longer than this to store a blob, also send the blob to one more node. A paused node never
answers, for example."""

SLOWEST_BYTES_PER_MS = 4 * 1024
"""The lowest speed at which a node should receive and store a blob. The timeout for a large blob depends on it."""


class Replicator:
    """Copies blobs of this node to other nodes.

    Args:
        local_name: the name of this node.
        local: the blobs of this node.
        peers: the blobs of other nodes.
        is_up: returns whether a node can probably be reached. Such nodes are tried first.
        hedge_ms: how long to wait for an answer before also pushing to one more node.
    """

    def __init__(
        self,
        local_name: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        is_up: Callable[[str], bool],
        *,
        hedge_ms: int = HEDGE_MS,
    ) -> None:
        self._local_name = local_name
        self._local = local
        self._peers = peers
        self._is_up = is_up
        self._hedge_ms = hedge_ms

    async def replicate(
        self,
        digest: str,
        *,
        replicas: int,
        candidates: Sequence[str],
        timeout_ms: int,
        known: Collection[str] = (),
    ) -> tuple[str, ...]:
        """Copy a blob until ``replicas`` of the candidates have it, synced and pinned.

        This node counts if it is a candidate.

        Args:
            digest: a blob on this node. It is also pinned on this node.
            replicas: how many candidates must have it.
            candidates: the nodes that count, usually the voters.
            timeout_ms: how long to try, in addition to the time that a slow node needs for the data.
            known: candidates that already have it.

        Returns:
            The candidates that have the blob, sorted; at least ``replicas``.

        Raises ``NotEnoughReplicas``, ``BlobNotFound`` if it is not on this node, ``InvalidArguments`` if there are
        fewer candidates than replicas, ``StorageError``.
        """
        check_digest(digest)
        names = dict.fromkeys(candidates)
        if not 0 < replicas <= len(names):
            raise InvalidArguments(f"{replicas} replicas cannot be made on {len(names)} nodes")
        data_s = (await self._local.pin(digest)).size_bytes / SLOWEST_BYTES_PER_MS / 1000
        has_it = [name for name in names if name in known or name == self._local_name]
        waiting = self._in_order(digest, [name for name in names if name not in has_it])
        transfers = Round(lambda name: self._peers.push(name, digest), replicas, has_it, waiting)
        await transfers.run(self._hedge_ms / 1000 + data_s / 4, timeout_ms / 1000 + data_s)
        holders = tuple(sorted(transfers.holders))
        if not transfers.has_enough:
            raise NotEnoughReplicas(digest, replicas, holders, transfers.failures)
        return holders

    def _in_order(self, digest: str, names: list[str]) -> list[str]:
        """Sort nodes: first those that are up, then by a hash of blob and node, which spreads the blobs evenly."""
        return sorted(
            names, key=lambda name: (not self._is_up(name), zlib.crc32(f"{digest}{name}".encode()), name)
        )


class Round:
    """The transfers that store the same data on several nodes.

    Args:
        push: stores the data on the node with this name.
        replicas: on how many nodes the data must be.
        holders: the nodes that already have it.
        waiting: the other nodes, in the order in which to try them.

    Attributes:
        holders: the nodes that have the data now.
        failures: for each other node that was tried, by name: why it did not store the data.
        full: the nodes whose disks are full.
        late: the nodes that had not answered when enough others had, or at the end of the time.
    """

    def __init__(
        self,
        push: Callable[[str], Awaitable[None]],
        replicas: int,
        holders: Iterable[str],
        waiting: Iterable[str],
    ) -> None:
        self._push = push
        self._replicas = replicas
        self._waiting = list(waiting)
        self._pushes: dict[asyncio.Future[None], str] = {}
        self.holders = set(holders)
        self.failures: dict[str, str] = {}
        self.full: set[str] = set()
        self.late: set[str] = set()

    @property
    def has_enough(self) -> bool:
        """Whether enough nodes have the data."""
        return len(self.holders) >= self._replicas

    async def run(self, hedge_s: float, timeout_s: float) -> None:
        """Send the data to more and more nodes until enough of them have it, all were tried, or the time is over.

        Args:
            hedge_s: if no node answers for this long, also send the data to one more node.
            timeout_s: how long to try.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self._run(hedge_s)
        except TimeoutError:
            for name in self._pushes.values():
                self.failures.setdefault(name, f"no answer within {round(1000 * timeout_s)} ms")
            for name in self._waiting:
                self.failures.setdefault(name, "not tried in time")
        finally:
            await self._cancel()

    async def _run(self, hedge_s: float) -> None:
        while not self.has_enough:
            while self._waiting and len(self.holders) + len(self._pushes) < self._replicas:
                self._start_one()
            if not self._pushes:
                return
            done, _ = await asyncio.wait(
                self._pushes, timeout=hedge_s if self._waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            for push in done:
                self._settle(push)
            if not done:
                self._start_one()

    async def _cancel(self) -> None:
        """Cancel the transfers that have not ended. If a node has received the data anyway, its copy does no harm."""
        self.late.update(self._pushes.values())
        for push in self._pushes:
            push.cancel()
        for push in self._pushes:
            with suppress(asyncio.CancelledError, RaftdError, OSError):
                await push

    def _start_one(self) -> None:
        name = self._waiting.pop(0)
        self._pushes[asyncio.ensure_future(self._push(name))] = name

    def _settle(self, push: asyncio.Future[None]) -> None:
        name = self._pushes.pop(push)
        try:
            push.result()
        except (RaftdError, OSError) as error:
            self.failures[name] = str(error)
            if isinstance(error, DiskFull):
                self.full.add(name)
        else:
            self.holders.add(name)


log = logging.getLogger(__name__)

CHECK_S = 1.0
"""How often the leader checks whether the set of voters has changed, and whether tasks have new inputs."""

CHECK_ALL_S = 60.0
"""How often the leader checks all blobs for missing replicas, for example because a copy failed before."""

LOST_AFTER_S = 300.0
"""If a voter is down for this long, its replicas count as lost. Most voters return sooner."""

AT_ONCE = 4
SMALL_AT_ONCE = 500
SMALL_GROUP_BYTES = 1024 * 1024
"""How many blobs to copy at the same time. Small ones are sent together, up to these limits."""
COPY_TIMEOUT_MS = 60_000


class Records(BlobDirectory, Protocol):
    """The blob directory (the replicated list of all blobs and the nodes that have them), with all its records."""

    def slices(self) -> Iterator[Sequence[BlobRecord]]:
        """Yield all records in parts, so that the event loop can do other work in between."""

    def inputs(self) -> Collection[str]:
        """Return the digests of the inputs of all tasks that have not ended."""

    async def add_copies(self, ref: BlobRef, holders: Sequence[str]) -> None:
        """Record further holders of a blob. Raises ``RaftdError``."""


def replicas_for(voter_count: int) -> int:
    """Return how many voters must have a blob so that it survives the loss of any minority of them."""
    return (voter_count + 1) // 2


class SmallCopies(Protocol):
    """Copies small blobs (``small.SmallBlobs``)."""

    async def replicate(
        self, records: Sequence[BlobRecord], replicas: int, candidates: Sequence[str]
    ) -> dict[str, tuple[str, ...]]:
        """See ``SmallBlobs.replicate``."""


class Upkeep:
    """Replaces replicas that are lost because voters leave or stay down. Only the leader does this.

    It also copies the small inputs of unfinished tasks to all voters. One of them, the environment, may belong to
    thousands of tasks. So these tasks can still run if only one disk is left (``raftd recover``).

    Args:
        local_name: the name of this node.
        directory: the replicated list of all blobs and of the nodes that have them.
        small: copies small blobs.
        fetcher: fetches larger blobs to this node.
        replicator: copies larger blobs to other nodes.
        leads: returns whether this node is the leader.
    """

    def __init__(
        self,
        local_name: str,
        directory: Records,
        small: SmallCopies,
        fetcher: Fetcher,
        replicator: Replicator,
        leads: Callable[[], bool],
        *,
        check_s: float = CHECK_S,
        check_all_s: float = CHECK_ALL_S,
        lost_after_s: float = LOST_AFTER_S,
    ) -> None:
        self._local_name = local_name
        self._directory = directory
        self._small = small
        self._fetcher = fetcher
        self._replicator = replicator
        self._leads = leads
        self._check_s = check_s
        self._check_all_s = check_all_s
        self._lost_after_s = lost_after_s
        self._down_since: dict[str, float] = {}
        self._inputs: set[str] = set()
        """The inputs at the last check. If one of them could not be copied, the next check of all blobs tries again."""

    async def run(self) -> None:
        """Restore missing replicas whenever this node is the leader, until cancelled."""
        loop = asyncio.get_running_loop()
        seen: tuple[str, ...] = ()
        check_all_at = 0.0
        while True:
            if self._leads():
                counted = self._counted(loop.time())
                if counted != seen or loop.time() >= check_all_at:
                    await self._restore(counted)
                    self._inputs.clear()
                    seen, check_all_at = counted, loop.time() + self._check_all_s
                await self._spread_inputs([name for name in counted if self._directory.is_up(name)])
            else:
                seen = ()
                self._down_since.clear()
            await asyncio.sleep(until_next_multiple_s(self._check_s))

    async def copy_data_elsewhere(self, name: str, timeout: float) -> None:
        """Copy the blobs of a member that will leave, so that enough of the other members have them.

        Args:
            name: the member.
            timeout: in seconds.

        Raises:
            InvalidChange: a blob is only on this member and cannot be copied.
            DeadlinePassed: not all blobs were copied in time. The finished copies are kept.
        """
        staying = tuple(voter for voter in self._directory.voters() if voter != name)
        copied = 0
        try:
            async with asyncio.timeout(timeout):
                async for records in self._lacking(staying, held_by=name):
                    failures = await self._copy_all(records, staying)
                    copied += len(records) - len(failures)
                    for record, error in failures:
                        self._require_elsewhere(record, name, staying, error)
        except TimeoutError:
            raise DeadlinePassed(
                f"the blobs of {name} are not on enough other nodes yet; {copied} blobs were copied",
                try_="repeat the command with a longer --timeout; the finished copies are kept",
            ) from None

    def _require_elsewhere(
        self, record: BlobRecord, name: str, staying: Collection[str], error: RaftdError | OSError
    ) -> None:
        digest = record.ref.digest[:12]
        if not any(holder in staying and self._directory.is_up(holder) for holder in record.holders):
            raise InvalidChange(
                f"only {name} has blob {digest}, and it cannot be copied: {error}",
                try_=f"make sure that {name} is up and that the other nodes have free space; --force loses the blob",
            ) from error
        log.warning("blob %s will have too few replicas when %s leaves: %s", digest, name, error)

    async def _spread_inputs(self, voters: Sequence[str]) -> None:
        """Copy small inputs that are new since the last check to all of these voters."""
        before, self._inputs = self._inputs, set(self._directory.inputs())
        for records in small_groups(filter(None, map(self._directory.record, self._inputs - before))):
            if lacking := [record for record in records if not set(voters).issubset(record.holders)]:
                await self._copy_small(lacking, len(voters), voters)
            await asyncio.sleep(0)

    async def _restore(self, counted: Sequence[str]) -> None:
        made, failures = 0, []
        async for records in self._lacking(counted):
            failed = await self._copy_all(records, counted)
            made += len(records) - len(failed)
            failures += failed
        if made:
            log.info("%d blobs have enough replicas again", made)
        if failures:
            record, error = failures[0]
            log.warning(
                "%d blobs have too few replicas, for example %s: %s",
                len(failures),
                record.ref.digest[:12],
                error,
            )

    async def _lacking(
        self, counted: Collection[str], *, held_by: str | None = None
    ) -> AsyncIterator[Sequence[BlobRecord]]:
        """Yield the blobs that have too few replicas, a few blobs at a time.

        Args:
            counted: the names of the voters whose replicas count.
            held_by: yield only blobs that this node has; None: all blobs.
        """
        wanted = replicas_for(len(counted))
        for records in self._directory.slices():
            lacking = [
                record
                for record in records
                if len(set(record.holders).intersection(counted)) < wanted
                and (held_by is None or held_by in record.holders)
            ]
            for group in _in_groups(lacking):
                yield group
            await asyncio.sleep(0)

    async def _copy_all(
        self, records: Sequence[BlobRecord], counted: Sequence[str]
    ) -> list[tuple[BlobRecord, RaftdError | OSError]]:
        """Create the missing replicas. Return each blob for which this failed, with the error."""
        if records[0].ref.size_bytes <= SMALL_BYTES:
            errors = await self._copy_small(records, replicas_for(len(counted)), counted)
        else:
            errors = await asyncio.gather(*(self._copy(record, counted) for record in records))
        return [(record, error) for record, error in zip(records, errors, strict=True) if error is not None]

    async def _copy_small(
        self, records: Sequence[BlobRecord], replicas: int, candidates: Sequence[str]
    ) -> list[RaftdError | OSError | None]:
        added = await self._small.replicate(records, replicas, candidates)
        return await asyncio.gather(
            *(self._enter_small(record, added.get(record.ref.digest, ())) for record in records)
        )

    async def _enter_small(self, record: BlobRecord, added: Sequence[str]) -> RaftdError | OSError | None:
        if not added:
            return Unavailable("no node can send it, or no other node can store it")
        try:
            await self._directory.add_copies(record.ref, added)
        except RaftdError as error:
            return error
        return None

    async def _copy(self, record: BlobRecord, counted: Sequence[str]) -> RaftdError | OSError | None:
        digest = record.ref.digest
        try:
            # Other nodes copy the blob from this node. So this node needs a copy first, which also counts as a replica.
            await self._fetcher.ensure(digest)
            holders = await self._replicator.replicate(
                digest,
                replicas=replicas_for(len(counted)),
                candidates=counted,
                timeout_ms=COPY_TIMEOUT_MS,
                known=record.holders,
            )
            await self._directory.add_copies(record.ref, holders)
        except (RaftdError, OSError) as error:
            return error
        return None

    def _counted(self, now_s: float) -> tuple[str, ...]:
        """Return the voters whose replicas count: all but those that are down for LOST_AFTER_S or longer."""
        voters = tuple(self._directory.voters())
        down = [name for name in voters if not self._directory.is_up(name)]
        self._down_since = {name: self._down_since.get(name, now_s) for name in down}
        lost = {name for name, since_s in self._down_since.items() if now_s - since_s >= self._lost_after_s}
        return tuple(name for name in voters if name not in lost)


def _in_groups(records: Sequence[BlobRecord]) -> Iterator[list[BlobRecord]]:
    """Yield blobs that can be copied at the same time: many small ones, or a few others."""
    yield from small_groups(records)
    large = [record for record in records if record.ref.size_bytes > SMALL_BYTES]
    for first in range(0, len(large), AT_ONCE):
        yield large[first : first + AT_ONCE]


def small_groups(records: Iterable[BlobRecord]) -> Iterator[list[BlobRecord]]:
    """Yield the small ones of these blobs, in groups that can be read or copied together."""
    group: list[BlobRecord] = []
    size_bytes = 0
    for record in records:
        if record.ref.size_bytes > SMALL_BYTES:
            continue
        group.append(record)
        size_bytes += record.ref.size_bytes
        if size_bytes >= SMALL_GROUP_BYTES or len(group) == SMALL_AT_ONCE:
            yield group
            group, size_bytes = [], 0
    if group:
        yield group
