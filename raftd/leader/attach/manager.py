"""The leader's end of the Attach streams, with one session per executor (docs/internals/attach.md).

A session sends an executor only what the applied state assigns to its node, and converts its reports into commands.
Every value that an executor sends is limited before it reaches the log: if the log refused it, the executor would
send it again and again.

A stream begins with a Hello of the executor and a Welcome of the leader. The executor counts as attached only after it
has answered the Welcome with a heartbeat, because then both directions work. Before that it is not registered, and
receives no tasks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from raftd.errors import IncarnationLost, InvalidRequest, NoLeader, RaftdError, StoreRemoved, Unavailable
from raftd.leader.attach.admission import AdmissionControl
from raftd.leader.attach.results import ResultRecorder, assigned_tokens, to_cluster_time
from raftd.leader.attach.session import COMMIT_TIMEOUT_S, MESSAGE_BYTES, Session, assignment_bytes
from raftd.leader.leases import NodeLeases
from raftd.node.member_context import MemberContext
from raftd.scheduler.reads.queries import assignments
from raftd.scheduler.state.attach import Assignment, AttachDown, AttachUp, Heartbeat, Renewal, Stop, Welcome
from raftd.scheduler.state.capacity import total_capacity
from raftd.scheduler.state.commands import NodeLost
from raftd.scheduler.state.file_names import STDIN
from raftd.scheduler.state.model import MAX_DURATION_MS, Health, Node, Task
from raftd.scheduler.state.replies import (
    Assigned,
    Effect,
    MembersChanged,
    NodeChange,
    NodeChanged,
    StopRequested,
)
from raftd.scheduler.state.resources import MIB
from raftd.security.attempt_tokens import new_seal

log = logging.getLogger(__name__)

HELLO_TIMEOUT_S = 5.0
PAYLOADS_TIMEOUT_S = 0.5
OOM_REPORT_INTERVAL_MS = 20_000
"""While an executor's machine is out of memory, the leader records that in the log at this interval."""


class SessionManager:
    """The sessions of all executors that are attached to this leader.

    Args:
        plan_soon: called when an executor has come or gone.

    Attributes:
        attached: the names of the nodes whose executors are connected and can start tasks.
    """

    def __init__(self, member: MemberContext, leases: NodeLeases, plan_soon: Callable[[], None]) -> None:
        self._member = member
        self._leases = leases
        self._plan_soon = plan_soon
        self.attached: frozenset[str] = frozenset()
        self._sessions: dict[str, Session] = {}
        self._heard_ms: dict[str, int] = {}
        self._admission = AdmissionControl(member, leases, self._is_responsive)
        self.results = ResultRecorder(member)

    def session(self, name: str) -> Session | None:
        """Return the session of a node, or None."""
        return self._sessions.get(name)

    def new_seal(self, name: str) -> bytes:
        """Return the seal for a new attempt on a node. Without a session it is empty, and no token fits it."""
        session = self._sessions.get(name)
        return b"" if session is None else new_seal(session.hello.secret)

    def silence_ms(self, name: str) -> int | None:
        """Return the time since the last message of an executor; None if this leader has received none."""
        session = self._sessions.get(name)
        heard_ms = self._heard_ms.get(name) if session is None else session.last_heard_ms
        return None if heard_ms is None else self._member.clock.monotonic_ms() - heard_ms

    def _is_responsive(self, name: str) -> bool:
        silence_ms = self.silence_ms(name)
        return (
            name in self._sessions and silence_ms is not None and silence_ms < 2 * self._leases.heartbeat_ms
        )

    def heard_ms(self, node: Node) -> int:
        """Return the cluster time at which this node was last heard; 0 if it has sent nothing to this process."""
        silences_ms = (self.silence_ms(node.name), self._member.node.loop.silence_ms(node.store_id))
        known_ms = [ms for ms in silences_ms if ms is not None]
        return self._member.cluster_clock.now_ms() - min(known_ms) if known_ms else 0

    def newest_format(self) -> int:
        """Return the newest format that all nodes can read; 0 if that is not known.

        Every member must be connected, because a member that is down has a part of the log, and reads the rest later. A
        worker reads no log, so lost workers do not count. But wait for all others: if a worker is not connected for a
        moment and does not know the new format, it would be refused afterwards, and would end with its tasks.
        """
        state = self._member.state
        required = {member.store_id for member in state.members}
        required |= {node.store_id for node in state.nodes.values() if node.health is not Health.LOST}
        if not required <= {session.hello.store_id for session in self._sessions.values()}:
            return 0
        return min((session.hello.format for session in self._sessions.values()), default=0)

    async def serve(
        self,
        incoming: AsyncIterator[AttachUp],
        write: Callable[[AttachDown], Awaitable[None]],
        invitation: str = "",
    ) -> None:
        """Serve one stream until it ends.

        Args:
            incoming: the executor's messages.
            write: sends a message to the executor.
            invitation: the id of the invitation in its certificate; empty for a member.

        Raises:
            NoLeader: this node does not lead, or has lost the leadership.
            VersionTooOld: the version of the executor does not know the format that the cluster uses.
            WrongIdentity: a member with another store id has its name.
            NameTaken: another executor with the same name is attached.
            Unavailable: an executor that is silent, but not lost yet, has the same name.
            StoreRemoved: the executor's node was removed from the cluster.
            IncarnationLost: the executor must register again with a higher incarnation.
            OldCopy: its data directory is an old copy: the store has registered with a higher incarnation.
            StoreTwice: another process uses the same store and incarnation.
            InvalidRequest: the stream does not begin with a valid Hello.
        """
        session = await self._open(incoming)
        session.invitation = invitation
        name = session.hello.name
        reader = asyncio.create_task(self._read(session, incoming), name=f"attach {name}")
        writer = asyncio.create_task(self._write(session, write), name=f"attach {name}")
        try:
            # Do not call ``write`` here, but in ``writer``. If the executor reads nothing, ``write`` blocks, and this
            # node could not stop.
            raise await session.wait_closed()
        finally:
            for task in (reader, writer, *session.handlers):
                task.cancel()
            if self._sessions.get(name) is session:
                self._remove_session(name, session)
            self._update_attached()

    def on_effects(self, _index: int, effects: Sequence[Effect]) -> None:
        """Send the changes of an applied entry to the executors that they concern."""
        starts: dict[Session, list[Assignment]] = {}
        stops: list[tuple[Session, Stop]] = []
        for effect in effects:
            match effect:
                case Assigned():
                    session = self._registered_session(effect.node, effect.incarnation)
                    if session is not None:
                        starts.setdefault(session, []).append(self._assignment(session, effect.task))
                case StopRequested():
                    session = self._registered_session(effect.node, effect.incarnation)
                    if session is not None:
                        stops.append((session, Stop(effect.token, effect.reason)))
                case NodeChanged():
                    self._on_node(effect)
                case MembersChanged():
                    self._on_removed({member.store_id for member in effect.removed})
        for session, batch in starts.items():
            session.push_starts(batch)
        # Send stops after starts, because the same entry may have placed and cancelled a task.
        for session, stop in stops:
            session.push(AttachDown(stop=(stop,)))

    def _on_removed(self, stores: set[int]) -> None:
        for session in self._sessions.values():
            if session.hello.store_id in stores:
                session.close(StoreRemoved(f"{session.hello.name} was removed from the cluster"))

    def close_all(self, error: RaftdError) -> None:
        """End all sessions, because this node no longer leads."""
        self.attached = frozenset()
        self._heard_ms.clear()
        self._admission.start_nonces.clear()
        for session in self._sessions.values():
            session.close(error)

    # --- one session --------------------------------------------------------------------------------------------

    async def _open(self, incoming: AsyncIterator[AttachUp]) -> Session:
        try:
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                first = await anext(incoming)
        except (TimeoutError, StopAsyncIteration):
            raise InvalidRequest("an Attach stream begins with a Hello") from None
        hello = first.hello
        if hello is None:
            raise InvalidRequest("an Attach stream begins with a Hello")
        if not self._leases.active:
            raise NoLeader("this node does not lead")
        self._admission.admit(hello)
        session = Session(hello)
        previous = self._sessions.get(hello.name)
        session.previous_heard_ms = (
            self._heard_ms.get(hello.name) if previous is None else previous.last_heard_ms
        )
        if previous is not None:
            previous.close(Unavailable("the executor has opened another stream"))
        self._sessions[hello.name] = session
        if hello.left_ms:
            session.ends_at_ms = self._member.cluster_clock.now_ms() + min(hello.left_ms, MAX_DURATION_MS)
        session.registered = self._admission.is_registered(hello)
        session.last_heard_ms = self._member.clock.monotonic_ms()
        self._send_welcome(session)
        return session

    def _send_welcome(self, session: Session) -> None:
        """Send the Welcome (the leader's first message), with the attempts that the executor should be running.

        The executor kills every attempt that is not in the Welcome. So the Welcome must contain all attempts that are
        already running; their ids are enough. New attempts that do not fit into the Welcome follow in later messages.
        """
        running = frozenset(session.hello.running)
        initial: list[Assignment] = []
        overflow: list[Assignment] = []
        size = 0
        for assignment in self._desired_assignments(session):
            if assignment.token in running:
                ids = assignment.task_id, assignment.attempt, assignment.token, assignment.slot
                initial.append(Assignment(*ids, assignment.kind, (), stop=assignment.stop))
                continue
            size += assignment_bytes(assignment)
            (initial if size <= MESSAGE_BYTES else overflow).append(assignment)
        leases = self._leases
        welcome = Welcome(leases.lease_ms, leases.heartbeat_ms, tuple(initial), self._member.local.name)
        session.push(AttachDown(welcome=welcome))
        session.push_starts(overflow)

    def _remove_session(self, name: str, session: Session) -> None:
        """Remove a session. Remember the time of the executor's last message as long as this node leads."""
        del self._sessions[name]
        if name in self._member.state.nodes and not isinstance(session.error, NoLeader):
            self._heard_ms[name] = session.last_heard_ms

    def _desired_assignments(self, session: Session) -> tuple[Assignment, ...]:
        # A node that was unreachable must register again, but it keeps its attempts.
        known = self._admission.live_record(session.hello) is not None
        return (
            assignments(self._member.state, session.hello.name, partial(self._assignment, session))
            if known
            else ()
        )

    def _assignment(self, session: Session, task: Task) -> Assignment:
        assignment = session.assignment(task)
        node = self._member.state.nodes.get(session.hello.name) if assignment.memory_bytes else None
        return (
            assignment
            if node is None
            else replace(assignment, node_memory_bytes=total_capacity(node)[0] * MIB)
        )

    async def _read(self, session: Session, incoming: AsyncIterator[AttachUp]) -> None:
        """Handle the executor's messages until the stream ends."""
        try:
            async for message in incoming:
                session.last_heard_ms = received_ms = self._member.clock.monotonic_ms()
                if not session.confirmed:
                    if not session.registered or self._admission.time_limit_drifted(session):
                        await self._admission.register(session)
                    session.confirmed = True
                    session.leaving = message.leaving
                    self._update_attached()
                elif message.leaving and not session.leaving:
                    session.leaving = True
                    self._update_attached()
                now_ms = self._member.cluster_clock.now_ms()
                reports = self.results.accept(session, message)
                ended = [to_cluster_time(end, message.clock_ms, now_ms) for end in reports]
                if message.waiting is not None:
                    self._spawn(session, self.results.record_waiting(session, message.waiting, ended))
                elif ended:
                    self._spawn(session, self.results.record(session, ended))
                if message.heartbeat is not None:
                    self._spawn(session, self._renew(session, message.heartbeat, received_ms))
                    if message.heartbeat.out_of_memory:
                        self._report_oom(session, received_ms)
                if message.stopped and session.leaving and session.hello.role == "worker":
                    stopped = NodeLost(session.hello.name, session.hello.incarnation, stopped=True)
                    await self._member.node.propose((stopped,), timeout=COMMIT_TIMEOUT_S)
                    raise IncarnationLost(f"{session.hello.name} has stopped")
                await session.wait_for_capacity()
            session.close(Unavailable("the executor has closed its stream"))
        except Exception as error:
            self._fail(session, error)

    async def _write(self, session: Session, write: Callable[[AttachDown], Awaitable[None]]) -> None:
        """Send the queued messages to the executor."""
        try:
            while (message := await session.next()) is not None:
                await write(await self._inline_payloads(message))
        except Exception as error:
            self._fail(session, error)

    async def _inline_payloads(self, message: AttachDown) -> AttachDown:
        """Replace references to payloads by the bytes, so that the executor need not ask for each of them.

        If a payload cannot be read at once, the task gets it as a blob (``STDIN``).
        """
        welcome = message.welcome
        starts = (*message.start, *(welcome.desired if welcome is not None else ()))
        digests = {start.payload_ref.digest for start in starts if start.payload_ref is not None}
        if not digests:
            return message
        payloads: dict[str, bytes] = {}
        with suppress(TimeoutError):
            # The renewal of the executor's lease may wait behind this message.
            async with asyncio.timeout(PAYLOADS_TIMEOUT_S):
                payloads = await self._member.blobs.read(digests)

        def inline(start: Assignment) -> Assignment:
            if start.payload_ref is None:
                return start
            digest = start.payload_ref.digest
            if digest in payloads:
                return replace(start, payload=payloads[digest], payload_ref=None)
            return replace(start, files={**start.files, STDIN: digest}, payload_ref=None)

        message = replace(message, start=tuple(map(inline, message.start)))
        if welcome is not None:
            message = replace(message, welcome=replace(welcome, desired=tuple(map(inline, welcome.desired))))
        return message

    def _fail(self, session: Session, error: BaseException) -> None:
        """End a session because of an error. An unexpected error is logged, and ends only this session."""
        if isinstance(error, RaftdError):
            session.close(error)
            return
        log.error("Attach stream from %s failed", session.hello.name, exc_info=error)
        session.close(Unavailable(f"the stream to {session.hello.name} failed: {type(error).__name__}"))

    def _report_oom(self, session: Session, now_ms: int) -> None:
        """Record that the executor's machine is out of memory. This can explain why the node is lost soon after."""
        if session.oom_reported_ms is None or now_ms - session.oom_reported_ms >= OOM_REPORT_INTERVAL_MS:
            session.oom_reported_ms = now_ms
            self._spawn(session, self._admission.register(session, out_of_memory=True))

    async def _renew(self, session: Session, heartbeat: Heartbeat, received_ms: int) -> None:
        """Renew the lease, after a quorum has confirmed that this node still leads."""
        session.update_progress(assigned_tokens(self._member.state, session.hello.name), heartbeat.progress)
        # ``read_index`` confirms that this node itself leads; ``read_barrier`` would accept another leader. The
        # confirmation can wait for Raft's next heartbeat. This delay does not extend the lease: it begins when the
        # executor's message arrived, and not when the confirmation does. It does not delay the first task of a new
        # executor either, because the process of a slot takes longer to start.
        await self._member.node.read_index(timeout=self._leases.lease_ms / 1000, urgent=False)
        if session.error is not None:
            return  # If the node is unreachable, it must register again before its lease is renewed.
        attempts = self._leases.renew(session.hello.name, session.hello.incarnation, received_ms)
        if attempts is not None:
            session.push(AttachDown(renewal=Renewal(heartbeat.sequence, attempts)))

    def _spawn(self, session: Session, handler: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(handler)
        session.handlers.add(task)

        def on_done(done: asyncio.Task[None]) -> None:
            session.handlers.discard(done)
            if not done.cancelled() and (error := done.exception()) is not None:
                self._fail(session, error)

        task.add_done_callback(on_done)

    # --- applied changes ----------------------------------------------------------------------------------------

    def _on_node(self, effect: NodeChanged) -> None:
        session = self._sessions.get(effect.node.name)
        if effect.change is NodeChange.REMOVED:
            self._heard_ms.pop(effect.node.name, None)
            self._admission.start_nonces.pop((effect.node.store_id, effect.node.incarnation), None)
        if session is None or effect.change is NodeChange.REMOVED:
            return  # the session may belong to a new worker that has taken the name
        incarnation = session.hello.incarnation
        if effect.node.store_id != session.hello.store_id:
            # Both have tried to register at the same time. This session must not get the tasks of the other node.
            session.close(
                Unavailable(f"store {effect.node.store_id:016x} has registered as {effect.node.name}")
            )
        elif effect.change in (NodeChange.LOST, NodeChange.STOPPED) or effect.node.incarnation > incarnation:
            session.close(IncarnationLost(f"incarnation {incarnation} of {effect.node.name} counts as lost"))
        elif effect.change is NodeChange.UNREACHABLE:
            # The executor must compare its attempts with the record again before its lease is renewed: it may still
            # have some that can start elsewhere now.
            session.close(Unavailable(f"{effect.node.name} counts as unreachable, and must register again"))
        elif effect.node.incarnation == incarnation:
            session.registered = True

    def _registered_session(self, name: str, incarnation: int) -> Session | None:
        session = self._sessions.get(name)
        if session is not None and session.registered and session.hello.incarnation == incarnation:
            return session
        return None

    def _update_attached(self) -> None:
        if self._leases.active:
            self.attached = frozenset(name for name, session in self._sessions.items() if session.attached)
            self._plan_soon()
