"""Wires the components that give a member or worker access to the cluster's blobs.

The *directory* is the replicated list of all blobs and their *locations*, the nodes that store a replica. Blobs are
transferred in groups; a large blob is a group of one (``raftd.blobs.local``).

Dependencies point one way: ``writer`` -> ``repairer`` -> ``fetcher``. Besides the local store, the only mutable state
that they share is ``PeerHealth``: readers try a node last if a write to it has just stalled.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from raftd.blobs.fetcher import BlobFetcher
from raftd.blobs.local import LocalBlobs
from raftd.blobs.peer_health import PeerHealth
from raftd.blobs.protocols import BlobDirectory, PeerBlobs, RecordLocations, ReportReplicas
from raftd.blobs.quorum_write import TransferTimeouts
from raftd.blobs.repairer import ReplicaRepairer
from raftd.blobs.writer import BlobWriter

DEFAULT_TIMEOUTS = TransferTimeouts()


@dataclass(frozen=True, slots=True)
class ClusterBlobs:
    """One node's blob components."""

    local: LocalBlobs
    directory: BlobDirectory
    writer: BlobWriter
    repairer: ReplicaRepairer
    fetcher: BlobFetcher

    @classmethod
    def create(
        cls,
        node: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        record_locations: RecordLocations,
        report: ReportReplicas | None,
        timeouts: TransferTimeouts = DEFAULT_TIMEOUTS,
    ) -> Self:
        """Create and connect the components.

        Args:
            node: this node's name.
            report: logs lost and unreadable replicas. None for workers, which are ephemeral and therefore never
                locations.
        """
        health = PeerHealth(node, directory)
        fetcher = BlobFetcher(node, local, peers, directory, health=health, timeouts=timeouts)
        repairer = ReplicaRepairer(
            node, local, peers, directory, fetcher=fetcher, report=report, timeouts=timeouts
        )
        writer = BlobWriter(
            node,
            local,
            peers,
            directory,
            health=health,
            repairer=repairer,
            record_locations=record_locations,
            is_worker=report is None,
            timeouts=timeouts,
        )
        return cls(local, directory, writer, repairer, fetcher)
