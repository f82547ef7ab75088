"""Tests for write ordering: what is persisted, which messages wait for it, and when the commit index is written."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from raftd.node.log_writer import LogWriter
from raftd.raft.messages import Message, RequestVoteReply
from raftd.raft.ready import Ready
from raftd.raft.types import Entry, EntryType, HardState
from raftd.storage.writer_thread import LogStore

REPLY = RequestVoteReply(sender=1, receiver=2, term=1, granted=True, pre_vote=False)


class CallRecorder:
    """Fake storage, log and peers that record all calls in one list."""

    def __init__(self) -> None:
        self.told: list[tuple[Any, ...]] = []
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
            self.told.append(("install", install))
        self.told.append(("submit", number, hard_state and hard_state.commit, len(entries), must_sync))

    first_index = 1

    def compaction_index(self, index: int, snapshot_catchup_entries: int, kept_bytes: int) -> int:
        return index - snapshot_catchup_entries

    def compact(self, index: int) -> None:
        self.told.append(("compact", index))

    def restore(self, index: int, term: int) -> None:
        self.told.append(("restore", index, term))

    def append(self, entries: Sequence[Entry]) -> None:
        if entries:
            self.told.append(("visible", entries[-1].index))

    def send(self, messages: Sequence[Message]) -> None:
        if messages:
            self.told.append(("send", len(messages)))

    def taken(self) -> list[tuple[Any, ...]]:
        told, self.told = self.told, []
        return told


def make_ready(
    number: int, *, commit: int = 0, entry: int = 0, held: bool = False, sync: bool = False
) -> Ready:
    return Ready(
        number=number,
        soft_state=None,
        hard_state=HardState(1, 0, commit) if commit else None,
        entries=(Entry(1, entry, EntryType.NORMAL, b"x"),) if entry else (),
        must_sync=sync or bool(entry),
        messages=(),
        messages_after_persist=(REPLY,) if held else (),
        committed_entries=(),
        read_states=(),
        reads_dropped=(),
    )


def make_writer() -> tuple[LogWriter, CallRecorder]:
    recorder = CallRecorder()
    return LogWriter(recorder, cast("LogStore", recorder), recorder.send, lambda: 0), recorder


def test_a_commit_index_alone_waits_for_the_next_write() -> None:
    writes, recorder = make_writer()
    writes.write(make_ready(1, commit=5))
    assert recorder.taken() == []
    writes.write(make_ready(2, entry=6))
    assert recorder.taken() == [("submit", 2, 5, 1, True)]
    writes.flush_commit()
    assert recorder.taken() == [], "once"


def test_a_newer_commit_index_replaces_the_waiting_one() -> None:
    writes, recorder = make_writer()
    writes.write(make_ready(1, commit=5))
    writes.write(make_ready(2, commit=6))
    writes.flush_commit()
    assert recorder.taken() == [("submit", 2, 6, 0, False)]
    writes.write(make_ready(3, commit=7))
    writes.write(make_ready(4, commit=8, entry=9))
    assert recorder.taken() == [("submit", 4, 8, 1, True)]


def test_nothing_is_visible_or_sent_before_its_write_is_durable() -> None:
    writes, recorder = make_writer()
    writes.write(make_ready(1, entry=1, held=True))
    writes.write(make_ready(2, entry=2, held=True))
    assert writes.drain_durable() == (0, [])
    assert [told[0] for told in recorder.taken()] == ["submit", "submit"]
    writes.durable(1)
    assert writes.drain_durable() == (1, [])
    assert recorder.taken() == [("visible", 1), ("send", 1)]
    writes.durable(2)
    writes.durable(1)  # late completions change nothing
    assert writes.drain_durable() == (2, [])
    assert recorder.taken() == [("visible", 2), ("send", 1)]


def test_messages_that_need_no_write_are_sent_at_once_unless_a_write_is_in_progress() -> None:
    writes, recorder = make_writer()
    writes.write(make_ready(1, commit=4))
    writes.write(make_ready(2, held=True))
    assert writes.drain_durable() == (2, [])
    assert recorder.taken() == [("send", 1)], "the commit index is still not written"
    writes.write(make_ready(3, entry=5))
    writes.write(make_ready(4, held=True))
    assert writes.drain_durable() == (0, [])
    assert recorder.taken() == [("submit", 3, 4, 1, True), ("submit", 4, None, 0, False)]
    writes.durable(4)
    assert writes.drain_durable() == (4, [])
    assert recorder.taken() == [("visible", 5), ("send", 1)]


def test_a_vote_waits_for_its_write() -> None:
    writes, recorder = make_writer()
    writes.write(make_ready(1, commit=1, held=True, sync=True))
    assert writes.drain_durable() == (0, [])
    assert recorder.taken() == [("submit", 1, 1, 0, True)]
    writes.durable(1)
    assert writes.drain_durable() == (1, [])
    assert recorder.taken() == [("send", 1)]


def test_the_storage_learns_which_writes_are_acknowledged() -> None:
    writes, recorder = make_writer()
    for ready, told in (
        (make_ready(1, entry=1, held=True), True),
        (make_ready(2, sync=True, held=True), True),
        (make_ready(3, entry=2), False),  # no reply waits for this write
        (make_ready(4, held=True), False),  # there is a reply, but nothing to write
    ):
        writes.write(ready)
        assert recorder.acknowledges is told, ready
