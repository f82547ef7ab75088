"""Per-user limits on response bytes buffered for slow or stalled readers.

A write blocks until flow control admits the message. Meanwhile the handler and gRPC hold copies totalling about five
times its size, and gRPC cannot discard them even if the handler exits. The limit is therefore checked before each
write: the stream fails with ``Unavailable``, and the client resumes as it would after a lost connection.

Only in-flight messages are counted. Every loop that relays messages must ``del`` its variable before awaiting the next
one, or each idle stream would retain its last message. No helper can do this for the loop: the reference is a variable
in the loop's own suspended frame. ``tests/raftd/rpc/test_stream_limits.py`` finds the loops that forget.

The number of streams is not limited, because most are idle. Events have a limit of their own, so that slow output
readers cannot starve ``raftctl wait``.

The peer port has no such limit.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from raftd.errors import Unavailable
from raftd.rpc.grpc_status import Context
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal

MAX_UNREAD_BYTES = 16 * 1024 * 1024

MAX_UNREAD_DATA_BYTES = 64 * 1024 * 1024
"""A separate limit for results, output and files, for users who may run tasks.

It allows 200 foreground runs with slow readers, at 256 KiB per message.
"""

_DATA_METHODS = ("Scheduler/Run", "Scheduler/Logs", "Blobs/Get", "Admin/Backup")

ADMISSION_THRESHOLD = 7 / 8
"""New streams are rejected above this fraction of a limit, so that they do not force running downloads to restart."""

STREAM_OVERHEAD_BYTES = 8 * 1024
"""Charged per buffered message for the stream's own state."""


class MeteredStream:
    """Wraps a streaming RPC's context to charge each in-flight message to its user.

    Args:
        buffered: the port's buffered bytes, keyed by user and by whether the data limit applies.

    Raises:
        Unavailable: the user already has too many buffered bytes.
    """

    def __init__(
        self, context: Context, method: str, principal: Principal, buffered: Counter[tuple[str, bool]]
    ) -> None:
        is_data = method.endswith(_DATA_METHODS) and principal.role is not AccessRole.VIEWER
        # Charge attempts to their owner, or each task would have its own quota.
        self._key = principal.owner if principal.has_verified_owner else principal.user, is_data
        self._limit_bytes = MAX_UNREAD_DATA_BYTES if is_data else MAX_UNREAD_BYTES
        self._context = context
        self._buffered = buffered
        self._charged_bytes = 0
        if buffered[self._key] > self._limit_bytes * ADMISSION_THRESHOLD:
            raise self._limit_error()
        context.add_done_callback(lambda _: self._set_charge(0))  # type: ignore[arg-type]  # the stubs want a class

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, message: Any) -> None:
        """Send a message, subject to flow control. Raises ``Unavailable`` if it would exceed the limit.

        After cancellation gRPC still holds the message, so it stays charged until the RPC completes.
        """
        size_bytes = message.ByteSize() + STREAM_OVERHEAD_BYTES
        if self._buffered[self._key] + size_bytes > self._limit_bytes:
            raise self._limit_error()
        self._set_charge(size_bytes)
        await self._context.write(message)
        self._set_charge(0)

    def _set_charge(self, size_bytes: int) -> None:
        """Set this stream's buffered bytes and update the user's total."""
        if total_bytes := self._buffered.pop(self._key, 0) + size_bytes - self._charged_bytes:
            self._buffered[self._key] = total_bytes
        self._charged_bytes = size_bytes

    def _limit_error(self) -> Unavailable:
        return Unavailable(
            f"clients of {self._key[0] or 'this user'} have {self._buffered[self._key]} unread bytes on this node",
            hint="retry, or stop the clients that are not reading their events, output or files",
        )
