"""The last entries in the logs of all nodes: only their terms, and which of them are committed."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import NodeNotFound, Unavailable
from raftctl.client.models import now_ms
from raftctl.client.routing import timeouts

TAIL_LENGTH = 60


@dataclass(frozen=True, slots=True)
class LogTail:
    """The end of one node's log.

    Attributes:
        terms: the terms of the last entries.
        last_index: the index of the last of them.
        commit_index: entries with a higher index are not committed, as far as this node knows.
        known_at_ms: None if the node answers; otherwise when it last did.
    """

    node: str
    terms: tuple[int, ...] = ()
    last_index: int = 0
    commit_index: int = 0
    known_at_ms: int | None = None


async def read_logs(
    client: AsyncClient, nodes: Iterable[str], absent: Collection[str], previous: Mapping[str, LogTail]
) -> dict[str, LogTail]:
    """Ask all nodes at the same moment; otherwise some logs would seem to be shorter.

    Args:
        absent: nodes that are not asked, because they are down or paused.
        before: the earlier result. It has the last known logs of the nodes that do not answer now.
    """

    async def read(node: str) -> LogTail:
        try:
            if node not in absent:
                log = await client.admin.read_log(
                    node, entry_count=TAIL_LENGTH, only_terms=True, timeout_s=timeouts.CLUSTER_PROBE_S
                )
                terms = tuple(entry.term for entry in log.entries)
                return LogTail(node, terms, log.last_index, log.commit_index)
        except (Unavailable, NodeNotFound):
            pass  # the page shows that the node does not answer
        tail = previous.get(node, LogTail(node))
        return tail if tail.known_at_ms is not None else replace(tail, known_at_ms=now_ms())

    return {log.node: log for log in await asyncio.gather(*map(read, nodes))}
