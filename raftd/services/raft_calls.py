"""What clients see of the Raft algorithm on one node: its latest events, and the end of its log.

A node answers from its own memory. So this also works for a node that is cut off from the others.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence

from raftd.codec.entries import decode_batch, decode_conf_change
from raftd.monitoring.raft_events import RaftEvent
from raftd.pb import admin_pb2 as pb
from raftd.raft.types import Entry, EntryType
from raftd.scheduler.commands import NameBlob, RemoveBlobName
from raftd.scheduler.merging import submission_count
from raftd.services.grpc_status import Context, served
from raftd.services.serving_member import MemberService

MAX_ENTRIES = 500
NAMED = 3
"""The content of an entry names at most this many tasks for each command."""


class RaftCalls(MemberService):
    """The calls of the Admin service that show Raft."""

    @served
    async def WatchRaft(
        self, request: pb.WatchRaftRequest, context: Context
    ) -> AsyncIterator[pb.WatchRaftResponse]:
        """Yield all events that are kept, and then new ones if the client wants to follow."""
        events, number = self._member.raft_events, 0
        while True:
            found = events.after(number)
            yield pb.WatchRaftResponse(
                node=self._member.local.name,
                started_at_ms=self._member.started_at_ms,
                since_us=events.since_us,
                now_us=events.now_us(),
                events=map(self._encode, found),
            )
            number = found[-1].number if found else number
            if not request.follow:
                return
            while not events.after(number):
                await events.changed()

    def _encode(self, event: RaftEvent) -> pb.RaftEvent:
        return pb.RaftEvent(
            number=event.number,
            time_us=event.time_us,
            term=event.term,
            event=event.kind,
            peers=event.peers,
            index=event.index,
            message=event.sentence(self._member.local.name),
        )

    @served
    async def ReadLog(self, request: pb.ReadLogRequest, context: Context) -> pb.ReadLogResponse:
        """Return the last entries of the log."""
        entries = self._member.node.last_entries(min(request.entry_count, MAX_ENTRIES))
        status = self._member.node.status()
        describe = (lambda _: "") if request.only_terms else content_of
        return pb.ReadLogResponse(
            node=self._member.local.name,
            entries=[pb.LogRow(index=one.index, term=one.term, content=describe(one)) for one in entries],
            commit_index=status.commit,
            last_index=status.last_index,
        )


def content_of(entry: Entry) -> str:
    """Return a few words about the content of a log entry, for example ``submit, occupy t17 t18``."""
    if entry.type is EntryType.CONFIGURATION:
        return "first members"
    if entry.type is EntryType.CONF_CHANGE:
        changes = decode_conf_change(entry.data) if entry.data else ()
        words = [f"{one.kind.name.replace('_', ' ').lower()} {one.name}".rstrip() for one in changes]
        return ", ".join(words) or "end of the change of members"
    if not entry.data:
        return "no-op"
    subjects: defaultdict[str, list[str]] = defaultdict(list)
    for command in decode_batch(entry.data).commands:
        task_id, name = getattr(command, "task_id", None), getattr(command, "name", "")
        if isinstance(command, NameBlob | RemoveBlobName):
            name = ""  # the name of a blob is enough to read it, and all roles may read the log
        subject = f"t{task_id}" if task_id else name
        subjects[_words(type(command).__name__)] += [subject] * submission_count(command)
    return ", ".join(_command(verb, named) for verb, named in subjects.items())


def _command(verb: str, subjects: Sequence[str]) -> str:
    """Return a command with its tasks or names. If there are many, or they have none, return their number instead."""
    if all(subjects) and len(subjects) <= NAMED:
        return " ".join((verb, *subjects))
    return verb if len(subjects) == 1 else f"{verb} ({len(subjects)})"


def _words(name: str) -> str:
    """Return the name of a command as words: ``occupy new`` for ``OccupyNew``."""
    return re.sub(r"(?<!^)(?=[A-Z])", " ", name).lower()
