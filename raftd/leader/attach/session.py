"""The session of one attached executor, and the conversion of its messages into commands."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Collection, Iterable

from raftd.errors import RaftdError, Unavailable
from raftd.scheduler.reads.queries import assignment
from raftd.scheduler.state.attach import Assignment, AttachDown, AttemptProgress, Hello
from raftd.scheduler.state.model import FencingToken, Task, encoded_bytes
from raftd.security.attempt_tokens import derive_token

COMMIT_TIMEOUT_S = 30.0
MAX_PER_MESSAGE = 256
MESSAGE_BYTES = 1024 * 1024
"""The maximum size of a message, unless a single assignment is larger.

gRPC refuses messages over its own limit. That would end the stream, and each new stream would fail with the same
message.
"""

MAX_QUEUED_MESSAGES = 4096
"""The maximum number of messages that wait for an executor.

If there are more, the stream ends, and the executor must open a new one.
"""

MAX_HANDLERS = 64
"""How many heartbeats and results of one executor are handled at the same time. Further ones wait in its stream."""

MAX_PROGRESS_CHARS = 200


class Session:
    """The stream of one executor. Its queues are limited, so an executor cannot fill this node's memory.

    Attributes:
        hello: the executor's first message.
        invitation: the id of the invitation in its certificate; empty for a member.
        ends_at_ms: the cluster time at which the worker ends by itself; 0 means never.
        registered: whether the node has registered in the replicated state with the incarnation (start number) in
            ``hello``. Before that, it receives no tasks.
        confirmed: whether the executor has answered the leader's first message (the Welcome), so both directions work.
        leaving: whether the node is shutting down. It still reports results, but refuses new tasks.
        error: the reason why the stream ends; None while it is open.
        progress: the last reported progress of the attempts that it runs.
        waiting: the attempts that wait for other tasks.
        waiting_lock: a lock, which is held while ``waiting`` is written to the log.
        last_heard_ms: monotonic time of its last message.
        previous_heard_ms: the same for the earlier session of this node; None if this leader knows of none.
        oom_reported_ms: monotonic time at which the leader last wrote to the log that the executor's machine is out of
            memory; None if never.
        work: the asyncio tasks that handle the executor's messages.
    """

    def __init__(self, hello: Hello) -> None:
        self.hello = hello
        self.invitation = ""
        self.ends_at_ms = 0
        self.registered = False
        self.confirmed = False
        self.leaving = False
        self.error: RaftdError | None = None
        self.progress: dict[FencingToken, AttemptProgress] = {}
        self.waiting: tuple[FencingToken, ...] = ()
        self.waiting_lock = asyncio.Lock()
        self.last_heard_ms = 0
        self.previous_heard_ms: int | None = None
        self.oom_reported_ms: int | None = None
        self.handlers: set[asyncio.Task[None]] = set()
        self._queue: deque[AttachDown] = deque()
        self._wake = asyncio.Event()
        self._closed = asyncio.Event()

    @property
    def attached(self) -> bool:
        """Whether the executor can receive and start tasks."""
        return self.registered and self.confirmed and not self.leaving and self.error is None

    def push(self, message: AttachDown) -> None:
        """Queue a message for the executor."""
        if len(self._queue) >= MAX_QUEUED_MESSAGES:
            self.close(Unavailable(f"{self.hello.name} does not read its messages"))
            return
        self._queue.append(message)
        self._wake.set()

    def assignment(self, task: Task) -> Assignment:
        """Return the assignment for the current attempt of a task on this executor, with its access token."""
        attempt = task.attempts[-1]
        return assignment(task, derive_token(self.hello.secret, attempt.seal, task.id, attempt.token))

    def push_starts(self, assignments: Iterable[Assignment]) -> None:
        """Queue new attempts, in messages of limited size."""
        batch: list[Assignment] = []
        size = 0
        for start in assignments:
            item_bytes = assignment_bytes(start)
            if batch and (len(batch) == MAX_PER_MESSAGE or size + item_bytes > MESSAGE_BYTES):
                self.push(AttachDown(start=tuple(batch)))
                batch, size = [], 0
            batch.append(start)
            size += item_bytes
        if batch:
            self.push(AttachDown(start=tuple(batch)))

    async def next(self) -> AttachDown | None:
        """Wait for the next message; return None when the session has ended.

        Queued messages are merged into one if that does not change their meaning.
        """
        while not self._queue and self.error is None:
            self._wake.clear()
            await self._wake.wait()
        return self._coalesce() if self.error is None else None

    def close(self, error: RaftdError) -> None:
        """End the stream with this error. Only the first error counts."""
        if self.error is None:
            self.error = error
            self._closed.set()
            self._wake.set()

    async def wait_closed(self) -> RaftdError:
        """Wait for the end of the stream; return the reason."""
        await self._closed.wait()
        assert self.error is not None, "set before the event"
        return self.error

    async def wait_for_capacity(self) -> None:
        """Wait until fewer than ``MAX_HANDLERS`` messages are being handled."""
        while len(self.handlers) >= MAX_HANDLERS:
            await asyncio.wait(tuple(self.handlers), return_when=asyncio.FIRST_COMPLETED)

    def update_progress(self, current: Collection[FencingToken], progress: Iterable[AttemptProgress]) -> None:
        """Replace the progress of the attempts. Attempts that are not in ``current`` are ignored."""
        self.progress = {
            report.token: AttemptProgress(
                report.token, _clamp_fraction(report.fraction), report.message[:MAX_PROGRESS_CHARS]
            )
            for report in progress
            if report.token in current
        }

    def _coalesce(self) -> AttachDown:
        message = self._queue.popleft()
        size = message_bytes(message)
        while (
            self._queue and len(message.start) + len(message.stop) + len(message.recorded) < MAX_PER_MESSAGE
        ):
            following = self._queue[0]
            size += message_bytes(following)
            if size > MESSAGE_BYTES or following.welcome is not None:
                break
            if message.renewal and following.renewal:
                break
            if message.stop and (following.start or following.renewal):
                break  # the executor would handle these parts before the stop
            self._queue.popleft()
            message = AttachDown(
                welcome=message.welcome,
                renewal=following.renewal or message.renewal,
                start=message.start + following.start,
                stop=message.stop + following.stop,
                recorded=message.recorded + following.recorded,
            )
        return message


def assignment_bytes(assignment: Assignment) -> int:
    """Return the approximate size of an assignment in a message. It is at most three times as large."""
    payload_bytes = 0 if assignment.payload_ref is None else assignment.payload_ref.size_bytes
    return encoded_bytes(assignment) + payload_bytes


def message_bytes(message: AttachDown) -> int:
    """Return the approximate size of a message."""
    assignments = message.start if message.welcome is None else (*message.welcome.desired, *message.start)
    return 64 + sum(map(assignment_bytes, assignments)) + 32 * (len(message.recorded) + len(message.stop))


def _clamp_fraction(fraction: float) -> float:
    """Return the reported progress, limited to the range from 0 to 1; -1 for unknown progress (negative or NaN)."""
    if fraction > 1:
        return 1.0
    return fraction if fraction >= 0 else -1.0
