"""Serves Attach streams on the leader, with one session per executor (docs/internals/scheduler.md).

A session sends only what the applied state assigns to its node, and turns the executor's reports into commands. All
reported values are bounded before they are proposed, because the executor would endlessly resend one that the log
rejects.

The handshake is Hello (executor), Welcome (leader), heartbeat (executor). It proves that the stream works in both
directions; only then is the executor registered and given tasks.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from raftd.base.background import BackgroundTasks
from raftd.errors import IncarnationLost, InvalidRequest, NoLeader, RaftdError, StoreRemoved, Unavailable
from raftd.leader.attach.admission import AdmissionControl
from raftd.leader.attach.results import ResultRecorder, assigned_tokens, to_cluster_time
from raftd.leader.attach.session import COMMIT_TIMEOUT_S, MESSAGE_BYTES, Session, assignment_bytes
from raftd.leader.leases import NodeLeases
from raftd.node.member_context import MemberContext
from raftd.scheduler.attach.messages import (
    Assignment,
    AttachDown,
    AttachUp,
    Heartbeat,
    Renewal,
    Stop,
    Welcome,
)
from raftd.scheduler.reads.queries import node_assignments
from raftd.scheduler.state.capacity import early_stop_ms, total_capacity
from raftd.scheduler.state.commands import NodeLost
from raftd.scheduler.state.model import Health, Node, Task
from raftd.scheduler.state.replies import (
    Assigned,
    ClusterChanged,
    Effect,
    MembersChanged,
    NodeChange,
    NodeChanged,
    StopRequested,
)
from raftd.scheduler.state.task_class import classify
from raftd.security.attempt_tokens import new_token_verifier
from raftd.spec.attempt_ids import format_attempt_id
from raftd.spec.file_names import STDIN
from raftd.spec.limits import MAX_DURATION_MS
from raftd.spec.resources import MIB

log = logging.getLogger(__name__)

MAX_HEALTH_ERROR_CHARS = 200
PAYLOADS_TIMEOUT_S = 0.5
OOM_REPORT_INTERVAL_MS = 20_000
"""How often an executor's ongoing out-of-memory condition is recorded in the Raft log."""
NAME_IN_USE_MS = 4_000
"""A claim to a name is fatal only this soon after a message from its owner, however long the heartbeat interval.

Otherwise the claimant retries, until the owner either sends another message or loses its lease.
"""
NODES_PRUNED_PER_CLOSE = 8
"""The amortized cost of pruning: with 800 nodes, every hundredth closed session triggers a scan."""


class SessionManager:
    """Manages this leader's executor sessions.

    Args:
        plan_soon: called when an executor attaches or detaches.

    Attributes:
        attached: names of the nodes that are connected and can start tasks.
        detached: names of all other registered nodes. It may still include deleted ones.
    """

    def __init__(self, member: MemberContext, leases: NodeLeases, plan_soon: Callable[[], None]) -> None:
        self._member = member
        self._leases = leases
        self._plan_soon = plan_soon
        self.attached: set[str] = set()
        self.detached: set[str] = set()
        self._formats: Counter[int] = Counter()  # the number of sessions by their newest supported format
        self._closes_since_prune = 0
        self._sessions: dict[str, Session] = {}
        self._last_contact_ms: dict[str, int] = {}
        self._admission = AdmissionControl(member, leases, self._is_name_in_use)
        self.results = ResultRecorder(member)

    def begin(self) -> None:
        """Start a term, in which no executor has attached yet."""
        self.detached = set(self._member.state.nodes)

    def session(self, name: str) -> Session | None:
        """Return a node's session, if any."""
        return self._sessions.get(name)

    def health_error(self, name: str) -> str:
        """Return why a connected node is unhealthy, or an empty string."""
        return self._sessions[name].health_error if name in self._sessions else ""

    def count_blocked_uploads(self) -> Counter[str]:
        """Return how many attempts wait for each member's disk space, to store their outputs or result."""
        blocked = (session.blocked_uploads().values() for session in self._sessions.values())
        return Counter(name for attempts in blocked for names in attempts for name in names)

    def restart_required(self, name: str) -> bool:
        """Return whether another version was installed over a connected node."""
        return name in self._sessions and self._sessions[name].restart_required

    def new_token_verifier(self, name: str) -> bytes:
        """Return the token verifier for a new attempt. Without a session, it is empty and matches no token."""
        session = self._sessions.get(name)
        return b"" if session is None else new_token_verifier(session.hello.secret)

    def since_contact_ms(self, name: str) -> int | None:
        """Return the time since an executor's last message, or None if this leader has received none."""
        session = self._sessions.get(name)
        last_contact_ms = self._last_contact_ms.get(name) if session is None else session.last_contact_ms
        return None if last_contact_ms is None else self._member.clock.monotonic_ms() - last_contact_ms

    def is_responsive(self, name: str) -> bool:
        """Return whether an executor is connected and has sent a message within two heartbeat intervals."""
        elapsed_ms = self.since_contact_ms(name)
        return (
            name in self._sessions and elapsed_ms is not None and elapsed_ms < 2 * self._leases.heartbeat_ms
        )

    def _is_name_in_use(self, name: str) -> bool:
        return self.is_responsive(name) and (self.since_contact_ms(name) or 0) < NAME_IN_USE_MS

    def last_contact_ms(self, node: Node) -> int:
        """Return the cluster time of the last Attach or Raft message from a node, or 0 if there was none."""
        silences_ms = (
            self.since_contact_ms(node.name),
            self._member.node.loop.since_contact_ms(node.store_id),
        )
        known_ms = [ms for ms in silences_ms if ms is not None]
        return self._member.cluster_clock.now_ms() - min(known_ms) if known_ms else 0

    def newest_format(self) -> int:
        """Return the newest format that every node supports, or 0 if unknown.

        All members must be connected, because one that is down will read the rest of the log later. Workers read no
        log, so lost ones are ignored. All other workers count: one that is briefly disconnected and too old for the new
        format would be rejected on reconnect, and exit along with its tasks.
        """
        state = self._member.state
        if not all(self._is_connected(member.name, member.store_id) for member in state.members):
            return 0
        for node in filter(None, map(state.nodes.get, self.detached)):
            if node.health is not Health.LOST and not self._is_connected(node.name, node.store_id):
                return 0
        return min(self._formats, default=0)

    def _is_connected(self, name: str, store_id: int) -> bool:
        return name in self._sessions and self._sessions[name].hello.store_id == store_id

    async def serve(
        self,
        incoming: AsyncIterator[AttachUp],
        write: Callable[[AttachDown], Awaitable[None]],
        invitation: str = "",
    ) -> None:
        """Serve one stream until it closes.

        Args:
            incoming: the executor's messages.
            write: sends a message to the executor.
            invitation: the invitation id in the executor's certificate; empty for a member.

        Raises:
            NoLeader: this node is not, or is no longer, the leader.
            VersionTooOld: the executor does not support the cluster's format.
            WrongIdentity: the name belongs to a member with a different store id.
            NameTaken: another executor is attached under the same name.
            Unavailable: the name belongs to an executor that is unresponsive but not yet lost.
            StoreRemoved: the executor's node was removed from the cluster.
            IncarnationLost: the executor must re-register with a higher incarnation.
            StaleStore: the data directory is stale; its store has registered with a higher incarnation.
            DuplicateStore: another process uses the same store and incarnation.
            InvalidRequest: the stream does not start with a valid Hello.
        """
        session = await self._open(incoming)
        session.invitation = invitation
        name = session.hello.name
        tasks = BackgroundTasks(session.fail)
        tasks.spawn(self._read(session, incoming), f"attach {name}")
        tasks.spawn(self._write(session, write), f"attach {name}")
        try:
            # ``write`` runs in its own task because it blocks when the executor stops reading, which would hang
            # shutdown.
            raise await session.wait_closed()
        finally:
            tasks.cancel()
            session.handlers.cancel()
            if self._sessions.get(name) is session:
                self._remove_session(name, session)
            self._update_attached(name)

    def on_effects(self, _index: int, effects: Sequence[Effect]) -> None:
        """Dispatch an applied entry's effects to the affected executors."""
        starts: dict[Session, list[Assignment]] = {}
        stops: list[tuple[Session, Stop]] = []
        for effect in effects:
            match effect:
                case Assigned():
                    session = self._registered_session(effect.node, effect.incarnation)
                    if session is not None:
                        starts.setdefault(session, []).append(self._assignment(session, effect.task))
                case StopRequested():
                    # An unreachable node keeps its attempts, so it needs their Stops even before it re-registers.
                    session = self._live_session(effect.node, effect.incarnation)
                    if session is not None:
                        stops.append((session, Stop(effect.token, effect.reason)))
                case NodeChanged():
                    self._on_node(effect)
                    self._update_attached(effect.node.name)
                case MembersChanged():
                    self._on_removed({member.store_id for member in effect.removed})
                case ClusterChanged():
                    self._apply_lease_setting()
        for session, batch in starts.items():
            session.push_starts(batch)
        # Stops follow starts, because one entry may both place and cancel a task.
        for session, stop in stops:
            session.push_stop(stop)

    def _apply_lease_setting(self) -> None:
        """Adopt a raised ``lease_ms``. Executors learn it only from a Welcome, so send them another."""
        if (lease_ms := self._member.state.settings.lease_ms) > self._leases.lease_ms:
            self._leases.lengthen(lease_ms)
            for session in self._sessions.values():
                session.push_welcome(partial(self._repeat_welcome, session))

    def _repeat_welcome(self, session: Session) -> Welcome:
        """Return a Welcome that confirms the attempts that this stream has delivered."""
        queued = session.queued_tokens()
        sent = (
            assignment for assignment in self._desired_assignments(session) if assignment.token not in queued
        )
        return Welcome(self._leases.lease_ms, self._leases.heartbeat_ms, tuple(map(_strip_spec, sent)))

    def _on_removed(self, stores: set[int]) -> None:
        for session in self._sessions.values():
            if session.hello.store_id in stores:
                session.close(StoreRemoved(f"{session.hello.name} was removed from the cluster"))

    def close_all(self, error: RaftdError) -> None:
        """Close all sessions after losing leadership."""
        self.attached.clear()
        self.detached.clear()
        self._last_contact_ms.clear()
        self._admission.start_ids.clear()
        for session in self._sessions.values():
            session.close(error)

    # --- session lifecycle -------------------------------------------------------------------------------------

    async def _open(self, incoming: AsyncIterator[AttachUp]) -> Session:
        try:
            async with asyncio.timeout(self._leases.response_timeout_s):
                hello = (await anext(incoming)).hello
        except (TimeoutError, StopAsyncIteration):
            hello = None
        if hello is None:
            raise InvalidRequest("an Attach stream must begin with a Hello")
        if not self._leases.active:
            raise NoLeader("this node is not the leader")
        self._admission.admit(hello)
        session = Session(hello)
        old = self._sessions.get(hello.name)
        session.previous_contact_ms = (
            self._last_contact_ms.get(hello.name) if old is None else old.last_contact_ms
        )
        self._sessions[hello.name] = session
        self._formats[hello.format] += 1
        if old is not None:
            old.close(Unavailable("the executor has opened another stream"))
            self._formats -= Counter([old.hello.format])
            self._prune()
        if hello.remaining_ms:
            session.expires_at_ms = self._member.cluster_clock.now_ms() + min(
                hello.remaining_ms, MAX_DURATION_MS
            )
        session.registered = self._admission.is_registered(hello)
        session.last_contact_ms = self._member.clock.monotonic_ms()
        self._send_welcome(session)
        return session

    def _send_welcome(self, session: Session) -> None:
        """Send the Welcome, which lists the attempts that the executor should be running.

        The executor kills any unlisted attempt, so all running ones must be included; their ids suffice. New attempts
        that do not fit follow in later messages.
        """
        running = frozenset(session.hello.running)
        initial: list[Assignment] = []
        overflow: list[Assignment] = []
        size = 0
        for assignment in self._desired_assignments(session):
            if assignment.token in running:
                initial.append(_strip_spec(assignment))
                continue
            size += assignment_bytes(assignment)
            (initial if size <= MESSAGE_BYTES else overflow).append(assignment)
        leases = self._leases
        welcome = Welcome(leases.lease_ms, leases.heartbeat_ms, tuple(initial))
        session.push(AttachDown(welcome=welcome))
        session.push_starts(overflow)

    def _remove_session(self, name: str, session: Session) -> None:
        """Remove a session, keeping its last contact time while this term lasts and the node is registered."""
        del self._sessions[name]
        self._formats -= Counter([session.hello.format])
        if isinstance(session.error, NoLeader):
            return
        self._last_contact_ms[name] = session.last_contact_ms
        self._prune()

    def _prune(self) -> None:
        """Count a closed session, and occasionally delete the entries of executors that are no longer registered."""
        nodes = self._member.state.nodes
        self._closes_since_prune += 1
        if self._closes_since_prune * NODES_PRUNED_PER_CLOSE < len(nodes):
            return
        self._closes_since_prune = 0
        self.detached.intersection_update(nodes)
        self._last_contact_ms = {node: ms for node, ms in self._last_contact_ms.items() if node in nodes}
        self._admission.prune_start_ids(self._sessions.values())

    def _desired_assignments(self, session: Session) -> tuple[Assignment, ...]:
        # An unreachable node must re-register, but keeps its attempts.
        if self._admission.live_record(session.hello) is None:
            return ()
        return node_assignments(self._member.state, session.hello.name, partial(self._assignment, session))

    def _assignment(self, session: Session, task: Task) -> Assignment:
        state, assignment = self._member.state, session.assignment(task)
        assignment = replace(
            assignment,
            attempt_id=format_attempt_id(state.cluster_id, task.id, assignment.attempt),
            keeps_partial_files=assignment.is_last_attempt
            and (assignment.keeps_undeclared_files or bool(assignment.outputs)),
        )
        if assignment.grace_ms and (node := state.nodes.get(session.hello.name)):
            assignment = replace(assignment, early_stop_ms=early_stop_ms(node, classify(task.spec)))
        if assignment.memory_bytes and (node := state.nodes.get(session.hello.name)):
            assignment = replace(assignment, node_memory_bytes=total_capacity(node)[0] * MIB)
        return assignment

    async def _read(self, session: Session, incoming: AsyncIterator[AttachUp]) -> None:
        """Handle the executor's messages until the stream closes."""
        async for message in incoming:
            session.last_contact_ms = received_ms = self._member.clock.monotonic_ms()
            session.health_error = message.health_error[:MAX_HEALTH_ERROR_CHARS]
            session.restart_required = message.restart_required
            if not session.confirmed:
                if not session.registered or self._admission.time_limit_drifted(session):
                    await self._admission.register(session)
                session.confirmed = True
                session.leaving = message.leaving
                self._update_attached(session.hello.name)
            elif message.leaving and not session.leaving:
                session.leaving = True
                self._update_attached(session.hello.name)
            now_ms = self._member.cluster_clock.now_ms()
            reports = self.results.accept(session, message)
            finished = [to_cluster_time(end, message.clock_ms, now_ms) for end in reports]
            if message.waiting is not None:
                session.handlers.spawn(self.results.record_waiting(session, message.waiting, finished))
            elif finished:
                session.handlers.spawn(self.results.record(session, finished))
            if message.heartbeat is not None:
                self.results.disks.update(session.hello.name, message.heartbeat.disk_space)
                session.handlers.spawn(self._renew(session, message.heartbeat, received_ms))
                if message.heartbeat.out_of_memory:
                    self._report_oom(session, received_ms)
            if message.stopped and session.leaving:
                stopped = NodeLost(session.hello.name, session.hello.incarnation, stopped=True)
                await self._member.node.propose((stopped,), timeout=COMMIT_TIMEOUT_S)
                raise IncarnationLost(f"{session.hello.name} has stopped")
            await session.wait_for_capacity()
        session.close(Unavailable("the executor has closed its stream"))

    async def _write(self, session: Session, write: Callable[[AttachDown], Awaitable[None]]) -> None:
        while (message := await session.next()) is not None:
            await write(await self._inline_payloads(message))

    async def _inline_payloads(self, message: AttachDown) -> AttachDown:
        """Inline referenced payloads, which saves the executor a fetch for each.

        A payload that cannot be read promptly is passed as the ``STDIN`` blob instead.
        """
        welcome = message.welcome
        starts = (*message.start, *(welcome.desired if welcome is not None else ()))
        digests = {start.payload_ref.digest for start in starts if start.payload_ref is not None}
        if not digests:
            return message
        payloads: dict[str, bytes] = {}
        with suppress(TimeoutError):
            # A lease renewal may be queued behind this message.
            async with asyncio.timeout(PAYLOADS_TIMEOUT_S):
                payloads = await self._member.blobs.fetcher.read(digests)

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

    def _report_oom(self, session: Session, now_ms: int) -> None:
        """Record that the executor's machine is out of memory, which may explain a subsequent node loss."""
        if session.oom_reported_ms is None or now_ms - session.oom_reported_ms >= OOM_REPORT_INTERVAL_MS:
            session.oom_reported_ms = now_ms
            session.handlers.spawn(self._admission.register(session, out_of_memory=True))

    async def _renew(self, session: Session, heartbeat: Heartbeat, received_ms: int) -> None:
        """Renew the lease once a quorum has confirmed this node's leadership."""
        session.update_progress(assigned_tokens(self._member.state, session.hello.name), heartbeat.progress)
        # ``read_barrier`` would not do, because it also succeeds under another leader. The confirmation can ride on the
        # next Raft heartbeat. That delay does not extend the lease, which runs from ``received_ms``. Nor does it hold
        # up a new executor's first task, since slot processes take longer to start.
        await self._member.node.read_index(timeout=self._leases.response_timeout_s, urgent=False)
        if session.error is not None:
            return  # an unreachable node must re-register first
        attempts = self._leases.renew(session.hello.name, session.hello.incarnation, received_ms)
        if attempts is not None:
            session.push(AttachDown(renewal=Renewal(heartbeat.sequence, attempts)))

    # --- effects -----------------------------------------------------------------------------------------------

    def _on_node(self, effect: NodeChanged) -> None:
        session = self._sessions.get(effect.node.name)
        if effect.change is NodeChange.REMOVED:
            self._last_contact_ms.pop(effect.node.name, None)
            self._admission.start_ids.pop((effect.node.store_id, effect.node.incarnation), None)
        if session is None or effect.change is NodeChange.REMOVED:
            return  # the session may belong to a new worker that reuses the name
        incarnation = session.hello.incarnation
        if effect.node.store_id != session.hello.store_id:
            # This session lost a registration race, and must not receive the winner's tasks.
            session.close(
                Unavailable(f"store {effect.node.store_id:016x} has registered as {effect.node.name}")
            )
        elif effect.change in (NodeChange.LOST, NodeChange.STOPPED) or effect.node.incarnation > incarnation:
            session.close(
                IncarnationLost(f"incarnation {incarnation} of {effect.node.name} was declared lost")
            )
        elif effect.change is NodeChange.UNREACHABLE:
            # The executor must reconcile its attempts before its lease is renewed, because some of them may have been
            # requeued.
            session.close(Unavailable(f"{effect.node.name} was marked unreachable and must register again"))
        elif effect.node.incarnation == incarnation:
            session.registered = True

    def _registered_session(self, name: str, incarnation: int) -> Session | None:
        session = self._sessions.get(name)
        if session is not None and session.registered and session.hello.incarnation == incarnation:
            return session
        return None

    def _live_session(self, name: str, incarnation: int) -> Session | None:
        session = self._sessions.get(name)
        if session is None or session.hello.incarnation != incarnation:
            return None
        return session if self._admission.live_record(session.hello) is not None else None

    def _update_attached(self, name: str) -> None:
        if not self._leases.active:
            return
        if name in self._sessions and self._sessions[name].attached:
            self.attached.add(name)
            self.detached.discard(name)
        else:
            self.attached.discard(name)
            self.detached.add(name)
        self._plan_soon()


def _strip_spec(assignment: Assignment) -> Assignment:
    """Return only what identifies an attempt that the executor already has."""
    ids = assignment.task_id, assignment.attempt, assignment.token, assignment.slot
    return Assignment(*ids, assignment.kind, (), stop=assignment.stop)
