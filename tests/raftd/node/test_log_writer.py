"""Tests for write ordering: what is persisted, which messages wait for it, and when the commit index is written.

``writer.write`` submits a numbered ``Ready`` to storage, and ``writer.durable(n)`` reports that storage has completed
all writes up to number n. Only then does ``drain`` make their entries visible in the log and send their replies.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, cast

from raftd.node.log_writer import LogWriter
from raftd.raft.messages import Message, RequestVoteReply
from raftd.raft.ready import Ready
from raftd.raft.types import Entry, EntryType, HardState
from raftd.storage.writer_thread import LogStore

REPLY = RequestVoteReply(sender=1, receiver=2, term=1, granted=True, pre_vote=False)


class Write(NamedTuple):
    """A write that was submitted to storage."""

    ready: int
    commit: int | None
    entry_count: int
    must_sync: bool


class CallRecorder:
    """Fake storage, log and peers that record all calls in one list.

    The list holds ``Write`` records, ``("visible", last index)`` for appends, and ``("send", message count)``.
    """

    first_index = 1

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.acknowledges = False
        """Whether another node waits until this node acknowledges the last write."""

    def submit(
        self,
        number: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        must_sync: bool,
        install: Any = None,
        acknowledges: bool = False,
    ) -> None:
        self.acknowledges = acknowledges
        if install is not None:
            self.calls.append(("install", install))
        commit = None if hard_state is None else hard_state.commit
        self.calls.append(Write(number, commit, len(entries), must_sync))

    def compaction_index(self, index: int, snapshot_catchup_entries: int, kept_bytes: int) -> int:
        return index - snapshot_catchup_entries

    def compact(self, index: int) -> None:
        self.calls.append(("compact", index))

    def restore(self, index: int, term: int) -> None:
        self.calls.append(("restore", index, term))

    def append(self, entries: Sequence[Entry]) -> None:
        if entries:
            self.calls.append(("visible", entries[-1].index))

    def send(self, messages: Sequence[Message]) -> None:
        if messages:
            self.calls.append(("send", len(messages)))

    def take_calls(self) -> list[tuple[Any, ...]]:
        calls, self.calls = self.calls, []
        return calls


def make_ready(
    number: int, *, commit: int = 0, entry: int = 0, reply: bool = False, sync: bool = False
) -> Ready:
    """Return a ``Ready`` with, optionally, a new commit index, one entry at index ``entry``, and a reply to a peer."""
    return Ready(
        number=number,
        soft_state=None,
        hard_state=HardState(term=1, vote=0, commit=commit) if commit else None,
        entries=(Entry(term=1, index=entry, type=EntryType.NORMAL, data=b"x"),) if entry else (),
        must_sync=sync or bool(entry),
        messages=(),
        messages_after_persist=(REPLY,) if reply else (),
        committed_entries=(),
        read_states=(),
        reads_dropped=(),
    )


def make_writer() -> tuple[LogWriter, CallRecorder]:
    recorder = CallRecorder()
    return LogWriter(recorder, cast("LogStore", recorder), recorder.send, lambda: 0), recorder


def drain(writer: LogWriter) -> int:
    """Process completed writes. Return the number of the last newly durable ``Ready``, or 0 if there is none."""
    number, snapshots = writer.drain_durable()
    assert snapshots == []
    return number


def test_commit_index_is_deferred_to_next_write() -> None:
    writer, recorder = make_writer()
    writer.write(make_ready(1, commit=5))
    assert recorder.take_calls() == []

    writer.write(make_ready(2, entry=6))
    assert recorder.take_calls() == [Write(ready=2, commit=5, entry_count=1, must_sync=True)]
    writer.flush_commit()
    assert recorder.take_calls() == [], "the commit index is written only once"


def test_newer_commit_index_replaces_deferred_one() -> None:
    writer, recorder = make_writer()
    writer.write(make_ready(1, commit=5))
    writer.write(make_ready(2, commit=6))
    writer.flush_commit()
    assert recorder.take_calls() == [Write(ready=2, commit=6, entry_count=0, must_sync=False)]

    writer.write(make_ready(3, commit=7))
    writer.write(make_ready(4, commit=8, entry=9))
    assert recorder.take_calls() == [Write(ready=4, commit=8, entry_count=1, must_sync=True)]


def test_entries_and_replies_wait_for_durability() -> None:
    writer, recorder = make_writer()
    writer.write(make_ready(1, entry=1, reply=True))
    writer.write(make_ready(2, entry=2, reply=True))
    assert drain(writer) == 0
    assert [type(call) for call in recorder.take_calls()] == [Write, Write]

    writer.durable(1)
    assert drain(writer) == 1
    assert recorder.take_calls() == [("visible", 1), ("send", 1)]

    writer.durable(2)
    writer.durable(1)  # late completions change nothing
    assert drain(writer) == 2
    assert recorder.take_calls() == [("visible", 2), ("send", 1)]


def test_reply_without_write_waits_only_for_earlier_writes() -> None:
    writer, recorder = make_writer()
    writer.write(make_ready(1, commit=4))
    writer.write(make_ready(2, reply=True))
    assert drain(writer) == 2
    assert recorder.take_calls() == [("send", 1)], "the commit index is still not written"

    writer.write(make_ready(3, entry=5))
    writer.write(make_ready(4, reply=True))
    assert drain(writer) == 0
    assert recorder.take_calls() == [
        Write(ready=3, commit=4, entry_count=1, must_sync=True),
        Write(ready=4, commit=None, entry_count=0, must_sync=False),
    ]

    writer.durable(4)
    assert drain(writer) == 4
    assert recorder.take_calls() == [("visible", 5), ("send", 1)]


def test_vote_is_persisted_before_reply() -> None:
    writer, recorder = make_writer()
    # To the writer, a vote is a hard state that must be synced.
    writer.write(make_ready(1, commit=1, reply=True, sync=True))
    assert drain(writer) == 0
    assert recorder.take_calls() == [Write(ready=1, commit=1, entry_count=0, must_sync=True)]
    writer.durable(1)
    assert drain(writer) == 1
    assert recorder.take_calls() == [("send", 1)]


def test_writes_with_pending_reply_are_marked_as_acknowledging() -> None:
    writer, recorder = make_writer()
    for ready, expected in (
        (make_ready(1, entry=1, reply=True), True),
        (make_ready(2, sync=True, reply=True), True),
        (make_ready(3, entry=2), False),  # no reply waits for this write
        (make_ready(4, reply=True), False),  # there is a reply, but nothing to write
    ):
        writer.write(ready)
        assert recorder.acknowledges is expected, ready
