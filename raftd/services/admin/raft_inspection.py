"""Raft introspection: a node's recent events and the tail of its log.

Both are served from local memory, so they remain available on a partitioned node.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftd.codec.entry_summary import summarize_entry
from raftd.monitoring.raft_events import RaftEvent
from raftd.pb import admin_pb2 as pb
from raftd.rpc.grpc_status import Context, rpc_handler
from raftd.services.member_service import MemberService

MAX_ENTRIES = 500


class RaftInspectionMixin(MemberService):
    """The Admin service's Raft inspection RPCs."""

    @rpc_handler
    async def WatchRaft(
        self, request: pb.WatchRaftRequest, context: Context
    ) -> AsyncIterator[pb.WatchRaftResponse]:
        """Stream the retained events and, with ``follow``, new ones as they occur."""
        events, cursor = self._member.raft_events, 0
        while True:
            batch = events.after(cursor)
            yield pb.WatchRaftResponse(
                node=self._member.local.name,
                started_at_ms=self._member.started_at_ms,
                since_us=events.since_us,
                now_us=events.now_us(),
                events=map(self._encode, batch),
            )
            cursor = batch[-1].number if batch else cursor
            if not request.follow:
                return
            while not events.after(cursor):
                await events.changed()

    def _encode(self, event: RaftEvent) -> pb.RaftEvent:
        return pb.RaftEvent(
            number=event.number,
            time_us=event.time_us,
            term=event.term,
            event=event.kind,
            peers=event.peers,
            index=event.index,
            message=event.describe(self._member.local.name),
        )

    @rpc_handler
    async def ReadRaftLog(self, request: pb.ReadRaftLogRequest, context: Context) -> pb.ReadRaftLogResponse:
        """Return the tail of the log."""
        entries = self._member.node.last_entries(min(request.entry_count, MAX_ENTRIES))
        status = self._member.node.status()
        describe = (lambda _: "") if request.only_terms else summarize_entry
        return pb.ReadRaftLogResponse(
            node=self._member.local.name,
            entries=[
                pb.RaftLogEntry(index=entry.index, term=entry.term, content=describe(entry))
                for entry in entries
            ],
            commit_index=status.commit,
            last_index=status.last_index,
        )
