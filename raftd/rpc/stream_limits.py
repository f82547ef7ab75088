"""Limits the bytes that wait in the streams of one client, because it does not read them.

A write returns when the client has room for the message. Until then, the message needs about five times its size: the
handler and gRPC keep several copies. gRPC cannot take it back, not even if the handler ends. So the limit applies
before a write: the stream ends with ``Unavailable`` instead, and the client continues as after a lost connection.

A stream counts nothing while no message is on its way. So each loop that passes messages on must delete its variable
before it waits for the next one: otherwise each idle stream would keep its last message.

Nodes use the other port, which has no such limit.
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
"""The separate limit for the results, output and files of a caller that can run tasks. It is enough for 200 foreground
runs with slow readers, whose messages have 256 KiB."""

_DATA_CALLS = ("Scheduler/Run", "Scheduler/Logs", "Blobs/Get", "Admin/Backup")

START_SHARE = 7 / 8
"""New streams are refused above this part of a limit. Otherwise they would end downloads, which then begin again."""

STREAM_BYTES = 8 * 1024
"""What a waiting message counts in addition to its size, for the state of its stream."""


class CountedStream:
    """The context of a streaming call, which counts the message that is being written.

    Args:
        unread: the bytes that wait in all streams of the port, by owner and by whether they are data.

    Raises:
        Unavailable: too many bytes wait for this caller already.
    """

    def __init__(
        self, context: Context, method: str, caller: Principal, unread: Counter[tuple[str, bool]]
    ) -> None:
        is_data = method.endswith(_DATA_CALLS) and caller.role is not AccessRole.VIEWER
        # An attempt counts for its owner. Otherwise each task of a submitter would get a share of its own.
        self._key = caller.owner if caller.has_name else caller.user, is_data
        self._limit_bytes = MAX_UNREAD_DATA_BYTES if is_data else MAX_UNREAD_BYTES
        self._context = context
        self._unread = unread
        self._counted_bytes = 0
        if unread[self._key] > self._limit_bytes * START_SHARE:
            raise self._refusal()
        context.add_done_callback(lambda _: self._count(0))  # type: ignore[arg-type]  # the stubs want a class

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, message: Any) -> None:
        """Send a message, and wait until the client has room for it. Raises Unavailable.

        If this is cancelled, gRPC still has the message. So it counts until the call is over.
        """
        size_bytes = message.ByteSize() + STREAM_BYTES
        if self._unread[self._key] + size_bytes > self._limit_bytes:
            raise self._refusal()
        self._count(size_bytes)
        await self._context.write(message)
        self._count(0)

    def _count(self, size_bytes: int) -> None:
        """Record how many bytes wait in this stream now."""
        if total_bytes := self._unread.pop(self._key, 0) + size_bytes - self._counted_bytes:
            self._unread[self._key] = total_bytes
        self._counted_bytes = size_bytes

    def _refusal(self) -> Unavailable:
        return Unavailable(
            f"programs and tasks of {self._key[0] or 'this user'} have not read {self._unread[self._key]} bytes that "
            "this node is sending to them",
            try_="try again, or end the programs that do not read their events, output or files",
        )
