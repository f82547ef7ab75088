"""Sanitizes untrusted worker responses before a member relays them to a client, which trusts the member."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from google.protobuf.message import DecodeError

from raftd.errors import (
    DeadlineExceeded,
    IncompatibleVersion,
    InvalidRequest,
    NotRunning,
    OutputLost,
    PeerUnreachable,
)
from raftd.node.member_directory import MemberView
from raftd.pb import admin_pb2 as pb
from raftd.scheduler.rules.guards import MAX_NAME_CHARS
from raftd.transport.channels import hex_id
from raftd.transport.peer_client import RpcFailed

MAX_TIME_MS = 10**14
"""A timestamp in the year 5138. Much larger values overflow clients' date conversions."""

MAX_BLOCKED_LINKS = 256

_ATTEMPT_ERRORS = OutputLost, NotRunning, InvalidRequest, DeadlineExceeded, IncompatibleVersion


@contextmanager
def sanitize_errors(node: MemberView, *, about_attempt: bool = True) -> Iterator[None]:
    """Convert a worker's malformed responses and unexpected errors to ``PeerUnreachable``.

    Otherwise a worker could, for example, tell the client that its token is invalid or redirect it to a false leader.
    """
    try:
        yield
    except DecodeError:
        raise PeerUnreachable(f"invalid response from {node.name}") from None
    except RpcFailed as failure:
        if not node.is_worker:
            raise
        error_type = type(failure.error())
        if not about_attempt or error_type not in _ATTEMPT_ERRORS:
            error_type = PeerUnreachable
        raise error_type(f"{node.name}: {failure.details}") from None


def sanitize_info(node: MemberView, cluster_id: int, info: pb.NodeInfoResponse) -> pb.NodeInfoResponse:
    """Take a worker's identity from the replicated state, trusting its response only for node-local facts."""
    blocked_links = [
        link for link in info.blocked_links[:MAX_BLOCKED_LINKS] if node.name in (link.from_node, link.to_node)
    ]
    return pb.NodeInfoResponse(
        name=node.name,
        cluster_id=hex_id(cluster_id),
        store_id=hex_id(node.store_id),
        address=node.address,
        raft_role="worker",
        membership="worker",
        incarnation=info.incarnation,
        pid=info.pid,
        version=_sanitize(info.version),
        leader=_sanitize(info.leader),
        term=info.term,
        fault_injection=info.fault_injection,
        blocked_links=[
            pb.BlockedLink(from_node=_sanitize(link.from_node), to_node=_sanitize(link.to_node))
            for link in blocked_links
        ],
        slots_ready=info.slots_ready,
        restart_required=info.restart_required,
        lease_ms=min(info.lease_ms, MAX_TIME_MS),
        has_late_renewals=info.has_late_renewals,
        started_at_ms=min(info.started_at_ms, MAX_TIME_MS),
        overdue_certificate_expires_at_ms=min(info.overdue_certificate_expires_at_ms, MAX_TIME_MS),
        clock_ms=min(info.clock_ms, MAX_TIME_MS),
        has_oom_group=info.has_oom_group,
        has_memory_high=info.has_memory_high,
        recent_lease_expiries=info.recent_lease_expiries,
        load_per_core=info.load_per_core if math.isfinite(info.load_per_core) else 0.0,
        low_priority_slots=info.low_priority_slots,
        open_file_limit=info.open_file_limit,
        process_limit=info.process_limit,
        pipe_page_limit=info.pipe_page_limit,
        has_noexec_work_dir=info.has_noexec_work_dir,
        gpu_error=_sanitize(info.gpu_error),
    )


def _sanitize(text: str) -> str:
    return text[:MAX_NAME_CHARS] if text.isprintable() else ""
