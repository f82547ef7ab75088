"""Syncs and replicates task output in the background, shortly after each attempt finishes.

Like results, output ends up on a majority of the voters. Unlike results, it is replicated *after* the attempt is
reported, so it is lost if the node is lost within that window.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from bisect import bisect
from collections.abc import Callable, Sequence
from contextlib import suppress

from raftd.base.backoff import until_next_multiple_s
from raftd.errors import PeerUnreachable, RaftdError
from raftd.output.batches import make_batches
from raftd.output.replicas import Watermarks
from raftd.output.segments import AttemptKey, StoredOutput
from raftd.output.store import OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, Purpose, RpcFailed

log = logging.getLogger(__name__)

REPLICATE_OUTPUT = "/raftd.v2.Scheduler/ReplicateOutput"

POLL_INTERVAL_S = 1.0
"""How often to sync newly finished output and send the resulting batches."""

STORE_TIMEOUT_S = 10.0
"""The timeout for a peer to store one batch (1 MiB)."""

RETRY_DELAY_S = 5.0
"""The delay before retrying a peer after a failure."""

FLUSH_TIMEOUT_S = 2.0
"""The timeout for the final flush at shutdown."""


def choose_targets(name: str, voters: Sequence[str]) -> list[str]:
    """Return the voters that must replicate a node's output for a majority to hold it.

    Placement is stable until the voters change. The voters form a ring sorted by name, and each replicates to its
    successors, which balances the load. A worker's position on the ring is a hash of its name.
    """
    peers = sorted(voter for voter in voters if voter != name)
    if not peers:
        return []
    is_voter = name in voters
    start = bisect(peers, name) if is_voter else zlib.crc32(name.encode()) % len(peers)
    majority = len(voters) // 2 + 1
    count = majority - 1 if is_voter else majority
    return [*peers[start:], *peers[:start]][:count]


class OutputReplicator:
    """Syncs this node's task output, and replicates it to its target voters.

    A target that is down catches up later; no other node substitutes for it. Even so, at least one node with the output
    survives as long as a majority of the voters is up.

    Args:
        voters: returns the current voters.
        poll_interval_s, retry_delay_s: see ``POLL_INTERVAL_S`` and ``RETRY_DELAY_S``.
    """

    def __init__(
        self,
        logs: OutputStore,
        voters: Callable[[], Sequence[RemoteNode]],
        client: PeerClient,
        *,
        poll_interval_s: float = POLL_INTERVAL_S,
        retry_delay_s: float = RETRY_DELAY_S,
    ) -> None:
        self._logs = logs
        self._watermarks = Watermarks(logs.directory)
        self._voters = voters
        self._client = client
        self._poll_interval_s = poll_interval_s
        self._retry_delay_s = retry_delay_s
        self._inflight: set[int] = set()  # store ids with a transfer in progress
        self._sent_stranded: dict[int, set[AttemptKey]] = {}  # by store id
        self._retry_at_s: dict[int, float] = {}
        self._failures: dict[int, str] = {}
        self._voter_ids: set[int] = set()

    async def run(self) -> None:
        """Sync, and replicate to lagging targets, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await self._logs.sync()
                for watermark, nodes in self._find_lagging():
                    group.create_task(self._send(watermark, nodes))
                await asyncio.sleep(until_next_multiple_s(self._poll_interval_s))

    async def flush(self) -> None:
        """Sync all output at shutdown, then replicate it for at most ``FLUSH_TIMEOUT_S``."""
        await self._logs.sync(final=True)
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_TIMEOUT_S):
                await asyncio.gather(
                    *(self._send(watermark, nodes) for watermark, nodes in self._find_lagging())
                )

    async def replicate_to_quorum(self) -> None:
        """Replicate until a majority of the voters have all of this worker's output.

        A worker that leaves permanently cannot retry later, so if one target fails, it falls back to all voters.
        """
        await self._logs.sync()
        while self._has_output:
            voters = self._voters()
            if sum(self._is_caught_up(voter.store_id) for voter in voters) > len(voters) // 2:
                return
            now_s = asyncio.get_running_loop().time()
            lagging = self._find_lagging(all_voters=any(now_s < at_s for at_s in self._retry_at_s.values()))
            await asyncio.gather(*(self._send(watermark, nodes) for watermark, nodes in lagging))
            await asyncio.sleep(0 if lagging else self._poll_interval_s / 10)

    @property
    def _stranded(self) -> list[StoredOutput]:
        """Output that the disk has no space to batch. No watermark covers it, so it is tracked per attempt."""
        return self._logs.unsynced if self._logs.sync_failed else []

    @property
    def _has_output(self) -> bool:
        return bool(self._logs.batches.newest_id or self._stranded)

    def _unsent_stranded(self, store_id: int) -> list[StoredOutput]:
        sent = self._sent_stranded.get(store_id, ())
        return [output for output in self._stranded if output.key not in sent]

    def _is_caught_up(self, store_id: int) -> bool:
        has_batches = self._watermarks.get(store_id) >= self._logs.batches.newest_id
        return has_batches and not self._unsent_stranded(store_id)

    def _find_lagging(self, *, all_voters: bool = False) -> list[tuple[int, list[RemoteNode]]]:
        """Return the lagging peers that are ready for a transfer, grouped by watermark so that they share batches.

        Args:
            all_voters: consider every voter, not just those from ``choose_targets``.
        """
        if not self._has_output:
            return []
        voters = {voter.name: voter for voter in self._voters()}
        self._track_voters({voter.store_id for voter in voters.values()})
        now_s = asyncio.get_running_loop().time()
        groups: dict[int, list[RemoteNode]] = {}
        for name in voters if all_voters else choose_targets(self._client.local.name, list(voters)):
            store_id = voters[name].store_id
            is_ready = store_id not in self._inflight and now_s >= self._retry_at_s.get(store_id, 0.0)
            if is_ready and not self._is_caught_up(store_id):
                groups.setdefault(self._watermarks.get(store_id), []).append(voters[name])
        return list(groups.items())

    def _track_voters(self, store_ids: set[int]) -> None:
        """Drop the state of former voters when the voters change."""
        if store_ids == self._voter_ids:
            return
        self._voter_ids = store_ids
        self._watermarks.retain(store_ids)
        for table in (self._sent_stranded, self._retry_at_s, self._failures):
            for store_id in table.keys() - store_ids:
                del table[store_id]

    async def _send(self, watermark: int, nodes: list[RemoteNode]) -> None:
        """Send all output after the watermark to these peers. A peer that fails is skipped for this round."""
        store_ids = {node.store_id for node in nodes}
        self._inflight |= store_ids
        try:
            for batch_id in self._logs.batches.ids_after(watermark):
                if data := await asyncio.to_thread(self._logs.batches.read, batch_id):
                    request = pb.ReplicateOutputRequest(batch=data).SerializeToString()
                    stored = await asyncio.gather(*(self._store(node, request) for node in nodes))
                    nodes = [node for node, is_stored in zip(nodes, stored, strict=True) if is_stored]
                for node in nodes:
                    self._watermarks.advance(node.store_id, batch_id)
                if not nodes:
                    return
            for node in nodes:
                await self._send_stranded(node)
        except OSError as error:  # for example too many open files
            log.warning("cannot read task output for replication: %s", error)
            for node in nodes:
                self._schedule_retry(node)
        finally:
            self._inflight -= store_ids

    async def _send_stranded(self, node: RemoteNode) -> None:
        keys = {output.key for output in self._stranded}
        for batch in make_batches(self._unsent_stranded(node.store_id)):
            data = await asyncio.to_thread(batch.read)
            if data and not await self._store(
                node, pb.ReplicateOutputRequest(batch=data).SerializeToString()
            ):
                return
        self._sent_stranded[node.store_id] = keys

    def _schedule_retry(self, node: RemoteNode) -> None:
        self._retry_at_s[node.store_id] = asyncio.get_running_loop().time() + self._retry_delay_s

    async def _store(self, node: RemoteNode, request: bytes) -> bool:
        """Send one batch to a peer, and return whether it was stored."""
        try:
            await self._client.unary(node, REPLICATE_OUTPUT, request, STORE_TIMEOUT_S, Purpose.LOGS)
        except (RaftdError, RpcFailed) as failure:
            error = failure.error() if isinstance(failure, RpcFailed) else failure
            self._schedule_retry(node)
            if not isinstance(error, PeerUnreachable) and self._failures.get(node.store_id) != error.message:
                self._failures[node.store_id] = error.message
                log.warning("cannot replicate task output to %s: %s", node.name, error.message)
            return False
        self._failures.pop(node.store_id, None)
        return True
