"""The messages for clients that watch changes. Many of them must not slow down the node.

So each change is encoded once for all of them. And the more clients get messages, the more changes each message has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from raftd.codec.api import encode_change
from raftd.node.change_feed import ALL_CHANGES, Change, Page, Topic, change_topics
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.dates import Dates
from raftd.scheduler.state.replies import TaskChanged
from raftd.services import ownership

WATCH_BYTES = 1024 * 1024
"""When a message has reached this size, the other changes go into the next one. One log entry can change very many
tasks, for example if it cancels an array."""

PAUSE_S = 0.002
MAX_PAUSE_S = 0.25
"""After a message, a watch pauses for ``PAUSE_S`` for each watch that pauses now, but at most for this long. So a node
sends about 500 messages a second, whether 2 clients watch or 100."""

_MAX_CACHE_BYTES = 16 * 1024 * 1024
_CHANGE_BYTES = 1024  # about what the change itself needs


class WatchFanout:
    """What the open watches of one node share."""

    def __init__(self) -> None:
        self._cache: dict[tuple[int, bool], tuple[Change, bytes]] = {}
        """By the ``id`` of a change, and whether the data of its task are hidden. The change itself is kept, too, so
        that no other object can get its ``id``."""
        self._cache_bytes = 0
        self._paused_count = 0

    def responses(self, page: Page, topics: frozenset[Topic], dates: Dates) -> Iterator[pb.WatchResponse]:
        """Yield what the caller watches and may see of a page, as messages of limited size.

        The changes of one entry may be spread over several messages. Then ``next_index`` is the index of that entry, so
        a client that reconnects gets all changes of the entry again.
        """
        changes, is_restricted = page.changes, ownership.is_restricted()
        if ALL_CHANGES not in topics:
            changes = tuple([change for change in changes if not topics.isdisjoint(change_topics(change))])
        data, gap = bytearray(), page.gap
        for change in changes:
            if len(data) >= WATCH_BYTES:
                yield _response(data, change.index, gap)
                data, gap = bytearray(), False
            is_hidden = (
                is_restricted and isinstance(change, TaskChanged) and ownership.is_hidden(change.task.spec)
            )
            data += (self._cache.get((id(change), is_hidden)) or self._encode(change, is_hidden, dates))[1]
        if data or gap:
            yield _response(data, page.next_index, gap)

    async def pause(self) -> None:
        """Let changes gather for the next message of a watch that has sent all earlier ones."""
        self._paused_count += 1
        try:
            await asyncio.sleep(min(self._paused_count * PAUSE_S, MAX_PAUSE_S))
        finally:
            self._paused_count -= 1
            if not self._paused_count:  # usually all watches have sent these changes
                self._cache, self._cache_bytes = {}, 0

    def _encode(self, change: Change, is_hidden: bool, dates: Dates) -> tuple[Change, bytes]:
        if self._cache_bytes > _MAX_CACHE_BYTES:
            self._cache, self._cache_bytes = {}, 0
        visible = change
        if is_hidden and isinstance(change, TaskChanged):  # without its message, which can quote the output
            visible = TaskChanged(
                change.index, change.time_ms, change.change, ownership.redact(change.task), change.node
            )
        data = pb.WatchResponse(changes=[encode_change(visible, dates)]).SerializeToString()
        self._cache_bytes += len(data) + _CHANGE_BYTES
        entry = self._cache[id(change), is_hidden] = change, data
        return entry


def _response(data: bytearray, next_index: int, gap: bool) -> pb.WatchResponse:
    """Return the changes of several encoded messages as one. In protobuf, joined encodings are a valid encoding."""
    response = pb.WatchResponse(next_index=next_index, gap=gap)
    response.MergeFromString(bytes(data))
    return response
