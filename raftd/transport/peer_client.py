"""Calls to other nodes: forwarded calls, blobs, logs, and the Attach stream.

Each purpose has a connection of its own. Failed calls become typed errors. If a test has cut the network between two
nodes (``cuts``), no call between them begins. A forwarded call is passed on as bytes and is not decoded.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from enum import StrEnum

import grpc

from raftd.errors import (
    DeadlinePassed,
    NotLeader,
    PayloadTooLarge,
    PeerUnreachable,
    RaftdError,
    Unavailable,
    UnknownFormat,
    from_code,
)
from raftd.security.tls import diagnose_tls_error, node_address
from raftd.transport.channels import (
    CONNECT_TIMEOUT_MS,
    LocalNode,
    Metadata,
    RemoteNode,
    open_channel,
    rpc_metadata,
)
from raftd.transport.partitions import FaultTable

ERROR_KEY = "raftd-error"
HINT_KEY = "raftd-try"
LEADER_KEY = "raftd-leader"
FORWARDED_KEY = "raftd-forwarded"
CALLER_KEY = "raftd-caller"
"""In a call that a member forwards: the caller that this member has proved."""
PEER_REFUSED_KEY = "raftd-peer-refused"
"""Set in the trailing metadata if the other node refuses every call of this node, and not only this request."""
BROKEN_KEY = "raftd-broken"
"""Set in the trailing metadata if the other node treats the connection as broken. Its handler may have run."""

CONNECT_TIMEOUT_S = CONNECT_TIMEOUT_MS / 1000

IDLE_TIMEOUT_S = 60.0
"""A channel without a connection is closed if no call has used it for this long."""

DIAGNOSE_TIMEOUT_S = 0.5
"""How long it may take to find out why a connection could not be opened."""


class Purpose(StrEnum):
    """Each purpose has its own connection to a node, so that a large blob does not delay a forwarded call."""

    FORWARD = "forward"
    BLOBS = "blobs"
    LOGS = "logs"
    COMPLETE_OUTPUT = "complete_output"


_GRPC_STATUSES: dict[grpc.StatusCode, type[RaftdError]] = {
    grpc.StatusCode.DEADLINE_EXCEEDED: DeadlinePassed,
    grpc.StatusCode.RESOURCE_EXHAUSTED: PayloadTooLarge,
    grpc.StatusCode.UNIMPLEMENTED: UnknownFormat,
}
"""The error for a status that gRPC itself has set. (If the other node has set it, the metadata contain the error.)

Any status that is not listed here means that the other node could not be reached.
"""


class RpcFailed(Exception):
    """A call to another node failed. The status can be passed on to the client unchanged.

    Attributes:
        code: the status.
        details: its message.
        trailing: the trailing metadata that raftd defines (``raftd-...``); empty if gRPC itself failed.
    """

    def __init__(self, code: grpc.StatusCode, details: str, trailing: Metadata = ()) -> None:
        super().__init__(f"{code.name}: {details}")
        self.code = code
        self.details = details
        self.trailing = trailing

    @property
    def peer_refused(self) -> bool:
        """Whether the other node refuses every call of this node."""
        return any(key == PEER_REFUSED_KEY for key, _ in self.trailing)

    def client_error(self, local: str, peer: str) -> RaftdError:
        """Return the error for a client of node ``local``, which has forwarded the request to node ``remote``.

        If ``remote`` refuses every call from ``local``, the error advises the client to ask another node.
        """
        if self.peer_refused:
            return Unavailable(f"{peer} refuses calls from {local}: {self.details}", try_="ask another node")
        return self.error()

    def error(self) -> RaftdError:
        """Return the typed error that the other node sent."""
        pairs = dict(self.trailing)
        if ERROR_KEY not in pairs:
            return _GRPC_STATUSES.get(self.code, PeerUnreachable)(self.details or self.code.name)
        error = from_code(pairs[ERROR_KEY], self.details, pairs.get(HINT_KEY, ""))
        if isinstance(error, NotLeader):
            error.leader, _, error.address = pairs.get(LEADER_KEY, "").partition("=")
        return error


def wrap_rpc_error(error: grpc.aio.AioRpcError) -> RpcFailed:
    """Convert an error of gRPC. Keep only the trailing metadata that raftd defines."""
    trailing = tuple(
        (key, str(value)) for key, value in error.trailing_metadata() or () if key.startswith("raftd-")
    )
    return RpcFailed(error.code(), error.details() or "", trailing)


class PeerClient:
    """Calls other nodes."""

    def __init__(self, local: LocalNode, faults: FaultTable) -> None:
        self.local = local
        self._faults = faults
        self._channels: dict[tuple[Purpose, RemoteNode], tuple[grpc.aio.Channel, bytes, tuple[str, ...]]] = {}
        """For each purpose and node: the channel, and this node's certificate and signing keys when it was opened."""
        self._last_used_s: dict[tuple[Purpose, RemoteNode], float] = {}
        self._replaced: list[grpc.aio.Channel] = []
        """Channels of earlier signing keys. Closing them would cancel the tasks that wait for their last answers."""

    async def _channel(self, purpose: Purpose, remote: RemoteNode) -> grpc.aio.Channel:
        """Return the shared channel for this purpose and node."""
        identity, keys = self.local.tls.identity, self.local.tls.keys
        self._last_used_s[purpose, remote] = asyncio.get_running_loop().time()
        if (purpose, remote) not in self._channels:
            await self._close_idle()
        cached = self._channels.get((purpose, remote))
        if cached is not None and cached[2] != keys:
            self._replaced.append(cached[0])
            cached = None
        # A channel keeps the certificate with which it was opened, and connects again with it, even if it has expired.
        # An open connection continues to work. After it was lost, no call is left that needs the old channel.
        if cached is not None and (
            cached[1] == identity or cached[0].get_state() is grpc.ChannelConnectivity.READY
        ):
            return cached[0]
        channel = self.open(remote, bulk=purpose in (Purpose.BLOBS, Purpose.COMPLETE_OUTPUT))
        self._channels[purpose, remote] = channel, identity, keys
        if cached is not None:
            await cached[0].close()
        return channel

    async def _close_idle(self) -> None:
        """Close the channels to nodes that are gone. Otherwise a member would keep some for each worker it ever had."""
        cutoff_s = asyncio.get_running_loop().time() - IDLE_TIMEOUT_S
        for key in list(self._channels):
            cached = self._channels.get(key)
            if (
                cached
                and self._last_used_s[key] < cutoff_s
                and cached[0].get_state() is not grpc.ChannelConnectivity.READY
            ):
                del self._channels[key], self._last_used_s[key]
                await cached[0].close()

    def open(self, remote: RemoteNode, *, bulk: bool = False) -> grpc.aio.Channel:
        """Open a channel for one use, which the caller must close. ``bulk``: see ``channel_options``."""
        return open_channel(remote.address, self.local.tls, remote.store_id, bulk=bulk)

    def metadata(self, remote: RemoteNode, *extra: tuple[str, str]) -> Metadata:
        """Return the metadata of a call to ``remote``."""
        return (*rpc_metadata(self.local, remote), *extra)

    def _check_partition(self, remote: RemoteNode) -> None:
        if self._faults.is_partitioned(remote.name):
            raise PeerUnreachable(
                f"{self.local.name} cannot reach {remote.name}: the network between them is cut"
            )

    async def connect(self, remote: RemoteNode, purpose: Purpose, timeout: float) -> grpc.aio.Channel:
        """Return the channel to a node after it is connected.

        If a call fails on a connected channel, the other node may have executed it. If the channel could not be
        connected, it has not. Without this step, the caller could not distinguish the two cases.

        Raises:
            PeerUnreachable: the node does not answer, or the network is cut. Nothing was sent.
        """
        self._check_partition(remote)
        channel = await self._channel(purpose, remote)
        await self._wait_connected(channel, remote, timeout)
        return channel

    async def open_connected(
        self, remote: RemoteNode, timeout: float = CONNECT_TIMEOUT_S, *, bulk: bool = True
    ) -> grpc.aio.Channel:
        """Return a channel with a new connection, which the caller must close. Raises the errors of ``connect``.

        Args:
            bulk: see ``channel_options``.
        """
        self._check_partition(remote)
        channel = self.open(remote, bulk=bulk)
        try:
            await self._wait_connected(channel, remote, timeout)
        except BaseException:
            await channel.close()
            raise
        return channel

    async def _wait_connected(self, channel: grpc.aio.Channel, remote: RemoteNode, timeout: float) -> None:
        try:
            async with asyncio.timeout(min(timeout, CONNECT_TIMEOUT_S)):
                while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
                    if state in (
                        grpc.ChannelConnectivity.TRANSIENT_FAILURE,
                        grpc.ChannelConnectivity.SHUTDOWN,
                    ):
                        raise await self._diagnose(channel, remote)
                    await channel.wait_for_state_change(state)
        except (TimeoutError, grpc.aio.UsageError):
            raise self._unreachable_error(remote) from None

    async def _diagnose(self, channel: grpc.aio.Channel, remote: RemoteNode) -> PeerUnreachable:
        """Return the error for a channel that could not be connected, with the reason if it is the encryption."""
        error = self._unreachable_error(remote)
        try:
            # Only the error of a call says why there is no connection. The call fails at once.
            call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/")
            await call(b"", timeout=DIAGNOSE_TIMEOUT_S)
        except grpc.aio.AioRpcError as failure:
            if diagnosis := diagnose_tls_error(failure.details() or "", self.local.tls):
                return PeerUnreachable(f"{error.message}: {remote.name} {diagnosis[0]}", try_=diagnosis[1])
        except grpc.aio.UsageError:
            pass  # the channel is closed
        return error

    def _unreachable_error(self, remote: RemoteNode) -> PeerUnreachable:
        address = node_address(remote.address)
        return PeerUnreachable(f"{self.local.name} cannot reach {remote.name} at {address}")

    async def unary(
        self,
        remote: RemoteNode,
        method: str,
        request: bytes,
        timeout: float,
        purpose: Purpose = Purpose.FORWARD,
        *,
        caller: str = "",
    ) -> bytes:
        """Send one request and return the serialized answer.

        Args:
            method: the full method name, ``/raftd.v1.Scheduler/Submit``.
            timeout: seconds.
            purpose: selects the connection.
            caller: who makes the call (``CALLER_KEY``); empty if it is this node.

        Raises:
            PeerUnreachable: the node cannot be reached; nothing was sent.
            RpcFailed: the other node refused, disappeared, or did not answer in time; or a test has cut the network
                after the request had been sent.
        """
        channel = await self.connect(remote, purpose, timeout)
        return await self._invoke(channel, remote, method, request, timeout, (CALLER_KEY, caller))

    async def unary_on_new_connection(
        self, remote: RemoteNode, method: str, request: bytes, timeout: float
    ) -> bytes:
        """Like ``unary``, but on a new connection, and all errors are a ``RaftdError``.

        After a failure, gRPC waits before it connects to the same address again. A new connection does not wait, so it
        reaches a node that has just started.
        """
        async with await self.open_connected(remote, timeout) as channel:
            try:
                return await self._invoke(channel, remote, method, request, timeout)
            except RpcFailed as failure:
                raise failure.error() from None

    async def _invoke(
        self,
        channel: grpc.aio.Channel,
        remote: RemoteNode,
        method: str,
        request: bytes,
        timeout: float,
        *extra: tuple[str, str],
    ) -> bytes:
        rpc: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(method)
        try:
            return await rpc(
                request,
                timeout=timeout,
                metadata=self.metadata(remote, (FORWARDED_KEY, self.local.name), *extra),
            )
        except grpc.aio.AioRpcError as error:
            raise wrap_rpc_error(error) from None
        except grpc.aio.UsageError as error:
            raise RpcFailed(grpc.StatusCode.CANCELLED, str(error)) from None

    async def stream(
        self, remote: RemoteNode, method: str, request: bytes, purpose: Purpose, timeout: float | None
    ) -> AsyncGenerator[bytes, None]:
        """Send one request and yield the answers as bytes. Raises the errors of ``unary``."""
        keys = self.local.tls.keys
        channel = await self.connect(remote, purpose, CONNECT_TIMEOUT_S if timeout is None else timeout)
        rpc: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(method)
        call = rpc(request, timeout=timeout, metadata=self.metadata(remote, (FORWARDED_KEY, self.local.name)))
        try:
            async for response in call:
                self.local.tls.check_keys(*keys)
                yield response
                del response  # the next one may take hours
        except grpc.aio.AioRpcError as error:
            raise wrap_rpc_error(error) from None
        finally:
            call.cancel()

    async def close(self) -> None:
        """Close every channel."""
        while self._channels:
            _, (channel, _, _) = self._channels.popitem()
            await channel.close()
        while self._replaced:
            await self._replaced.pop().close()
