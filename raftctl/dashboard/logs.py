"""Raft log tails for the dashboard: entry terms and commit indexes."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import now_ms
from raftctl.client.routing import timeouts
from raftd.errors import NodeNotFound, Unavailable

TAIL_LENGTH = 60


@dataclass(frozen=True, slots=True)
class LogTail:
    """The tail of one node's log.

    Attributes:
        terms: the entries' terms, up to `last_index`.
        commit_index: the highest index that this node knows to be committed.
        last_contact_at_ms: when the node stopped responding; None if it is reachable.
    """

    node: str
    terms: tuple[int, ...] = ()
    last_index: int = 0
    commit_index: int = 0
    last_contact_at_ms: int | None = None


async def read_logs(
    client: AsyncClient,
    nodes: Iterable[str],
    process_states: Collection[str],
    previous: Mapping[str, LogTail],
) -> dict[str, LogTail]:
    """Read all log tails concurrently. Sequential reads would make some nodes appear to lag.

    Args:
        process_states: nodes to skip because they are down or frozen.
        previous: the last result, used as a fallback for unreachable nodes.
    """

    async def read(node: str) -> LogTail:
        with suppress(Unavailable, NodeNotFound):  # reported through `last_contact_at_ms`
            if node not in process_states:
                log = await diagnostics.read_log(
                    client, node, entry_count=TAIL_LENGTH, only_terms=True, timeout=timeouts.CLUSTER_PROBE_S
                )
                terms = tuple(entry.term for entry in log.entries)
                return LogTail(node, terms, log.last_index, log.commit_index)
        tail = previous.get(node, LogTail(node))
        return tail if tail.last_contact_at_ms is not None else replace(tail, last_contact_at_ms=now_ms())

    return {log.node: log for log in await asyncio.gather(*map(read, nodes))}
