"""A fake executor, connected to a leader in the same process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from raftd.errors import RaftdError
from raftd.scheduler.attach.messages import (
    Assignment,
    AttachDown,
    AttachUp,
    AttemptFinished,
    AttemptLease,
    Heartbeat,
    Hello,
)
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.records import FencingToken
from tests.raftd.node.cluster import Member


class FakeExecutor:
    """Sends scripted messages and records what it receives."""

    def __init__(self, name: str, store_id: int, *, incarnation: int = 1, slots: int = 1) -> None:
        self.hello = Hello(
            store_id,
            name,
            incarnation,
            "voter",
            slots,
            {},
            ("noop", "sleep"),
            "127.0.0.1:1",
            (),
        )
        self.desired: tuple[Assignment, ...] = ()
        self.started: dict[FencingToken, Assignment] = {}
        self.stopped: list[FencingToken] = []
        self.recorded: set[FencingToken] = set()
        self.dropped: list[FencingToken] = []
        self.renewals: list[int] = []
        self.leases: tuple[AttemptLease, ...] = ()
        self.auto_heartbeat = False
        self.welcomed = False
        self.error: RaftdError | None = None
        self.on_message: Callable[[AttachDown], None] = lambda _: None
        self.reading = asyncio.Event()
        """While this is cleared, the leader's writes block, as on a slow link."""
        self.reading.set()
        self._outbox: asyncio.Queue[AttachUp | None] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None

    def attach(self, member: Member, *, hello_only: bool = False) -> FakeExecutor:
        """Open a stream to a member. If ``hello_only``, send nothing after the Hello."""
        self._outbox = asyncio.Queue()
        self.error = None
        self.welcomed = False
        self._outbox.put_nowait(AttachUp(hello=self.hello))
        if not hello_only:
            self.heartbeat(1)
        self._task = asyncio.create_task(self._run(member))
        return self

    async def detach(self) -> None:
        """Close the stream and wait for the session to end."""
        self._outbox.put_nowait(None)
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    def send(self, message: AttachUp) -> None:
        """Send an arbitrary message."""
        self._outbox.put_nowait(message)

    def heartbeat(self, sequence: int) -> None:
        """Send a heartbeat to request a lease renewal."""
        self._outbox.put_nowait(AttachUp(heartbeat=Heartbeat(sequence)))

    def leave(self) -> None:
        """Report that the executor is shutting down."""
        self._outbox.put_nowait(AttachUp(leaving=True))

    def finish(self, assignment: Assignment, outcome: AttemptOutcome, result: bytes | None = None) -> None:
        """Report a finished attempt."""
        finished = AttemptFinished(
            assignment.task_id, assignment.attempt, assignment.token, outcome, None, result, (), 1, 2
        )
        self._outbox.put_nowait(AttachUp(finished=(finished,)))

    async def _incoming(self) -> AsyncIterator[AttachUp]:
        while (message := await self._outbox.get()) is not None:
            yield message

    async def _on_message(self, message: AttachDown) -> None:
        self.on_message(message)
        await self.reading.wait()
        if message.welcome is not None:
            self.welcomed = True
            self.desired = message.welcome.desired
            self.started.update({assignment.token: assignment for assignment in message.welcome.desired})
        if message.renewal is not None:
            self.renewals.append(message.renewal.sequence)
            self.leases = message.renewal.attempts
            if self.auto_heartbeat:
                asyncio.get_running_loop().call_later(0.02, self.heartbeat, message.renewal.sequence + 1)
        self.started.update({assignment.token: assignment for assignment in message.start})
        self.stopped.extend(stop.token for stop in message.stop)
        self.recorded.update(message.recorded)
        self.dropped += message.dropped

    async def _run(self, member: Member) -> None:
        try:
            await member.sessions.serve(self._incoming(), self._on_message)
        except RaftdError as error:
            self.error = error
