"""Builds a member's Raft core from its data directory."""

from __future__ import annotations

import random
from collections.abc import Callable

from raftd.base.config import NodeConfig
from raftd.node.snapshots import InitialState
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Transition
from raftd.raft.types import Config as RaftConfig
from raftd.storage.directory import DataDirectory
from raftd.storage.writer_thread import LogStore

APPLY_BATCH_BYTES = 256 * 1024
"""Committed entries are applied in batches of this size, so that a long replay does not delay heartbeats."""

DISK_STALL_MS = 10_000
"""A leader steps down if a disk write takes longer than this, and longer than two election timeouts.

This is a last resort: ``DiskFailover`` transfers leadership much sooner if the followers' disks are faster.
"""


def load_core(
    config: NodeConfig,
    directory: DataDirectory,
    initial: InitialState,
    on_transition: Callable[[Transition], None],
) -> tuple[RawNode, LogStore]:
    """Return the Raft core and the in-memory log that it reads."""
    view = _load_log(directory, config)
    raw = RawNode(
        RaftConfig(
            id=directory.identity.store_id,
            jitter=random.SystemRandom().randrange,
            election_ticks=config.election_ticks,
            heartbeat_ticks=config.heartbeat_ticks,
            disk_stall_ticks=max(2 * config.election_ticks, DISK_STALL_MS // config.tick_ms),
            max_committed_bytes_per_ready=APPLY_BATCH_BYTES,
        ),
        initial.configuration,
        directory.recovered.hard_state,
        view,
        applied=initial.applied[0],
        on_transition=on_transition,
        snapshot=initial.snapshot,
    )
    return raw, view


def _load_log(directory: DataDirectory, config: NodeConfig) -> LogStore:
    """Build the in-memory log, compacting old entries that the snapshot covers but that are still on disk."""
    recovered, snapshot = directory.recovered, directory.snapshots.newest
    view = LogStore(recovered.entries, base_index=recovered.base_index, base_term=recovered.base_term)
    if snapshot is not None:
        end = view.compaction_index(
            snapshot.index, config.snapshot_catchup_entries, config.snapshot_log_bytes
        )
        if end >= view.first_index:
            view.compact(end)
    return view
