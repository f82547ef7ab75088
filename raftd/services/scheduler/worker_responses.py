"""Checks the answers of a worker before a member passes them on to a client, which trusts what members send."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from google.protobuf.message import DecodeError

from raftd.errors import DeadlinePassed, InvalidRequest, LogsGone, NotRunning, PeerUnreachable
from raftd.node.member_directory import MemberView
from raftd.pb import admin_pb2 as pb
from raftd.scheduler.rules.nodes import MAX_NAME_CHARS
from raftd.transport.channels import hex_id
from raftd.transport.peer_client import RpcFailed

MAX_TIME_MS = 10**14
"""A date in the year 5138. Clients cannot convert much later ones."""

MAX_CUTS = 256


@contextmanager
def asking(node: MemberView, *, about_attempt: bool = True) -> Iterator[None]:
    """Let a worker that sends nonsense count as unreachable.

    Otherwise it could tell the client, for example, that its token is wrong or that another node leads.
    """
    try:
        yield
    except DecodeError:
        raise PeerUnreachable(f"{node.name} has sent an invalid answer") from None
    except RpcFailed as failed:
        if not node.is_worker:
            raise
        kind = type(failed.error())
        if not about_attempt or kind not in (LogsGone, NotRunning, InvalidRequest, DeadlinePassed):
            kind = PeerUnreachable
        raise kind(f"{node.name}: {failed.details}") from None


def checked_info(node: MemberView, cluster_id: int, said: pb.NodeInfoResponse) -> pb.NodeInfoResponse:
    """Return the identity of a worker from the state, and from its answer only what it alone can know."""
    cuts = [cut for cut in said.cuts[:MAX_CUTS] if node.name in (cut.from_node, cut.to_node)]
    return pb.NodeInfoResponse(
        name=node.name,
        cluster_id=hex_id(cluster_id),
        store_id=hex_id(node.store_id),
        address=node.address,
        role="worker",
        membership="worker",
        incarnation=said.incarnation,
        pid=said.pid,
        version=_word(said.version),
        leader=_word(said.leader),
        term=said.term,
        fault_injection=said.fault_injection,
        cuts=[pb.Cut(from_node=_word(cut.from_node), to_node=_word(cut.to_node)) for cut in cuts],
        slots_ready=said.slots_ready,
        started_at_ms=min(said.started_at_ms, MAX_TIME_MS),
        old_certificate_ends_ms=min(said.old_certificate_ends_ms, MAX_TIME_MS),
        clock_ms=min(said.clock_ms, MAX_TIME_MS),
    )


def _word(text: str) -> str:
    return text[:MAX_NAME_CHARS] if text.isprintable() else ""
