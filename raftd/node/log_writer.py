"""Write the output of the Raft core (``Ready``) to disk, and send the messages that must wait for the write.

These are steps 2 and 3 of ``raftd.raft.ready``. If only the commit index has changed, it is not written at once, but
together with the next entries or at the next tick.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from raftd.node.protocols import ReceivedSnapshot, Storage
from raftd.raft.messages import Message
from raftd.raft.ready import Ready
from raftd.raft.types import HardState
from raftd.storage.writer_thread import LogStore


class LogWriter:
    """Writes the output of the core to disk, and keeps track of what is durable.

    Args:
        storage: writes the log and the hard state.
        view: a copy in memory of the log entries that are on disk.
        send: sends messages that had to wait for a write.
        now_ms: returns monotonic time.
    """

    def __init__(
        self,
        storage: Storage,
        view: LogStore,
        send: Callable[[Sequence[Message]], None],
        now_ms: Callable[[], int],
    ) -> None:
        self._storage = storage
        self._view = view
        self._send = send
        self._now_ms = now_ms
        self._writing: deque[tuple[Ready, ReceivedSnapshot | None, int]] = deque()
        self._durable_number = 0
        """``Ready.number`` of the last ``Ready`` that the storage has written."""
        self._unwritten_number = 0
        """``Ready.number`` of the last ``Ready`` that was not given to the storage, because it has nothing to write.

        If an earlier write is in progress, such a ``Ready`` is given to the storage, too. It then waits for that write.
        """
        self._unwritten_commit: tuple[int, HardState] | None = None

    def durable(self, number: int) -> None:
        """Record that all writes up to this ``Ready.number`` are on disk. Only the storage thread may call this."""
        self._durable_number = max(self._durable_number, number)

    @property
    def in_progress(self) -> bool:
        """Whether there are writes that ``take_durable`` has not handled yet."""
        return bool(self._writing)

    @property
    def has_durable(self) -> bool:
        """Whether a write has reached the disk since the last call of ``take_durable``."""
        return bool(self._writing) and self._writing[0][0].number <= self._durable_number

    def take_durable(self) -> tuple[int, list[ReceivedSnapshot]]:
        """Let the core read the entries that are on disk now, and send the messages that waited for these entries.

        Returns:
            The last ``Ready.number`` that is on disk now (0 if none is new), and the snapshots to apply now, in order.
        """
        last_number = 0
        installed: list[ReceivedSnapshot] = []
        durable_number = max(self._durable_number, self._unwritten_number)
        while self._writing and self._writing[0][0].number <= durable_number:
            ready, received, _ = self._writing.popleft()
            if received is not None:
                snapshot = received.announcement.snapshot
                self._view.restore(snapshot.index, snapshot.term)
                installed.append(received)
            self._view.append(ready.entries)
            self._send(ready.messages_after_persist)
            last_number = ready.number
        return last_number, installed

    @property
    def oldest_ms(self) -> int:
        """The age of the oldest write in progress; 0 if there is none."""
        return self._now_ms() - self._writing[0][2] if self._writing else 0

    def compact(self, covered: int, kept_entries: int, kept_bytes: int) -> None:
        """Delete the log entries up to the index ``covered``, except for the newest ones.

        The deleted entries disappear from memory at once, and from the disk a little later.
        """
        index = self._view.compaction_index(covered, kept_entries, kept_bytes)
        if index >= self._view.first_index:
            self._view.compact(index)
            self._storage.compact(index)

    def write(self, ready: Ready, received: ReceivedSnapshot | None = None) -> None:
        """Start to write an output of the core, if it contains anything to write.

        Args:
            ready: the output.
            received: the snapshot that the output installs; None if it installs none.
        """
        if ready.entries or ready.must_sync or ready.messages_after_persist:
            hard_state = ready.hard_state
            if hard_state is None and self._unwritten_commit is not None:
                hard_state = self._unwritten_commit[1]
            self._unwritten_commit = None
            self._writing.append((ready, received, self._now_ms()))
            if not ready.entries and not ready.must_sync and len(self._writing) == 1:
                # Send the messages of this output at once: they do not depend on a write, and no earlier write is in
                # progress. A new commit index is written later.
                self._unwritten_commit = None if hard_state is None else (ready.number, hard_state)
                self._unwritten_number = ready.number
            else:
                self._storage.submit(
                    ready.number,
                    hard_state,
                    ready.entries,
                    ready.must_sync,
                    install=None if received is None else received.file,
                    acknowledges=ready.must_sync and bool(ready.messages_after_persist),
                )
        elif ready.hard_state is not None:
            self._unwritten_commit = (ready.number, ready.hard_state)

    def flush_commit(self) -> None:
        """Write the commit index now, if it is not on disk yet."""
        if self._unwritten_commit is not None:
            number, hard_state = self._unwritten_commit
            self._unwritten_commit = None
            self._storage.submit(number, hard_state, (), False)
