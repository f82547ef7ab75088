"""Raft log tails for the dashboard: entry terms and commit indexes."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from raftctl.api.task_client import TaskClient
from raftctl.client.models import Status, now_ms
from raftctl.client.nodes import NodeInfo
from raftctl.client.routing import timeouts
from raftd.errors import NodeNotFound, Unavailable

TAIL_LENGTH = 60


@dataclass(frozen=True, slots=True)
class LogTail:
    """The tail of one node's log.

    Attributes:
        terms: the entries' terms, up to `last_index`.
        commit_index: the highest index that this node knows to be committed.
        last_contact_at_ms: when the node stopped responding; None if it is reachable, or the time is unknown.
    """

    node: str
    terms: tuple[int, ...] = ()
    last_index: int = 0
    commit_index: int = 0
    last_contact_at_ms: int | None = None


def _extend_tail(tail: LogTail, info: NodeInfo) -> LogTail | None:
    """Derive a node's current tail from an earlier one, or return None if the log must be read.

    An entry from the node's current term cannot have been overwritten, and all later entries have the same term.
    """
    if not tail.terms or tail.terms[-1] != info.term:
        return None
    if info.last_index < tail.last_index or info.commit_index < tail.commit_index:
        return None  # the node has restarted, or `info` is older than the tail
    first_index = max(info.first_index, info.last_index - TAIL_LENGTH + 1)
    old_entries = enumerate(tail.terms, start=tail.last_index - len(tail.terms) + 1)
    old_terms = [term for index, term in old_entries if index >= first_index]
    new_count = info.last_index - max(tail.last_index, first_index - 1)
    new_terms = [info.term] * new_count
    return LogTail(tail.node, (*old_terms, *new_terms), info.last_index, info.commit_index)


def find_last_contacts(status: Status) -> dict[str, int]:
    """Return when the leader last heard from each node that it cannot reach, if ever. `status` must be fresh."""
    return {
        row.name: now_ms() - row.since_contact_ms
        for row in status.nodes
        if not row.reachable and row.since_contact_ms is not None
    }


async def read_logs(
    client: TaskClient,
    nodes: Iterable[str],
    process_states: Collection[str],
    previous: Mapping[str, LogTail],
    infos: Mapping[str, NodeInfo],
    last_contacts_ms: Mapping[str, int],
) -> dict[str, LogTail]:
    """Read all log tails concurrently. Sequential reads would make some nodes appear to lag.

    Args:
        process_states: nodes to skip because they are down or frozen.
        previous: the last result, used as a fallback for unreachable nodes.
        infos: the nodes' current log positions, which usually make a request unnecessary.
        last_contacts_ms: the result of `find_last_contacts`, which dates the outages that began before the first read.
    """

    async def read(node: str) -> LogTail:
        tail = previous.get(node, LogTail(node))
        if node in infos and (extended := _extend_tail(tail, infos[node])):
            return extended
        with suppress(Unavailable, NodeNotFound):  # the cluster state reports the outage
            if node not in process_states:
                log = await client._internal.cluster.read_log(
                    node, entry_count=TAIL_LENGTH, only_terms=True, timeout=timeouts.CLUSTER_PROBE_S
                )
                terms = tuple(entry.term for entry in log.entries)
                return LogTail(node, terms, log.last_index, log.commit_index)
        if tail.last_contact_at_ms is not None:
            return tail
        has_responded = tail.last_index > 0
        return replace(tail, last_contact_at_ms=now_ms() if has_responded else last_contacts_ms.get(node))

    return {log.node: log for log in await asyncio.gather(*map(read, nodes))}
