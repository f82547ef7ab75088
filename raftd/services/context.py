"""Dependencies shared by member and worker services."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from datetime import UTC, datetime

import raftd
from raftd.base import capacity, slot_limits
from raftd.base.config import NodeConfig
from raftd.executor.executor import Executor
from raftd.executor.slot_priority import load_per_core
from raftd.pb import admin_pb2
from raftd.security.certificates import read_validity
from raftd.transport.channels import LocalNode, hex_id
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient

RECENT_MS = 600_000
"""How long ``NodeInfo`` counts an election or a lease expiry."""


@dataclass(frozen=True, kw_only=True, eq=False)
class ServingNode:
    """The components available to the services on every node.

    Attributes:
        faults: injected network faults.
        started_at_ms: the process start time, in Unix milliseconds.
    """

    config: NodeConfig
    local: LocalNode
    executor: Executor
    peer_client: PeerClient
    faults: FaultTable
    started_at_ms: int

    @property
    def slots_ready(self) -> bool:
        """Whether the executor is attached to a leader and all slot processes are ready."""
        return bool(self.executor.attach.attached_to) and self.executor.slots.slots_ready == self.config.slots

    def node_info(self) -> admin_pb2.NodeInfoResponse:
        """Return the ``NodeInfo`` fields common to members and workers."""
        return admin_pb2.NodeInfoResponse(
            name=self.local.name,
            cluster_id=hex_id(self.local.cluster_id),
            store_id=hex_id(self.local.store_id),
            incarnation=self.executor.attach.incarnation,
            address=self.config.address,
            pid=os.getpid(),
            version=raftd.__version__,
            fault_injection=self.faults.enabled,
            blocked_links=[
                admin_pb2.BlockedLink(from_node=sender, to_node=receiver)
                for sender, receiver in self.faults.blocked_links
            ],
            started_at_ms=self.started_at_ms,
            slots_ready=self.slots_ready,
            health_error=self.executor.slots.health_error,
            restart_required=self.executor.slots.restart_required,
            overdue_certificate_expires_at_ms=overdue_certificate_expires_at_ms(self.local),
            clock_ms=time.time_ns() // 1_000_000,
            lease_ms=self.executor.attach.lease_ms,
            has_late_renewals=self.executor.attach.has_late_renewals,
            recent_lease_expiries=self.executor.attach.count_lease_expiries(RECENT_MS),
            load_per_core=round(load_per_core(), 2),
            low_priority_slots=len(self.executor.priority.lowered),
            open_file_limit=slot_limits.open_file_limit(),
            process_limit=slot_limits.process_limit(),
            pipe_page_limit=slot_limits.pipe_page_limit(),
            has_noexec_work_dir=self.executor.has_noexec_work_dir,
            # Not cached, because `systemctl set-property` changes a running node's cgroup.
            has_oom_group=self.config.stops_on_oom or capacity.find_oom_group() is not None,
            has_memory_high=capacity.find_throttling_group() is not None,
            gpu_error=self.config.gpu_error,
        )


def overdue_certificate_expires_at_ms(local: LocalNode) -> int:
    """Return the certificate's expiry time in Unix milliseconds if half its lifetime has elapsed, otherwise 0.

    Renewal is due much earlier, so a non-zero value indicates a persistent renewal failure.
    """
    validity = read_validity(local.tls.identity)
    return int(validity.expires.timestamp() * 1000) if validity.is_overdue(datetime.now(UTC)) else 0
