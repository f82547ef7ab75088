"""Blob repair: the leader finds under-replicated blobs and restores them to a majority of the voters.

No data passes through the leader. Each chosen voter verifies its own replica or fetches one
(``ReplicaRepairer.pin_replicas``).
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress

from raftd.base.backoff import ExponentialBackoff, until_next_multiple_s
from raftd.blobs.local import is_small, split_groups
from raftd.errors import RaftdError
from raftd.node.blob_directory import REQUEST_TIMEOUT_S, scan_blobs
from raftd.node.member_context import MemberContext
from raftd.scheduler.reads import blob_replication
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import BlobRecord

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
"""How often the leader checks for under-replicated blobs."""

MAX_BACKOFF_S = 60.0
"""The maximum delay before a failed repair is retried."""

MAX_CONCURRENT_GROUPS = 4
"""How many blob groups are replicated concurrently."""

RECORD_BYTES = 128
"""The estimated size of a ``RecordBlob`` command."""


class RepairPass:
    """A single pass that tries to bring blobs up to ``target_count`` replicas.

    Args:
        nodes: the nodes whose replicas count toward the target.
        unverified: maps digests to the locations that count only after a successful ``PinReplicas``. Updated in place.

    Attributes:
        unreachable: skipped nodes, with the reason. Otherwise a hung node would delay every group.
        failures: the latest error for each digest.
    """

    def __init__(
        self,
        member: MemberContext,
        nodes: Sequence[str],
        target_count: int,
        unverified: dict[str, tuple[str, ...]],
    ) -> None:
        self._member = member
        self._nodes = nodes
        self._target_count = target_count
        self._unverified = unverified
        self.unreachable: dict[str, str] = {}
        self.failures: dict[str, str] = {}
        self.tried_count = 0

    def needs_replicas(self, record: BlobRecord) -> bool:
        """Return whether a blob is below the target count."""
        return len(self._valid_locations(record)) < self._target_count

    def _valid_locations(self, record: BlobRecord) -> set[str]:
        unverified = self._unverified.get(record.ref.digest, ())
        return set(record.replicas.readable).intersection(self._nodes).difference(unverified)

    async def run(self, records: Iterable[BlobRecord]) -> None:
        """Replicate blobs and commit their new locations. Raises ``RaftdError`` if a commit fails."""
        groups = iter(_group_by_locations(records))

        async def worker() -> None:
            for group in groups:
                await self._replicate(group)
                self.tried_count += len(group)

        workers = (worker() for _ in range(MAX_CONCURRENT_GROUPS))
        for outcome in await asyncio.gather(*workers, return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _replicate(self, group: Sequence[BlobRecord]) -> None:
        # Try existing locations first, since they only need a local read. Rotate by digest to spread new replicas.
        offset = blob_key(group[0].ref.digest) % max(len(self._nodes), 1)
        nodes = sorted(
            (*self._nodes[offset:], *self._nodes[:offset]), key=lambda name: name not in group[0].locations
        )
        # Fall back to the remaining locations, so that any that lost their replica are dropped from the record.
        for name in dict.fromkeys((*nodes, *group[0].locations)):
            records = filter(None, (self._member.state.blob(blob.ref.digest) for blob in group))
            under_replicated = filter(self.needs_replicas, records)
            needed = [blob for blob in under_replicated if name not in self._valid_locations(blob)]
            if needed and name not in self.unreachable:
                await self._request_pin(name, needed)

    async def _request_pin(self, name: str, group: Sequence[BlobRecord]) -> None:
        try:
            failures = await self._member.blobs.repairer.pin_replicas_on(name, group)
        except RaftdError as error:
            self.unreachable[name] = error.message
            return
        self.failures.update({digest: f"{name}: {reason}" for digest, reason in failures.items()})
        stored = [blob for blob in group if blob.ref.digest not in failures]
        if commands := [
            RecordBlob(blob.ref, (name,), is_replica=True)
            for blob in stored
            if name not in blob.replicas.readable
        ]:
            await self._member.node.propose(
                commands, timeout=REQUEST_TIMEOUT_S, size_bytes=RECORD_BYTES * len(commands), can_wait=True
            )
        for blob in stored:
            if names := self._unverified.get(blob.ref.digest):
                self._unverified[blob.ref.digest] = tuple(location for location in names if location != name)

    def reason(self, digest: str) -> str:
        """Return why a blob is still under-replicated."""
        return self.failures.get(digest) or "; ".join(self.unreachable.values()) or "too few voters are up"


class BlobRepairer:
    """The leader's background task that replaces bad replicas and those on removed or long-dead voters.

    It also replicates unfinished tasks' small inputs to all voters, since thousands of tasks may share one runtime
    environment. Those tasks can then run even if only one disk survives (``raftd recover``).
    """

    def __init__(
        self,
        member: MemberContext,
        *,
        interval_s: float = CHECK_INTERVAL_S,
        max_backoff_s: float = MAX_BACKOFF_S,
        lost_after_ms: int = blob_replication.LOST_AFTER_MS,
    ) -> None:
        self._member = member
        self._directory = member.blobs.directory
        self._interval_s = interval_s
        self._backoff = ExponentialBackoff(max_backoff_s / 32, max_backoff_s)
        self._lost_after_ms = lost_after_ms
        self._tried: set[int] = set()
        """Keys of the blobs that were still under-replicated after the last check."""
        self._inputs: set[str] = set()
        """The input digests seen by the last check."""

    async def run(self) -> None:
        """Repair blobs whenever this node is the leader, until cancelled."""
        loop = asyncio.get_running_loop()
        last_live: list[str] = []
        retry_at_s = 0.0
        while True:
            is_leader = self._member.node.is_leader
            live = list(filter(self._directory.is_up, self._directory.voters())) if is_leader else []
            if live != last_live:
                self._backoff.reset()
            if live != last_live or loop.time() >= retry_at_s:
                self._tried, self._inputs = set(), set()
                last_live, retry_at_s = live, loop.time() + self._backoff.next_delay()
            if is_leader:
                with suppress(RaftdError):  # lost leadership or quorum
                    await self._broadcast_inputs(live)
                    await self._repair_new()
            await asyncio.sleep(until_next_multiple_s(self._interval_s))

    async def _broadcast_inputs(self, voters: Sequence[str]) -> None:
        """Replicate the small inputs added since the last check to all given voters."""
        previous, self._inputs = self._inputs, set(self._member.state.indexes.inputs.digests)
        repair = self._new_pass(voters, len(voters))
        records = filter(None, map(self._directory.record, sorted(self._inputs - previous)))
        if pending := [blob for blob in records if is_small(blob.ref) and repair.needs_replicas(blob)]:
            await repair.run(pending)

    async def _repair_new(self) -> None:
        """Repair the blobs that have become under-replicated since the last check."""
        member = self._member
        now_ms = member.cluster_clock.now_ms()
        voters = blob_replication.live_voters(member.state, now_ms, self._lost_after_ms)

        def under_replicated() -> set[int]:
            return set().union(*blob_replication.under_replicated(member.state, voters).values())

        degraded = under_replicated()
        if not (new_keys := degraded - self._tried):
            self._tried = degraded
            return
        remaining = blob_replication.remaining_voters(member.state)
        repair = self._new_pass(voters, blob_replication.quorum_size(remaining))
        async for records in scan_blobs(member.state, lambda blob: blob_key(blob.ref.digest) in new_keys):
            await repair.run(records)
        self._tried = degraded & under_replicated()
        if failed := new_keys & self._tried:
            digest = f"{min(failed):064x}"
            reason = repair.reason(digest)
            log.warning("%d blobs are under-replicated, such as %s: %s", len(failed), digest[:12], reason)
        else:
            log.info("repaired %d under-replicated blobs", len(new_keys))

    def _new_pass(self, nodes: Sequence[str], target_count: int) -> RepairPass:
        repair = RepairPass(self._member, nodes, target_count, {})
        down = (name for name in self._directory.members() if not self._directory.is_up(name))
        repair.unreachable = {name: f"{name} is down" for name in down}
        return repair


def _group_by_locations(records: Iterable[BlobRecord]) -> list[list[BlobRecord]]:
    by_locations = defaultdict(list)
    for record in records:
        by_locations[record.locations].append(record)
    return [group for blobs in by_locations.values() for group in split_groups(blobs)]
