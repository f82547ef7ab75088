"""Connections to the nodes, and `Router`, which chooses the node to ask.

`Router` knows the addresses and remembers the leader. `Router.call` sends a request to one node after the other until
it is answered or the timeout ends. Use it only for requests that are safe to send twice, and `Router.call_once` for all
others.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import random
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

import grpc
from grpc import aio
from msgspec import Struct, field

from raftctl.client import errors
from raftctl.client.routing.leaders import unless_replaced
from raftctl.client.user import user_name
from raftctl.discovery.endpoints import Endpoints
from raftd import __version__
from raftd.errors import HANDLER_FAILED
from raftd.pb.admin_pb2 import Member, MembersRequest, NodeInfoRequest, NodeInfoResponse
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.security.encryption import Encryption, Options, explain_refusal, open_channel

if TYPE_CHECKING:
    from raftd.pb.blobs_pb2_grpc import BlobsStub

Req = TypeVar("Req")
Res = TypeVar("Res")

# Otherwise gRPC restarts its threads in each fork of the program, such as a manager or a pool of multiprocessing, and
# the fork often crashes. Tasks get `os.environ`, which `putenv` does not change.
os.putenv("GRPC_ENABLE_FORK_SUPPORT", os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "0"))

# `RoundTimes` starts with the limits that are called FIRST_*, and doubles them until they reach LONGEST_*.
FIRST_PROBE_S = 0.25
FIRST_TRY_S = 2.0
LONGEST_TRY_S = 30.0
FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 0.5


def _is_worth_printing(record: logging.LogRecord) -> bool:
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


logging.getLogger("asyncio").addFilter(_is_worth_printing)

_OPTIONS: tuple[tuple[str, int | str], ...] = (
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
_DETECT_PAUSED: tuple[tuple[str, int | str], ...] = (
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.http2.bdp_probe", 0),
)

_BY_STATUS: dict[grpc.StatusCode, type[errors.RaftdError]] = {
    grpc.StatusCode.OK: errors.NodeUnreachable,  # the node has ended a stream that the client still needs
    grpc.StatusCode.UNAVAILABLE: errors.NodeUnreachable,
    grpc.StatusCode.DEADLINE_EXCEEDED: errors.NodeUnreachable,
    grpc.StatusCode.CANCELLED: errors.NodeUnreachable,
    grpc.StatusCode.UNAUTHENTICATED: errors.Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: errors.Refused,
    grpc.StatusCode.INVALID_ARGUMENT: errors.InvalidRequest,
    grpc.StatusCode.NOT_FOUND: errors.NotFound,
}

# After one of these errors it is certain that the request had no effect: it did not reach a leader.
_HAD_NO_EFFECT = (
    errors.NoLeader,
    errors.NotLeader,
    errors.ShuttingDown,
    errors.PeerUnreachable,
    errors.TooManyUncommitted,
)
REFRESH_S = 1.0  # how long a node may take to list the members; the caller waits for this

REFRESH_EVERY_S = 5.0
"""How often to ask for the members.

Without this, the client would learn about new members only when the leader changes.
"""

LAST_TRY_S = 1.0
"""If a request that must not be executed twice is repeated, wait at least this long for the answer."""

TRUSTED_S = 30.0
"""Before a request that must not be sent twice, check that the node still answers if it has not for this long."""

# The errors that are most useful to report when no node could answer, best first.
_MOST_USEFUL = (errors.NoQuorum, errors.OutcomeUnknown, errors.NoLeader, errors.NotLeader)


class Stubs:
    """The gRPC stubs for the services of one node. Connections are opened when they are first used.

    Args:
        connect: opens a connection to the node, with these options.

    Attributes:
        scheduler, admin: for short calls.
        blobs, output, backups: for blobs, complete outputs and backups. These have a connection of their own.
    """

    def __init__(self, connect: Callable[[Options], aio.Channel]) -> None:
        self._connect = connect
        self._channels: list[aio.Channel] = []

    @cached_property
    def _small(self) -> aio.Channel:
        return self._open((*_OPTIONS, *_DETECT_PAUSED))

    @cached_property
    def _bulk(self) -> aio.Channel:
        return self._open(_OPTIONS)

    def _open(self, options: Options) -> aio.Channel:
        channel = self._connect(options)
        self._channels.append(channel)
        return channel

    @cached_property
    def scheduler(self) -> SchedulerStub:
        return SchedulerStub(self._small)

    @cached_property
    def admin(self) -> AdminStub:
        return AdminStub(self._small)

    @cached_property
    def blobs(self) -> BlobsStub:
        from raftd.pb.blobs_pb2_grpc import BlobsStub  # few commands transfer blobs

        return BlobsStub(self._bulk)

    @cached_property
    def output(self) -> SchedulerStub:
        return SchedulerStub(self._bulk)

    @cached_property
    def backups(self) -> AdminStub:
        return AdminStub(self._bulk)

    def connect_output(self) -> None:
        """Begin to open the connection of `output`, without waiting for it."""
        self._bulk.get_state(try_to_connect=True)

    async def close(self) -> None:
        """Close all connections."""
        await asyncio.gather(*(channel.close() for channel in self._channels))


def leader_hint(metadata: Iterable[tuple[str, str | bytes]] | None) -> tuple[str, str] | None:
    """Return the leader's name and address from the trailing metadata of an answer; None if they are missing."""
    for key, value in metadata or ():
        if key == "raftd-leader" and isinstance(value, str):
            name, _, address = value.partition("=")
            if address:
                return name, address
    return None


def error_of(error: aio.AioRpcError, address: str) -> errors.RaftdError:
    """Return the typed error for a failed call.

    Its type depends on the error code that the node has sent. If there is none, it depends on the status of gRPC.
    """
    metadata = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
    details = error.details() or error.code().name.lower()
    if "raftd-error" in metadata:
        return errors.from_code(metadata["raftd-error"], details, metadata.get("raftd-try", ""))
    kind = _BY_STATUS.get(error.code())
    if kind is errors.NodeUnreachable:
        late = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        return kind(f"{address} {'does not answer in time' if late else 'cannot be reached'}")
    if error.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN) and details != HANDLER_FAILED:
        # gRPC itself reports these if the connection breaks at certain moments, for example during a write.
        return errors.NodeUnreachable(f"the connection to {address} was lost: {details}")
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
        # gRPC has refused the message. If the node had refused it, the answer would contain `raftd-error` (above).
        return errors.PayloadTooLarge(f"{address} does not accept a message of this size: {details}")
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return errors.Refused(
            f"{address} does not know this call", "install the same version of raftctl and raftd"
        )
    return (kind or errors.RaftdError)(f"{address}: {details}")


class RoundTimes(Struct):
    """Time limits for a request that is sent to one node after the other, in seconds.

    When all nodes were asked without success, they are asked again with limits that are twice as long. So a slow
    cluster can answer too.

    Attributes:
        probe_s: how long a node may take to show that it runs.
        try_s: how long a node may take to answer the request.
        pause_s: how long to wait before the nodes are asked again.
    """

    probe_s: float = field(default_factory=lambda: FIRST_PROBE_S)
    try_s: float = field(default_factory=lambda: FIRST_TRY_S)
    pause_s: float = field(default_factory=lambda: FIRST_PAUSE_S)

    async def pause(self, remaining_s: float) -> None:
        """Wait before the nodes are asked again, at most for `remaining_s` seconds. Then double all time limits."""
        await asyncio.sleep(min(max(remaining_s, 0.0), self.pause_s * random.uniform(0.5, 1.0)))
        self.probe_s = min(self.probe_s * 2, LONGEST_TRY_S)
        self.try_s = min(self.try_s * 2, LONGEST_TRY_S)
        self.pause_s = min(self.pause_s * 2, LONGEST_PAUSE_S)


def attempt_token() -> str:
    """Return the token of the attempt that runs in this process now; empty outside of tasks.

    A node sets RAFTCTL_TOKEN for each attempt.
    """
    token = os.environ.get("RAFTCTL_TOKEN", "")
    return token if token.startswith("attempt-") else ""


class Router:
    """Knows the nodes of a cluster, and finds one that answers.

    Create, use and close it on one event loop.
    """

    def __init__(self, endpoints: Endpoints) -> None:
        self._names: dict[str, str] = {address: name for name, address in endpoints.addresses}
        self._token = endpoints.token
        # A function can keep its client for later calls, but the token of its attempt ends with the attempt.
        self._uses_attempts = bool(self._token) and self._token == attempt_token()
        self._sender = (("raftd-version", __version__), ("raftd-user", quote(user_name())))
        self.cluster = endpoints.cluster  # the cluster's name; empty if only addresses are known
        self.wake = endpoints.wake  # returns a command for the user, like "raftctl node start n1"
        self.absent = endpoints.absent  # returns the nodes of this machine that are down or paused
        self.encryption = Encryption(endpoints.certificates.encode())
        self._own_node = endpoints.own_node
        self.refusal: errors.NodeUnreachable | None = None
        """Why the certificate or the encryption of a node was refused. None if none was."""
        self._stubs: dict[str, Stubs] = {}
        self._leader: str | None = None  # the leader's address
        # The last node that was named as the leader. `_leader` can also be any node that has answered.
        self._last_leader = endpoints.last_leader
        self._noted_leader, self._note_leader = endpoints.last_leader, endpoints.note_leader
        self._found_unknown_leader = False  # whether a node that was unknown before has become the leader
        self._refreshed_at_s = time.monotonic()  # when the members were last read
        self._failed: dict[str, int] = {}  # by address: how many calls have failed since the last success
        # The nodes that have answered their last request, by address, and when that was.
        self._heard: dict[str, float] = {}
        self._closed = False

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The gRPC metadata for every request: the version of this client, its user, and the cluster's token."""
        token = (self._uses_attempts and attempt_token()) or self._token
        return (*self._sender, ("authorization", f"Bearer {token}"))

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known addresses, in the order in which this client has learned them."""
        return tuple(self._names)

    @property
    def leader_address(self) -> str | None:
        """The address of the last known leader, or else of a node that has answered; None if none has."""
        return self._leader

    def name_of(self, address: str) -> str:
        """Return the name of the node at this address, or the address if the name is not known."""
        return self._names.get(address) or address

    def address_of(self, name: str) -> str | None:
        """Return the address of the node with this name, or None. If it has several, return one that answers."""
        found = (address for address, known in self._names.items() if known == name)
        return min(found, key=lambda address: self._failed.get(address, 0), default=None)

    def learn(self, name: str, address: str) -> None:
        """Remember the name and address of a node."""
        if address and (address not in self._names or (name and not self._names[address])):
            self._names[address] = name

    def set_leader(self, name: str, address: str) -> None:
        """Remember the leader."""
        self._found_unknown_leader = self._found_unknown_leader or address not in self._names
        self.learn(name, address)
        self._leader = self._last_leader = address

    def stubs(self, address: str) -> Stubs:
        """Return the gRPC stubs of one node; connect to the node if needed.

        Raises:
            ClientClosed: the client was closed.
        """
        if self._closed:
            raise errors.ClientClosed("the client is closed")
        found = self._stubs.get(address)
        if found is None:
            store_id = self.store_id(address)
            found = Stubs(lambda options: open_channel(address, options, self.encryption, store_id))
            self._stubs[address] = found
        return found

    def connect_output(self) -> None:
        """Begin to open a connection for the output of tasks, so that it is ready sooner. Raises nothing."""
        if not self._closed:
            self.stubs(self.order()[0]).connect_output()

    def store_id(self, address: str) -> int:
        """Return the store id of the node that runs this program as a task, and 0 for other nodes.

        A connection is opened only if the certificate of the node has this id, or belongs to a member.
        """
        own, store_id = self._own_node
        return store_id if address == own else 0

    def order(self) -> list[str]:
        """Return all addresses in the order in which to ask them: the leader first, nodes that did not answer last."""
        first = self._leader or self._last_leader
        return sorted(self._names, key=lambda address: (self._failed.get(address, 0), address != first))

    def another(self, address: str, given_up: Mapping[str, int] | None = None) -> str:
        """Return the address of another node, if possible one that answers. If no other is known, return `address`.

        Args:
            given_up: how often the caller could not use a node, although it may answer; by address.
        """
        refused = given_up or {}
        return min(
            self._names,
            key=lambda one: (refused.get(one, 0), self._failed.get(one, 0), one == address, random.random()),
            default=address,
        )

    async def close(self) -> None:
        """Close all connections. Calls that have no answer yet fail with `ClientClosed`."""
        self._closed = True
        if self._last_leader != self._noted_leader:
            self._noted_leader = self._last_leader
            self._note_leader(self._last_leader)
        await asyncio.gather(*(stubs.close() for stubs in self._stubs.values()))
        self._stubs.clear()

    @contextlib.contextmanager
    def detecting_close(self) -> Iterator[None]:
        """Turn the CancelledError that gRPC raises when its channel is closed into `ClientClosed`.

        Without this, the caller would seem to have been cancelled.

        Raises:
            ClientClosed: the client was closed during the call.
        """
        try:
            yield
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if self._closed and task is not None and not task.cancelling():
                raise errors.ClientClosed("the client was closed before the cluster had answered") from None
            raise

    def note_failure(self, address: str, error: aio.AioRpcError) -> errors.RaftdError:
        """Convert the error of a failed call to a typed error. If the error names the leader, remember the leader."""
        found = error_of(error, self.name_of(address))
        hint = leader_hint(error.trailing_metadata())
        if isinstance(found, errors.NodeUnreachable):
            self.note_silence(address)
            if why := explain_refusal(error.details() or "", self.encryption):
                self.refusal = found = errors.NodeUnreachable(f"{self.name_of(address)} {why[0]}", why[1])
        if hint is not None:
            self.set_leader(*hint)
        elif self._leader == address and isinstance(found, errors.Unavailable):
            self._leader = None
        return found

    def note_silence(self, address: str) -> None:
        """Remember that a node did not answer, so that it is asked last."""
        self._failed[address] = self._failed.get(address, 0) + 1
        self._heard.pop(address, None)

    def note_success(self, address: str, metadata: Iterable[tuple[str, str | bytes]] | None) -> None:
        """Remember that this node answers, and which node leads according to the answer."""
        self._failed.pop(address, None)
        self._heard[address] = time.monotonic()
        hint = leader_hint(metadata)
        if hint is not None:
            self.set_leader(*hint)
        elif self._leader is None and address in self._names:
            self._leader = address

    async def ask(
        self,
        address: str,
        pick: Callable[[Stubs], aio.UnaryUnaryMultiCallable[Req, Res]],
        request: Req,
        timeout_s: float,
        worker: str = "",
    ) -> Res:
        """Send a request to one node, once.

        Args:
            worker: if this is not empty, the node passes the request on to the worker with this name.

        Raises:
            RaftdError: what the node answered, or why it could not be reached.
        """
        metadata = (*self.metadata, ("raftd-node", worker)) if worker else self.metadata
        call = pick(self.stubs(address))(request, timeout=timeout_s, metadata=metadata)
        try:
            with self.detecting_close():
                response = await call
                self.note_success(address, await call.trailing_metadata())
        except aio.AioRpcError as error:
            raise self.note_failure(address, error) from error
        return response

    async def stream(
        self,
        address: str,
        pick: Callable[[Stubs], aio.UnaryStreamMultiCallable[Req, Res]],
        request: Req,
        silence_s: float,
        until: asyncio.Future[None] | None = None,
    ) -> AsyncGenerator[Res | None, None]:
        """Yield the responses of one node, and None whenever none has arrived for `silence_s` seconds.

        End when the node has sent everything, or when `until` is done.

        Raises:
            RaftdError: what the node answered, or why the stream broke.
        """
        call = pick(self.stubs(address))(request, metadata=self.metadata)
        reading: asyncio.Future[Any] | None = None
        ends = set() if until is None else {until}
        try:
            while not (until is not None and until.done()):
                reading = reading or asyncio.ensure_future(call.read())
                await asyncio.wait({reading, *ends}, timeout=silence_s, return_when=asyncio.FIRST_COMPLETED)
                if not reading.done():
                    yield None
                    continue
                with self.detecting_close():
                    response = reading.result()
                reading = None
                if response is aio.EOF:
                    return
                yield response
        except aio.AioRpcError as error:
            raise self.note_failure(address, error) from error
        finally:
            call.cancel()
            if reading is not None:
                with contextlib.suppress(aio.AioRpcError, asyncio.CancelledError):
                    await reading

    async def reach(self, address: str, timeout_s: float, trusted_s: float = math.inf) -> None:
        """Check that a node answers before it gets a request. Raise an error if it does not.

        A paused node accepts connections but never answers, so a request to it would wait until its timeout. The check
        also finds out which node leads. If the node has answered its last request, and this was less than `trusted_s`
        seconds ago, nothing is checked.

        Raises:
            RaftdError: what the node answered, or why it could not be reached.
        """
        is_heard = address in self._heard and time.monotonic() - self._heard[address] < trusted_s
        if not is_heard and (len(self._names) > 1 or trusted_s < math.inf):
            await self._probe(address, timeout_s)

    async def reach_member(self, address: str, timeout_s: float) -> None:
        """Check that a node answers before a blob is sent to it or requested from it.

        Raises:
            NotLeader: it is a worker, and so has no blobs for others. The client now knows the leader.
            RaftdError: as `reach`.
        """
        info = await self._probe(address, timeout_s)
        if info.role == "worker":
            raise errors.NotLeader(f"{info.name} is a worker, and only members answer calls about blobs")

    async def _probe(self, address: str, timeout_s: float) -> NodeInfoResponse:
        """Ask a node who it is, and remember the leader that it names."""
        info = await self.ask(address, lambda s: s.admin.NodeInfo, NodeInfoRequest(), timeout_s)
        if info.leader_address:
            self.set_leader(info.leader, info.leader_address)
        elif address == self._last_leader:
            self._last_leader = ""  # it may be cut off, so the next command must not begin with it
        return info

    async def call(
        self,
        pick: Callable[[Stubs], aio.UnaryUnaryMultiCallable[Req, Res]],
        request: Req,
        timeout_s: float,
        before_try: Callable[[Req], None] = lambda request: None,
    ) -> Res:
        """Send a request to one node after the other until one answers. The method `order` returns their order.

        Args:
            pick: selects the method.
            request: must be safe to send twice.
            timeout_s: when to give up, in seconds.
            before_try: updates the request before each try.

        Raises:
            RaftdError: a node has refused the request, and others would refuse it too. Or no node has answered within
                `timeout_s` seconds; then this is the most useful of the nodes' errors.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        failure: errors.RaftdError | None = None
        times = RoundTimes()
        while True:
            asked: set[str] = set()
            while (address := next((one for one in self.order() if one not in asked), None)) is not None:
                asked.add(address)
                if loop.time() >= deadline:
                    break
                try:
                    await self.reach(address, min(deadline - loop.time(), times.probe_s))
                    before_try(request)
                    asking = self.ask(address, pick, request, min(deadline - loop.time(), times.try_s))
                    response = await unless_replaced(self, address, asking)
                    await self.refresh_if_due(address, min(deadline - loop.time(), REFRESH_S))
                    return response
                except errors.RaftdError as error:
                    if not isinstance(error, errors.Unavailable):
                        raise
                    failure = more_useful(failure, error)
            remaining_s = deadline - loop.time()
            if remaining_s <= 0:
                raise failure or errors.NodeUnreachable("no node answered in time")
            await times.pause(remaining_s)

    async def refresh_if_due(self, address: str, timeout_s: float) -> None:
        """Update the list of members every few seconds, and when a new member has become the leader.

        Without this, a client that runs for months could lose the cluster: all nodes that it knew at the start could
        have been replaced.
        """
        is_due = self._found_unknown_leader or time.monotonic() - self._refreshed_at_s >= REFRESH_EVERY_S
        if is_due and timeout_s > 0:
            await self.refresh_members(address, timeout_s)

    async def refresh_members(self, address: str, timeout_s: float) -> None:
        """Ask a node for the members of the cluster; add new ones, and forget addresses that are no longer used."""
        self._found_unknown_leader, self._refreshed_at_s = False, time.monotonic()
        call = self.stubs(address).admin.Members(MembersRequest(), timeout=timeout_s, metadata=self.metadata)
        # Ignore an error: the caller has its answer already, and the list is updated again later.
        with contextlib.suppress(aio.AioRpcError):
            self.note_members((await call).members)

    def note_members(self, current: Iterable[Member]) -> None:
        """Add new members of the cluster, and forget addresses that are no longer used.

        These are addresses that do not answer because their node was removed, or answers at another address now. Keep
        all other addresses, even if `current` does not contain them: the address of a tunnel works only for this
        client, and the cluster does not know it.
        """
        members = {member.name: member.address for member in current}
        for name, address in members.items():
            self.learn(name, address)
        for address, name in list(self._names.items()):
            if not name or address in members.values() or not self._failed.get(address):
                continue
            if name not in members or members[name] in self._heard:
                del self._names[address]
                self._failed.pop(address)
                if self._leader == address:
                    self._leader = None

    async def call_once(
        self,
        pick: Callable[[Stubs], aio.UnaryUnaryMultiCallable[Req, Res]],
        request: Req,
        timeout_s: float,
        look: str,
    ) -> Res:
        """Send a request that is not safe to send twice.

        Repeat the request only if it is certain that the last try had no effect. Otherwise the repetition could undo
        what somebody else has changed in the meantime.

        Args:
            look: the command that shows whether the request took effect, for `OutcomeUnknown`.

        Raises:
            OutcomeUnknown: the node was lost after it got the request, or reported that the outcome is unknown.
            RaftdError: a node has refused the request. Or no node has accepted it within `timeout_s` seconds.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        failure: errors.RaftdError | None = None
        times = RoundTimes()
        while True:
            for address in self.order():
                remaining_s = deadline - loop.time()
                if remaining_s <= 0:
                    break
                try:
                    # Do not send the request to a node that hangs: the node could execute the request much later, when
                    # the caller has given up.
                    await self.reach(address, min(remaining_s, times.probe_s), TRUSTED_S)
                except errors.NodeUnreachable as error:
                    failure = more_useful(failure, error)
                    continue
                try:
                    # A repetition may begin just before the deadline. If it timed out, its outcome would be unknown.
                    least_s = 0.0 if failure is None else LAST_TRY_S
                    return await self.ask(address, pick, request, max(deadline - loop.time(), least_s))
                except (errors.NodeUnreachable, errors.OutcomeUnknown) as error:
                    lost = isinstance(error, errors.NodeUnreachable)
                    why = f"{self.name_of(address)} was lost: " if lost else ""
                    raise errors.OutcomeUnknown(
                        f"the outcome is unknown: {why}{error.message}", look
                    ) from error
                except errors.ChangePending as error:
                    failure = error
                    break  # every node would give the same answer
                except _HAD_NO_EFFECT as error:
                    failure = more_useful(failure, error)
            remaining_s = deadline - loop.time()
            if remaining_s <= 0:
                raise failure or errors.NodeUnreachable("no node answered in time")
            await times.pause(remaining_s)


def more_useful(before: errors.RaftdError | None, now: errors.RaftdError) -> errors.RaftdError:
    """Return the error that is more useful to report: one about the cluster rather than about one node."""
    if before is None:
        return now

    def rank(error: errors.RaftdError) -> int:
        if isinstance(error, _MOST_USEFUL):
            return _MOST_USEFUL.index(type(error))
        return len(_MOST_USEFUL) + isinstance(error, errors.NodeUnreachable)

    return now if rank(now) <= rank(before) else before
