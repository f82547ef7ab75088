"""Per-follower replication progress and flow control."""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

from raftd.raft.log import Log
from raftd.raft.types import InvariantViolation


class ProgressState(enum.Enum):
    """How the leader replicates to a follower.

    - PROBE: the leader is searching for the index where the logs match, with one append at a time.
    - REPLICATE: the leader has found it and pipelines appends, up to the limits of ``Inflights``.
    - SNAPSHOT: the follower needs compacted entries. Appends are paused until the snapshot transfer completes or fails.
    - LOST: the follower has lost acknowledged entries, and possibly votes. Its replies are ignored, and it receives
      only heartbeats. The operator must replace it.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"
    LOST = "lost"


class ProgressEvent(enum.StrEnum):
    """Events that change a follower's ``ProgressState``."""

    ACKNOWLEDGED = "acknowledged"
    REJECTED = "rejected an append"
    UNREACHABLE = "messages to it were lost"
    COMPACTED = "lacks old entries"
    STREAM_ENDED = "its stream has ended"
    LOST_ENTRIES = "lost entries"


@dataclass(frozen=True, slots=True)
class ProgressChange:
    """A state transition: the valid source states and the target state."""

    before: tuple[ProgressState, ...]
    after: ProgressState


PROGRESS_CHANGES: Mapping[ProgressEvent, ProgressChange] = {
    ProgressEvent.ACKNOWLEDGED: ProgressChange(
        (ProgressState.PROBE, ProgressState.SNAPSHOT), ProgressState.REPLICATE
    ),
    ProgressEvent.REJECTED: ProgressChange((ProgressState.REPLICATE,), ProgressState.PROBE),
    ProgressEvent.UNREACHABLE: ProgressChange((ProgressState.REPLICATE,), ProgressState.PROBE),
    ProgressEvent.COMPACTED: ProgressChange(
        (ProgressState.PROBE, ProgressState.REPLICATE), ProgressState.SNAPSHOT
    ),
    ProgressEvent.STREAM_ENDED: ProgressChange((ProgressState.SNAPSHOT,), ProgressState.PROBE),
    ProgressEvent.LOST_ENTRIES: ProgressChange(
        (ProgressState.PROBE, ProgressState.REPLICATE, ProgressState.SNAPSHOT), ProgressState.LOST
    ),
}


class Progress:
    """A follower's progress as seen by the leader.

    Invariants: match_index < next_index. Within a term, match_index never decreases, except that it is reset to 0 if
    the follower loses entries.

    Until the follower replies in this term, it is sent no entry or snapshot from an older term: probing starts at an
    entry from this term, and a snapshot that replaces the probe covers that entry. Recovery from a torn write depends
    on this (docs/internals/raft.md#torn-writes-and-the-term).
    """

    __slots__ = (
        "acked_round", "acknowledged", "inflights", "is_learner", "match_index", "next_index", "pending_snapshot",
        "probe_sent", "recent_active", "sent_commit", "state", "wanted_commit", "watched",
    )  # fmt: skip

    def __init__(self, next_index: int, inflights: Inflights, is_learner: bool) -> None:
        self.state = ProgressState.PROBE
        self.match_index = 0
        """The follower has persisted the leader's log up to this index."""
        self.acknowledged = (0, 0)
        """The (index, term) of the last acknowledged entry, which the follower must keep until the leader changes.

        It is not updated for an entry that the leader has already compacted, because its term is no longer known.
        """
        self.next_index = next_index
        """The index of the next entry to send."""
        self.inflights = inflights
        self.is_learner = is_learner
        self.pending_snapshot = 0
        """The last index of the in-flight snapshot; 0 unless the state is SNAPSHOT."""
        self.probe_sent = False
        """Whether probing is paused until the follower replies to the last probe or to a heartbeat."""
        self.recent_active = False
        """Whether the follower has replied since the last quorum check."""
        self.acked_round = 0
        """The latest read round (see ``reads``) that the follower has acknowledged."""
        self.sent_commit = 0
        """The highest commit index sent to the follower, tracked to avoid redundant updates."""
        self.wanted_commit = 0
        """The index that a follower read is blocked on. Its commit is announced immediately."""
        self.watched = False
        """Whether clients are watching the follower, in which case every commit is announced immediately."""

    def _transition(self, event: ProgressEvent) -> None:
        """Change state, clear the in-flight window, and resume after the last acknowledged entry."""
        change = PROGRESS_CHANGES[event]
        if self.state not in change.before:
            raise InvariantViolation(f"invalid event {event.value!r} in follower state {self.state.value}")
        self.state = change.after
        self.next_index = self.match_index + 1
        self.pending_snapshot = 0
        self.probe_sent = False
        if change.after is not ProgressState.REPLICATE:
            self.sent_commit = 0
        self.inflights.clear()

    def unreachable(self) -> bool:
        """Fall back from REPLICATE to PROBE, since appends may have been lost. Return False in any other state."""
        if self.state is not ProgressState.REPLICATE:
            return False
        self._transition(ProgressEvent.UNREACHABLE)
        return True

    def become_snapshot(self, index: int) -> None:
        """Pause appends while a snapshot up to ``index`` is in flight."""
        self._transition(ProgressEvent.COMPACTED)
        self.pending_snapshot = index

    def snapshot_reported(self, arrived: bool) -> None:
        """Return to PROBE after a snapshot transfer.

        Probing resumes after the snapshot if it arrived, and otherwise after ``match_index``. It stays paused until the
        follower replies, since the follower may still be installing the snapshot or the connection may still be down.
        """
        if self.state is ProgressState.SNAPSHOT:
            installed = self.pending_snapshot if arrived else 0
            self._transition(ProgressEvent.STREAM_ENDED)
            self.next_index = max(self.match_index, installed) + 1
            self.probe_sent = True

    def acknowledge(self, index: int, log: Log) -> bool:
        """Record an acknowledgement up to ``index``, and return whether ``match_index`` advanced.

        If the follower can now catch up from the log, replication resumes without waiting for an in-flight snapshot.
        """
        advanced = index > self.match_index
        if advanced:
            self.match_index = index
            term = log.term(index)
            if term is not None:
                self.acknowledged = (index, term)
            self.next_index = max(self.next_index, index + 1)
            self.probe_sent = False
        if self.state is ProgressState.REPLICATE:
            self.inflights.free_to(index)
        elif index >= max(self.match_index, min(self.pending_snapshot, log.first_index - 1)):
            self._transition(ProgressEvent.ACKNOWLEDGED)
        return advanced

    def lost_entries(self) -> None:
        """Record that the follower has lost acknowledged entries. It no longer counts toward a quorum."""
        self.match_index = self.acked_round = 0
        self.recent_active = False
        self._transition(ProgressEvent.LOST_ENTRIES)

    def reject(self, rejected_index: int, agree_at_most: int) -> bool:
        """Handle a rejected append, and return whether to send a new probe. Stale rejections are ignored.

        Args:
            rejected_index: the index of the entry that the follower is missing; greater than ``match_index``.
            agree_at_most: the highest index at which the logs may match.
        """
        if self.state is ProgressState.REPLICATE:
            if rejected_index >= self.next_index:
                return False
            self._transition(ProgressEvent.REJECTED)
            self.inflights.rejected()
            return True
        if self.state is ProgressState.SNAPSHOT or rejected_index != self.next_index - 1:
            return False
        self.next_index = max(min(rejected_index, agree_at_most + 1), self.match_index + 1)
        self.probe_sent = False
        return True


class Inflights:
    """A sliding window of unacknowledged appends to one follower, limited by count and bytes.

    Acknowledgements are cumulative. A rejection halves the count limit, and each acknowledged append raises it by one.
    This prevents a message storm on a network that reorders messages, where every append that overtakes another is
    rejected and would make the leader resend the whole window.
    """

    __slots__ = ("_window", "bytes", "count_limit", "max_bytes", "max_count")

    def __init__(self, max_count: int, max_bytes: int) -> None:
        self.max_count = max_count
        self.max_bytes = max_bytes
        self.count_limit = max_count
        """The current window size, between 1 and ``max_count``."""
        self.bytes = 0
        self._window: deque[tuple[int, int]] = deque()

    def __len__(self) -> int:
        return len(self._window)

    def is_full(self) -> bool:
        """Return whether the window is full. The byte limit is soft: the append that crosses it is still sent."""
        return len(self._window) >= self.count_limit or self.bytes >= self.max_bytes

    def add(self, last_index: int, size_bytes: int) -> None:
        """Track an append. ``last_index`` must increase with every call."""
        self._window.append((last_index, size_bytes))
        self.bytes += size_bytes

    def free_to(self, index: int) -> None:
        """Free the appends acknowledged up to ``index``."""
        window = self._window
        while window and window[0][0] <= index:
            self.bytes -= window.popleft()[1]
            self.count_limit = min(self.count_limit + 1, self.max_count)

    def rejected(self) -> None:
        """Halve the window after a rejection."""
        self.count_limit = max(1, self.count_limit // 2)

    def clear(self) -> None:
        """Discard all in-flight appends, which will be resent."""
        self._window.clear()
        self.bytes = 0
