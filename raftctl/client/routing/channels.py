"""`ChannelPool`: sends a request to one node, and notes in the address book what the answer shows."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from typing import Any, TypeAlias, TypeVar
from urllib.parse import quote

from grpc import aio
from msgspec.structs import replace

from raftctl.client import errors
from raftctl.client.process.user import current_user
from raftctl.client.routing.addresses import AddressBook
from raftctl.client.routing.rpc_errors import from_rpc_error
from raftctl.discovery.endpoints import Endpoints
from raftd import __version__
from raftd.pb.admin_pb2 import NodeInfoRequest, NodeInfoResponse
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.security.tls import TlsConfig, diagnose_tls_error, open_channel

Req = TypeVar("Req")
Res = TypeVar("Res")
UnaryRpc: TypeAlias = "Callable[[Stubs], aio.UnaryUnaryMultiCallable[Req, Res]]"
"""Chooses a method of a node's API, such as ``lambda s: s.scheduler.Get``."""
StreamRpc: TypeAlias = "Callable[[Stubs], aio.UnaryStreamMultiCallable[Req, Res]]"

# Otherwise gRPC restarts its threads in each fork of the program, such as a manager or a pool of multiprocessing, and
# the fork often crashes. Tasks get `os.environ`, which `putenv` does not change.
os.putenv("GRPC_ENABLE_FORK_SUPPORT", os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "0"))


def _should_log(record: logging.LogRecord) -> bool:
    """Return False for two harmless errors of gRPC, which asyncio would print with a traceback.

    If a program uses several event loops, for example because it has two clients, gRPC wakes all of them for each
    event. One loop handles the event, and the others fail with BlockingIOError. If the event belongs to a loop that is
    closed, the one that handles it fails with RuntimeError.
    """
    error = record.exc_info[1] if record.exc_info else None
    return not (
        isinstance(error, BlockingIOError | RuntimeError)
        and record.getMessage().startswith("Exception in callback PollerCompletionQueue._handle_events")
    )


logging.getLogger("asyncio").addFilter(_should_log)

_OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Despite its name, ``min_reconnect_backoff_ms`` is the timeout of a connection attempt. Busy and distant nodes need
    # some time.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 10_000),  # how often to send a ping; nodes allow one every 5 s
    ("grpc.keepalive_timeout_ms", 3_000),  # close the connection if a ping gets no answer for this long
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),  # enough for 1000 tasks with their inline results
    ("grpc.enable_http_proxy", 0),  # nodes are never behind a web proxy
    ("grpc.enable_retries", 0),  # the router repeats calls, because it knows which are safe to repeat
)

# With these options, the client soon detects a paused node, even while no request is sent. The connection for blobs
# does not get them: if it is slow, the answer to a ping arrives only after the blob, and the node would seem to be
# paused. `bdp_probe` turns off the pings with which gRPC measures the bandwidth: their answers can be late too.
_LIVENESS_OPTIONS = (
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.http2.bdp_probe", 0),
)


class Stubs:
    """The gRPC stubs for the services of one node. gRPC opens a connection when it is first used.

    Attributes:
        scheduler, admin: for short calls.
        blobs, output, backups: for blobs, complete outputs and backups. These have a connection of their own, `bulk`.
    """

    def __init__(self, address: str, tls: TlsConfig, store_id: int) -> None:
        self._control = open_channel(address, (*_OPTIONS, *_LIVENESS_OPTIONS), tls, store_id)
        self.scheduler = SchedulerStub(self._control)
        self.admin = AdminStub(self._control)
        self.bulk = open_channel(address, _OPTIONS, tls, store_id)
        self.blobs = BlobsStub(self.bulk)
        self.output = SchedulerStub(self.bulk)
        self.backups = AdminStub(self.bulk)

    async def close(self) -> None:
        """Close both connections."""
        await asyncio.gather(self._control.close(), self.bulk.close())


def attempt_token() -> str:
    """Return the token of the attempt that runs in this process now; empty outside of tasks.

    A node sets RAFTCTL_TOKEN for each attempt.
    """
    token = os.environ.get("RAFTCTL_TOKEN", "")
    return token if token.startswith("attempt-") else ""


def _in_function_task() -> bool:
    """Return whether a node runs a function in this process now. It may run further attempts here later."""
    from raftd.tasks.context import current_context  # slow to import

    try:
        current_context()
    except RuntimeError:
        return False
    return True


class ChannelPool:
    """The connections of a client to the nodes. Create, use and close them on one event loop.

    Attributes:
        endpoints: what the client was told about the cluster.
        nodes: what it has learned since.
        refusal: why the certificate or the encryption of a node was refused. None if none was.
        waiting: by address, what nodes wait for that do not serve yet, if that was their last error.
    """

    def __init__(self, endpoints: Endpoints) -> None:
        self.endpoints = endpoints
        self.nodes = AddressBook(endpoints)
        self.tls_error: errors.NodeUnreachable | None = None
        self.startup_errors: dict[str, errors.WaitsForMembers] = {}
        # A function can keep its client for later calls, but the token of its attempt ends with the attempt.
        self._uses_attempt_token = bool(endpoints.token) and endpoints.token == attempt_token()
        self._outlives_attempts = self._uses_attempt_token and _in_function_task()
        self._client_metadata = (("raftd-version", __version__), ("raftd-user", quote(current_user())))
        self._tls = TlsConfig(endpoints.certificates.encode())
        self._stubs: dict[str, Stubs] = {}
        self._retired_stubs: list[Stubs] = []  # of earlier signing keys; calls may still use them
        self._closed = False

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The gRPC metadata for every request: the version of this client, its user, and its token."""
        token = (self._uses_attempt_token and attempt_token()) or self.endpoints.token
        return (*self._client_metadata, ("authorization", f"Bearer {token}"))

    def stubs(self, address: str) -> Stubs:
        """Return the gRPC stubs of one node.

        Raises:
            ClientClosed: the client was closed.
        """
        if self._closed:
            raise errors.ClientClosed("the client is closed")
        if address not in self._stubs:
            # The certificate must belong to a member, or to the node that runs this program as a task.
            own_address, store_id = self.endpoints.own_node
            self._stubs[address] = Stubs(address, self._tls, store_id if address == own_address else 0)
        return self._stubs[address]

    def connect_output(self) -> None:
        """Begin to open a connection for the output of tasks, so that it is ready sooner. Raises nothing."""
        if not self._closed:
            self.stubs(self.nodes.best).bulk.get_state(try_to_connect=True)

    async def close(self) -> None:
        """Close all connections. Calls that have no answer yet fail with `ClientClosed`."""
        if not self._closed and self.nodes.last_leader != self.endpoints.last_leader:
            self.endpoints.note_leader(self.nodes.last_leader)
        self._closed = True
        await asyncio.gather(*(stubs.close() for stubs in (*self._stubs.values(), *self._retired_stubs)))
        self._stubs.clear()

    @contextlib.contextmanager
    def map_errors(self, address: str, token: str = "") -> Iterator[None]:
        """Convert the errors of a call to one node within the block, and note what they show about the nodes.

        Args:
            token: the token of ``endpoints`` when the call began, if that was long before this block.

        Raises:
            NodeUnreachable: the node cannot be reached, or an ``asyncio.timeout`` within the block has expired.
            ClientClosed: the client was closed during the call.
            RaftdError: what the node answered.
        """
        token = token or self.endpoints.token
        try:
            yield
        except aio.AioRpcError as error:
            failure = self._record_failure(address, error)
            if isinstance(failure, errors.NodeUnreachable | errors.Unauthenticated):
                self._reload_credentials()
            if isinstance(failure, errors.Unauthenticated) and token != self.endpoints.token:
                # All callers repeat a request after this error.
                failure = errors.PeerUnreachable("the token of the cluster was replaced")
            raise failure from error
        except TimeoutError:
            self.nodes.record_unreachable(address)
            raise errors.NodeUnreachable(f"{self.nodes.name_of(address)} does not answer in time") from None
        except asyncio.CancelledError:
            # gRPC also raises this when its channel is closed. The caller must not seem to have been cancelled.
            task = asyncio.current_task()
            if self._closed and task is not None and not task.cancelling():
                raise errors.ClientClosed("the client was closed before the cluster had answered") from None
            raise

    def _reload_credentials(self) -> None:
        """Use the token and the certificates that the join file contains now, unless it belongs to another cluster."""
        with contextlib.suppress(errors.RaftdError, OSError):
            current = self.endpoints
            latest = current if current.find_again is None else current.find_again()
            if latest.certificates != current.certificates:
                tls = TlsConfig(latest.certificates.encode())
                if tls.cluster_id != self._tls.cluster_id:
                    return
                self._retired_stubs += self._stubs.values()
                self._tls, self._stubs, self.tls_error = tls, {}, None
            self.endpoints = replace(current, token=latest.token, certificates=latest.certificates)

    def _record_failure(self, address: str, error: aio.AioRpcError) -> errors.RaftdError:
        name = self.nodes.name_of(address)
        failure = from_rpc_error(error, name)
        self.startup_errors.pop(address, None)
        if isinstance(failure, errors.WaitsForMembers):
            self.startup_errors[address] = failure
        if isinstance(failure, errors.Unavailable):
            self.nodes.record_unavailable(address)
        if isinstance(failure, errors.NodeUnreachable):
            self.nodes.record_unreachable(address)
            if diagnosis := diagnose_tls_error(error.details() or "", self._tls):
                self.tls_error = failure = errors.NodeUnreachable(f"{name} {diagnosis[0]}", diagnosis[1])
        if self._outlives_attempts and isinstance(failure, errors.Unauthenticated):
            failure = errors.Unavailable(
                failure.message
            )  # the next attempt in this process brings a new token
        self._record_leader(error.trailing_metadata())
        return failure

    def _record_leader(self, metadata: Iterable[tuple[str, str | bytes]] | None) -> None:
        """Remember the leader if the trailing metadata of an answer name it."""
        # In gRPC 1.76, `dict` fails for a `Metadata` itself.
        name, _, address = str(dict(iter(metadata or ())).get("raftd-leader", "")).partition("=")
        if address:
            self.nodes.set_leader(name, address)

    async def call_node(
        self, address: str, rpc: UnaryRpc[Req, Res], request: Req, timeout_s: float, worker: str = ""
    ) -> Res:
        """Send a request to one node, once.

        Args:
            worker: if this is not empty, the node passes the request on to the worker with this name.

        Raises:
            RaftdError: what the node answered, or why it could not be reached.
        """
        metadata = (*self.metadata, ("raftd-node", worker)) if worker else self.metadata
        call = rpc(self.stubs(address))(request, timeout=timeout_s, metadata=metadata)
        with self.map_errors(address):
            response = await call
            self._record_leader(await call.trailing_metadata())
        self.nodes.record_success(address)
        return response

    async def download(
        self, address: str, rpc: StreamRpc[Req, Res], request: Req, idle_s: float, initial_s: float = 0.0
    ) -> AsyncGenerator[Res, None]:
        """Yield the responses of one node, which sends them without long pauses.

        Args:
            idle_s: how long the node may take for each response.
            initial_s: how long it may take for the first one, if that differs.

        Raises:
            RaftdError: what the node answered, or why the stream broke.
        """
        call = rpc(self.stubs(address))(request, metadata=self.metadata)
        timeout_s = initial_s or idle_s
        try:
            while True:
                with self.map_errors(address):
                    async with asyncio.timeout(timeout_s):
                        response: Any = await call.read()
                if response is aio.EOF:
                    return
                yield response
                timeout_s = idle_s
        finally:
            call.cancel()

    async def stream(
        self,
        address: str,
        rpc: StreamRpc[Req, Res],
        request: Req,
        idle_s: float,
        until: asyncio.Future[None] | None = None,
    ) -> AsyncGenerator[Res | None, None]:
        """Yield the responses of one node, and None whenever none has arrived for `idle_s` seconds.

        End when the node has sent everything, or when `until` is done.

        Raises:
            RaftdError: what the node answered, or why the stream broke.
        """
        call = rpc(self.stubs(address))(request, metadata=self.metadata)
        token = self.endpoints.token
        read_task: asyncio.Future[Any] | None = None
        stop_futures = set() if until is None else {until}
        try:
            while not (until is not None and until.done()):
                read_task = read_task or asyncio.ensure_future(call.read())
                await asyncio.wait(
                    {read_task, *stop_futures}, timeout=idle_s, return_when=asyncio.FIRST_COMPLETED
                )
                if not read_task.done():
                    yield None
                    continue
                with self.map_errors(address, token):
                    response = read_task.result()
                read_task = None
                if response is aio.EOF:
                    return
                yield response
        finally:
            call.cancel()
            if read_task is not None:
                # Ignore how the read ends. `suppress` would also drop a cancellation of the caller.
                await asyncio.gather(read_task, return_exceptions=True)

    async def ensure_reachable(self, address: str, timeout_s: float, ttl_s: float) -> None:
        """`probe` a node, unless it has answered its last request less than `ttl_s` seconds ago."""
        if not self.nodes.responded_recently(address, ttl_s):
            await self.probe(address, timeout_s)

    async def probe(self, address: str, timeout_s: float) -> NodeInfoResponse:
        """Check that a node answers, and remember the leader that it names. Raises like `call_node`.

        A paused node accepts connections but never answers, so a request to it would wait until its own timeout.
        """
        info = await self.call_node(address, lambda s: s.admin.NodeInfo, NodeInfoRequest(), timeout_s)
        if info.leader_address:
            self.nodes.set_leader(info.leader, info.leader_address)
        elif address == self.nodes.last_leader:
            self.nodes.last_leader = ""  # it may be cut off, so the next command must not begin with it
        return info
