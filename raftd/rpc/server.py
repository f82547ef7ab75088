"""A node's gRPC server: ports, services, health checking and reflection."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from raftd.base.addresses import split_address
from raftd.base.background import BackgroundTasks
from raftd.base.cancellation import cancel_and_wait
from raftd.base.fd_limits import max_connections
from raftd.errors import ConfigError, PortInUse
from raftd.pb import admin_pb2, blobs_pb2, consensus_pb2, scheduler_pb2
from raftd.pb.admin_pb2_grpc import AdminServicer, add_AdminServicer_to_server
from raftd.pb.blobs_pb2_grpc import BlobsServicer, add_BlobsServicer_to_server
from raftd.pb.consensus_pb2_grpc import ConsensusServicer, add_ConsensusServicer_to_server
from raftd.pb.scheduler_pb2_grpc import SchedulerServicer, add_SchedulerServicer_to_server
from raftd.rpc.authentication.certificate_auth import NodeInterceptor
from raftd.rpc.authentication.token_auth import ClientInterceptor
from raftd.rpc.authorization import CredentialVerifier
from raftd.security.tls import TlsConfig, node_address
from raftd.transport.admission import StoreDirectory
from raftd.transport.channels import LocalNode
from raftd.transport.partitions import FaultTable
from raftd.wire.stream import MAX_MESSAGE_BYTES

SCHEDULER = scheduler_pb2.DESCRIPTOR.services_by_name["Scheduler"].full_name
ADMIN = admin_pb2.DESCRIPTOR.services_by_name["Admin"].full_name
CONSENSUS = consensus_pb2.DESCRIPTOR.services_by_name["Consensus"].full_name
BLOBS = blobs_pb2.DESCRIPTOR.services_by_name["Blobs"].full_name

MAX_CONCURRENT_RPCS = 4096
"""The limit on concurrent RPCs per connection. The client queues any beyond it."""

_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Omit gRPC's traceback for a response whose client disconnected while it was being sent."""
    return not (record.exc_info and isinstance(record.exc_info[1], grpc.aio.InternalError))


logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)


def server_options() -> list[tuple[str, int]]:
    """Return the gRPC options for both ports.

    - Peers send keepalive pings every 10 s, even when idle. A server with default settings would disconnect them.
    - SO_REUSEPORT is off, so a second server cannot bind the same port.
    - Excess connections are closed immediately, so clients cannot exhaust the file descriptors.
    - The flow control window is fixed at 1 MiB. By default gRPC keeps growing it, which would let unauthenticated
      clients fill the node's memory with requests.
    - The server pings its clients too, and waits a minute for each acknowledgement (gRPC's default). Do not shorten
      this: on a slow link, the acknowledgement queues behind an incoming snapshot or blob.
    """
    return [
        ("grpc.so_reuseport", 0),
        ("grpc.max_allowed_incoming_connections", max_connections() // 2),
        ("grpc.max_concurrent_streams", MAX_CONCURRENT_RPCS),
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", 1024 * 1024),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
    ]


class LeaderStatus(Protocol):
    """Tells health checking whether the cluster has a leader."""

    @property
    def leader_known(self) -> bool:
        """Whether a leader is known."""

    async def leader_changed(self) -> None:
        """Return when ``leader_known`` may have changed."""


@dataclass(frozen=True, slots=True)
class Services:
    """A node's services. A worker has no ``consensus``.

    Attributes:
        stores: identifies the stores that belong to cluster members.
        verifier: checks the callers' credentials.
    """

    scheduler: SchedulerServicer
    admin: AdminServicer
    blobs: BlobsServicer
    stores: StoreDirectory
    verifier: CredentialVerifier
    consensus: ConsensusServicer | None = None


class Listeners:
    """A node's two gRPC ports: the client port and, one above it, the peer port.

    Args:
        listen: the client address, as ``host:port``.
        add_services: registers the services; called once per port.

    Raises:
        ConfigError: a port is in use, or the address is not local.
    """

    def __init__(
        self,
        listen: str,
        tls: TlsConfig,
        add_services: Callable[[grpc.aio.Server], None],
        client_auth: ClientInterceptor,
        peer_auth: NodeInterceptor,
    ) -> None:
        # Interceptors apply to a whole server, so each port needs its own.
        client_server = grpc.aio.server(interceptors=(client_auth,), options=server_options())
        peer_server = grpc.aio.server(interceptors=(peer_auth,), options=server_options())
        self._servers = (client_server, peer_server)
        for server in self._servers:
            add_services(server)
        _bind(client_server, listen, tls.server_credentials(for_nodes=False))
        _bind(peer_server, node_address(listen), tls.server_credentials(for_nodes=True))

    async def start(self) -> None:
        """Start serving."""
        for server in self._servers:
            await server.start()

    async def stop(self, grace_s: float) -> None:
        """Stop accepting RPCs, cancel those still in flight after ``grace_s`` seconds, and release the ports."""
        await asyncio.gather(*(server.stop(grace_s) for server in self._servers))


class RpcServer:
    """Serves a node's services and keeps their health status up to date.

    Args:
        listen: the client address, as ``host:port``.
        node: the Scheduler service is healthy only while this reports a leader.

    Raises:
        ConfigError: a port is in use, or the address is not local.
    """

    def __init__(
        self, listen: str, local: LocalNode, faults: FaultTable, node: LeaderStatus, services: Services
    ) -> None:
        self._node = node
        self._health = health.aio.HealthServicer()
        self._tasks = BackgroundTasks()
        self._services = services
        self._always_serving = [ADMIN, BLOBS]
        if services.consensus is not None:
            self._always_serving.append(CONSENSUS)
        self._listeners = Listeners(
            listen,
            local.tls,
            self._add_services,
            ClientInterceptor(local, services.verifier),
            NodeInterceptor(local, faults, services.stores, services.verifier),
        )

    async def start(self) -> None:
        """Start serving."""
        for service in self._always_serving:
            await self._health.set(service, _SERVING)
        await self._set_health(self._node.leader_known)
        await self._listeners.start()
        self._tasks.spawn(self._watch_leader(), "health")

    async def stop(self, grace_s: float) -> None:
        """Stop accepting RPCs, and cancel those still in flight after ``grace_s`` seconds."""
        await cancel_and_wait(*self._tasks)
        await self._health.enter_graceful_shutdown()
        await self._listeners.stop(grace_s)

    def _add_services(self, server: grpc.aio.Server) -> None:
        services = self._services
        add_SchedulerServicer_to_server(services.scheduler, server)
        add_AdminServicer_to_server(services.admin, server)
        if services.consensus is not None:
            add_ConsensusServicer_to_server(services.consensus, server)
        add_BlobsServicer_to_server(services.blobs, server)
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        reflection.enable_server_reflection(
            (SCHEDULER, *self._always_serving, health.SERVICE_NAME, reflection.SERVICE_NAME), server
        )

    async def _watch_leader(self) -> None:
        reported = not self._node.leader_known
        while True:
            # An `await` between this check and `leader_changed` would cause a lost wakeup.
            if reported != self._node.leader_known:
                reported = self._node.leader_known
                await self._set_health(reported)
            else:
                await self._node.leader_changed()

    async def _set_health(self, leader_known: bool) -> None:
        for service in ("", SCHEDULER):
            await self._health.set(service, _SERVING if leader_known else _NOT_SERVING)


def _bind(server: grpc.aio.Server, listen: str, credentials: grpc.ServerCredentials) -> None:
    try:
        server.add_secure_port(listen, credentials)
    except RuntimeError as error:
        raise _bind_error(listen, str(error)) from None


def _bind_error(listen: str, fallback: str) -> ConfigError:
    """Diagnose a failed bind. gRPC does not report the cause, so retry it with a plain socket.

    Args:
        listen: the address, as ``host:port``.
        fallback: the reason to report if the plain socket binds successfully.
    """
    host, port = split_address(listen)
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        return ConfigError(f"cannot listen on {listen}: {error.strerror}", hint="use a local address")
    for family, kind, protocol, _, address in addresses:
        with socket.socket(family, kind, protocol) as probe:
            try:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    return PortInUse(
                        f"port in use: another process listens on {listen}",
                        hint="choose another port, or stop that process",
                    )
                return ConfigError(
                    f"cannot listen on {listen}: {os.strerror(error.errno or 0)}", hint="use a local address"
                )
    return ConfigError(f"cannot listen on {listen}: {fallback}")
