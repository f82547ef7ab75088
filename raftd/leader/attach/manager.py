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

from raftd import __version__
from raftd.blobs.ref import SMALL_BLOB_BYTES
from raftd.errors import (
    IncarnationLost,
    InvalidRequest,
    NameTaken,
    NoLeader,
    OldCopy,
    RaftdError,
    StoreRemoved,
    StoreTwice,
    Unavailable,
    VersionTooOld,
    WrongIdentity,
    from_code,
)
from raftd.leader.attach.session import (
    MESSAGE_BYTES,
    Session,
    assignment_bytes,
    check_hello,
    checked_end,
    in_cluster_time,
    register_command,
    split_vacates,
    vacate_command,
)
from raftd.leader.leases import NodeLeases
from raftd.node.member_context import MemberContext
from raftd.scheduler.planning.missing_modules import MissingModules
from raftd.scheduler.reads.queries import assignments
from raftd.scheduler.rules.nodes import still_leaving_error
from raftd.scheduler.state.attach import (
    Assignment,
    AttachDown,
    AttachUp,
    AttemptEnded,
    Heartbeat,
    Hello,
    Renewal,
    Stop,
    Waiting,
    Welcome,
)
from raftd.scheduler.state.capacity import total_capacity
from raftd.scheduler.state.commands import Command, ForgetNode, NodeLost, SetWaiting
from raftd.scheduler.state.file_names import STDIN
from raftd.scheduler.state.model import MAX_DURATION_MS, FencingToken, Health, Task
from raftd.scheduler.state.model import Node as Executor
from raftd.scheduler.state.replies import (
    Assigned,
    Effect,
    MembersChanged,
    NodeChange,
    NodeChanged,
    Rejection,
    StopRequested,
)
from raftd.scheduler.state.resources import MIB
from raftd.security.attempt_tokens import new_seal

log = logging.getLogger(__name__)

HELLO_TIMEOUT_S = 5.0
COMMIT_TIMEOUT_S = 30.0
PAYLOADS_TIMEOUT_S = 0.5
MEMORY_NOTE_MS = 20_000
"""While an executor's machine is out of memory, the leader records that in the log at this interval."""
TIME_LIMIT_DRIFT_MS = 1_000
"""A worker registers again if its time limit is this much earlier or later than in its record. Cluster time stands
still while there is no leader, and the worker's own time goes on."""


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
        self.missing = MissingModules()  # shared with the planner
        self._sessions: dict[str, Session] = {}
        self._heard_ms: dict[str, int] = {}
        self._starts: dict[tuple[int, int], int] = {}
        """(Store id, incarnation) -> random number of the first process that registered with this pair."""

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

    def heard_ms(self, node: Executor) -> int:
        """Return the cluster time at which this node was last heard; 0 if it has sent nothing to this process."""
        silences_ms = (self.silence_ms(node.name), self._member.node.silence_ms(node.store_id))
        known_ms = [one for one in silences_ms if one is not None]
        return self._member.cluster_clock.now_ms() - min(known_ms) if known_ms else 0

    def newest_format(self) -> int:
        """Return the newest format that all nodes can read; 0 if that is not known.

        Every member must be connected, because a member that is down has a part of the log, and reads the rest later. A
        worker reads no log, so lost workers do not count. But wait for all others: if a worker is not connected for a
        moment and does not know the new format, it would be refused afterwards, and would end with its tasks.
        """
        state = self._member.state
        awaited = {member.store_id for member in state.members}
        awaited |= {node.store_id for node in state.nodes.values() if not _lost(node.health)}
        if not awaited <= {session.hello.store_id for session in self._sessions.values()}:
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
            for task in (reader, writer, *session.work):
                task.cancel()
            if self._sessions.get(name) is session:
                self._forget(name, session)
            self._report_attached()

    def on_effects(self, _index: int, effects: Sequence[Effect]) -> None:
        """Send the changes of an applied entry to the executors that they concern."""
        starts: dict[Session, list[Assignment]] = {}
        stops: list[tuple[Session, Stop]] = []
        for effect in effects:
            match effect:
                case Assigned():
                    session = self._registered(effect.node, effect.incarnation)
                    if session is not None:
                        starts.setdefault(session, []).append(self._assignment(session, effect.task))
                case StopRequested():
                    session = self._registered(effect.node, effect.incarnation)
                    if session is not None:
                        stops.append((session, Stop(effect.token, effect.reason)))
                case NodeChanged():
                    self._on_node(effect)
                case MembersChanged():
                    self._on_removed({member.store_id for member in effect.removed})
        for session, assigned_now in starts.items():
            session.push_starts(assigned_now)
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
        self._starts.clear()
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
        check_hello(hello)
        self._check_against_state(hello)
        self._check_process(hello)
        session = Session(hello)
        before = self._sessions.get(hello.name)
        session.earlier_heard_ms = self._heard_ms.get(hello.name) if before is None else before.last_heard_ms
        if before is not None:
            before.close(Unavailable("the executor has opened another stream"))
        self._sessions[hello.name] = session
        if hello.left_ms:
            session.ends_at_ms = self._member.cluster_clock.now_ms() + min(hello.left_ms, MAX_DURATION_MS)
        session.registered = self._is_registered(hello)
        session.last_heard_ms = self._member.clock.monotonic_ms()
        self._welcome(session)
        return session

    def _welcome(self, session: Session) -> None:
        """Send the Welcome (the leader's first message), with the attempts that the executor should be running.

        The executor kills every attempt that is not in the Welcome. So the Welcome must contain all attempts that are
        already running; their ids are enough. New attempts that do not fit into the Welcome follow in later messages.
        """
        running = frozenset(session.hello.running)
        first_message: list[Assignment] = []
        later: list[Assignment] = []
        size = 0
        for wanted in self._desired(session):
            if wanted.token in running:
                ids = wanted.task_id, wanted.attempt, wanted.token, wanted.slot
                first_message.append(Assignment(*ids, wanted.kind, (), stop=wanted.stop))
                continue
            size += assignment_bytes(wanted)
            (first_message if size <= MESSAGE_BYTES else later).append(wanted)
        leases = self._leases
        welcome = Welcome(leases.lease_ms, leases.heartbeat_ms, tuple(first_message), self._member.local.name)
        session.push(AttachDown(welcome=welcome))
        session.push_starts(later)

    def _forget(self, name: str, session: Session) -> None:
        """Remove a session. Remember the time of the executor's last message as long as this node leads."""
        del self._sessions[name]
        if name in self._member.state.nodes and not isinstance(session.error, NoLeader):
            self._heard_ms[name] = session.last_heard_ms

    def _check_against_state(self, hello: Hello) -> None:
        """Refuse an executor whose version, name or incarnation does not fit the replicated state."""
        if hello.format < self._member.state.format:
            raise VersionTooOld(
                f"{hello.name} has raftd {hello.version}, which knows the formats up to {hello.format}; the cluster "
                f"uses format {self._member.state.format} of raftd {__version__}",
                try_=f"install raftd {__version__} on {hello.name}",
            )
        if hello.store_id in self._member.state.removed_stores:
            raise StoreRemoved(f"{hello.name}, store {hello.store_id:016x}, was removed from the cluster")
        # A temporary worker can choose another name. So it need not wait for this one, and must not delete the cordon
        # and the labels of a worker that is stopped.
        stores = {one.store_id for one in self._member.state.members if one.name == hello.name}
        node = self._member.state.nodes.get(hello.name)
        if hello.temporary and (stores if node is None else {node.store_id}) - {hello.store_id}:
            raise NameTaken(f"another node has the name {hello.name}", try_="choose another --name")
        # The registration checks name and store again, but that is too late. Before it, a new session replaces the old
        # session with the same name. So an executor with a wrong name would end the session of another executor.
        for member in self._member.state.members:
            if (member.name == hello.name) != (member.store_id == hello.store_id):
                raise WrongIdentity(
                    f"{hello.name} with store {hello.store_id:016x} does not match the cluster's member "
                    f"{member.name} with store {member.store_id:016x}"
                )
        if node is not None and node.store_id != hello.store_id and not _lost(node.health):
            raise self._name_in_use(node, hello)
        same = node is not None and node.store_id == hello.store_id
        if node is not None and same and node.incarnation > hello.incarnation:
            raise OldCopy(
                f"the data directory of {hello.name}, store {hello.store_id:016x}, is an old copy: its incarnation is "
                f"{hello.incarnation}, but the latest incarnation of this store is {node.incarnation}",
                try_="this copy lacks later changes: remove the node, and let it join with a new directory",
            )
        if node is not None and node.dismissal and node.incarnation != hello.incarnation:
            raise Unavailable(still_leaving_error(node).message)  # after a Welcome, it would count as ready
        if self._leases.given_up(hello.name, hello.incarnation) or (
            node is not None and same and node.incarnation == hello.incarnation and _lost(node.health)
        ):
            raise IncarnationLost(f"incarnation {hello.incarnation} of {hello.name} counts as lost")

    def _name_in_use(self, node: Executor, hello: Hello) -> RaftdError:
        """Return the error for an executor with the name of another one whose lease has not ended.

        If the other one is silent, it has probably ended without notice. Then the new executor should try again.
        """
        silence_ms = self.silence_ms(node.name)
        if (
            node.name in self._sessions
            and silence_ms is not None
            and silence_ms < 2 * self._leases.heartbeat_ms
        ):
            return NameTaken(
                f"another node with the name {node.name} is up at {node.address}: it has store {node.store_id:016x}, "
                f"and this one has store {hello.store_id:016x}",
                try_="stop one of them, or start this one with another --name and a new --data-dir",
            )
        return Unavailable(
            f"the name {node.name} belongs to store {node.store_id:016x}, which is silent, until its lease ends",
            try_=f"wait, or if that node is off: raftctl node declare-dead {node.name}",
        )

    def _check_process(self, hello: Hello) -> None:
        """Refuse a second process with the same store and incarnation.

        The second process uses a copy of the first one's data directory. Voters detect such copies from Raft messages.
        Workers send no Raft messages, so check here.
        """
        first = self._starts.setdefault((hello.store_id, hello.incarnation), hello.start)
        if first != hello.start:
            raise StoreTwice(
                f"{hello.name} at {hello.address} uses store {hello.store_id:016x} with incarnation "
                f"{hello.incarnation}, and so does another process: its data directory was copied",
                try_="stop both processes, and replace the node: raftctl node replace NODE",
            )

    def _known(self, hello: Hello) -> Executor | None:
        """Return the record of the executor's present incarnation, or None if it has not registered or is lost."""
        node = self._member.state.nodes.get(hello.name)
        if node is None or (node.store_id, node.incarnation) != (hello.store_id, hello.incarnation):
            return None
        return None if _lost(node.health) else node

    def _is_registered(self, hello: Hello) -> bool:
        node = self._known(hello)
        return (
            node is not None
            and node.health is Health.UP
            and node.address == hello.address
            and node.slots == hello.slots
        )

    def _has_other_time_limit(self, session: Session) -> bool:
        node = self._known(session.hello)
        return node is None or abs(node.ends_at_ms - session.ends_at_ms) >= TIME_LIMIT_DRIFT_MS

    def _desired(self, session: Session) -> tuple[Assignment, ...]:
        # A node that was unreachable must register again, but it keeps its attempts.
        known = self._known(session.hello) is not None
        return (
            assignments(self._member.state, session.hello.name, partial(self._assignment, session))
            if known
            else ()
        )

    def _assignment(self, session: Session, task: Task) -> Assignment:
        made = session.assignment(task)
        node = self._member.state.nodes.get(session.hello.name) if made.memory_bytes else None
        return made if node is None else replace(made, node_memory_bytes=total_capacity(node)[0] * MIB)

    async def _read(self, session: Session, incoming: AsyncIterator[AttachUp]) -> None:
        """Handle the executor's messages until the stream ends."""
        try:
            async for message in incoming:
                session.last_heard_ms = received_ms = self._member.clock.monotonic_ms()
                if not session.confirmed:
                    if not session.registered or self._has_other_time_limit(session):
                        await self._register(session)
                    session.confirmed = True
                    session.leaving = message.leaving
                    self._report_attached()
                elif message.leaving and not session.leaving:
                    session.leaving = True
                    self._report_attached()
                now_ms = self._member.cluster_clock.now_ms()
                own = self._own_ends(session, message)
                ended = [in_cluster_time(end, message.clock_ms, now_ms) for end in own]
                if message.waiting is not None:
                    self._spawn(session, self._set_waiting(session, message.waiting, ended))
                elif ended:
                    self._spawn(session, self._record(session, ended))
                if message.heartbeat is not None:
                    self._spawn(session, self._renew(session, message.heartbeat, received_ms))
                    if message.heartbeat.out_of_memory:
                        self._note_memory(session, received_ms)
                if message.stopped and session.leaving and session.hello.role == "worker":
                    stopped = NodeLost(session.hello.name, session.hello.incarnation, stopped=True)
                    await self._member.node.propose((stopped,), timeout=COMMIT_TIMEOUT_S)
                    raise IncarnationLost(f"{session.hello.name} has stopped")
                await session.room()
            session.close(Unavailable("the executor has closed its stream"))
        except Exception as error:
            self._fail(session, error)

    def _own_ends(self, session: Session, message: AttachUp) -> list[AttemptEnded]:
        """Return the reported ends of attempts that the applied state has given to this node. Drop all others.

        Any node can guess the ids and fencing tokens of attempts, also of one that is about to be applied. So it is not
        enough to drop the attempts that are known to belong to other nodes.
        """
        name, own, others = session.hello.name, [], []
        for end in message.ended:
            task = self._member.state.tasks.get(end.task_id)
            if task is not None and any(one.token == end.token and one.node == name for one in task.attempts):
                own.append(checked_end(end, self._member.state))
            else:
                others.append(end.token)
        if others:
            log.warning("%s reports the end of %d attempts that it does not have: ignored", name, len(others))
            # Answer anyway. An honest node gets here if the record of its task was deleted, and would repeat the end.
            session.push(AttachDown(recorded=tuple(others)))
        return own

    async def _write(self, session: Session, write: Callable[[AttachDown], Awaitable[None]]) -> None:
        """Send the queued messages to the executor."""
        try:
            while (message := await session.next()) is not None:
                await write(await self._with_payloads(message))
        except Exception as error:
            self._fail(session, error)

    async def _with_payloads(self, message: AttachDown) -> AttachDown:
        """Replace references to payloads by the bytes, so that the executor need not ask for each of them.

        If a payload cannot be read at once, the task gets it as a blob (``STDIN``).
        """
        welcome = message.welcome
        wanted = (*message.start, *(welcome.desired if welcome is not None else ()))
        digests = {one.payload_ref.digest for one in wanted if one.payload_ref is not None}
        if not digests:
            return message
        payloads: dict[str, bytes] = {}
        with suppress(TimeoutError):
            # The renewal of the executor's lease may wait behind this message.
            async with asyncio.timeout(PAYLOADS_TIMEOUT_S):
                payloads = await self._member.blobs.read(digests)

        def filled(one: Assignment) -> Assignment:
            if one.payload_ref is None:
                return one
            digest = one.payload_ref.digest
            if digest in payloads:
                return replace(one, payload=payloads[digest], payload_ref=None)
            return replace(one, files={**one.files, STDIN: digest}, payload_ref=None)

        message = replace(message, start=tuple(map(filled, message.start)))
        if welcome is not None:
            message = replace(message, welcome=replace(welcome, desired=tuple(map(filled, welcome.desired))))
        return message

    def _fail(self, session: Session, error: BaseException) -> None:
        """End a session because of an error. An unexpected error is logged, and ends only this session."""
        if isinstance(error, RaftdError):
            session.close(error)
            return
        log.error("the stream of executor %s has failed", session.hello.name, exc_info=error)
        session.close(Unavailable(f"the stream to {session.hello.name} failed: {type(error).__name__}"))

    async def _register(self, session: Session, *, out_of_memory: bool = False) -> None:
        heard_ms = 0
        if session.earlier_heard_ms is not None:
            heard_ms = self._member.cluster_clock.now_ms() - (
                self._member.clock.monotonic_ms() - session.earlier_heard_ms
            )
        command = replace(
            register_command(session.hello),
            out_of_memory=out_of_memory,
            heard_ms=heard_ms,
            invitation=session.invitation,
            ends_at_ms=session.ends_at_ms,
        )
        commands: tuple[Command, ...] = (command,)
        before = self._member.state.nodes.get(session.hello.name)
        if before is not None and before.store_id != session.hello.store_id and not command.temporary:
            # The name belonged to a node that is lost now. If it has come back meanwhile, both commands are refused.
            commands = (ForgetNode(before.name), *commands)
        *_, reply = await self._member.node.propose(commands, timeout=COMMIT_TIMEOUT_S)
        if isinstance(reply, Rejection):
            raise from_code(reply.code, reply.message, reply.try_)

    def _note_memory(self, session: Session, now_ms: int) -> None:
        """Record that the executor's machine is out of memory. This can explain why the node is lost soon after."""
        if session.memory_noted_ms is None or now_ms - session.memory_noted_ms >= MEMORY_NOTE_MS:
            session.memory_noted_ms = now_ms
            self._spawn(session, self._register(session, out_of_memory=True))

    async def _record(self, session: Session, ended: Sequence[AttemptEnded]) -> None:
        """Record the ends of attempts.

        The state machine refuses the end of an attempt that was replaced by a later one. The executor does not report
        such an end again.
        """
        state, now_ms = self._member.state, self._member.cluster_clock.now_ms()
        settings = state.settings
        ended = [
            self.missing.resolve_outcome(state, end, now_ms) if end.measured.missing_module else end
            for end in ended
        ]
        ended = await self._store_results(ended, settings.max_inline_result_bytes)
        for part, size in split_vacates([vacate_command(end, settings) for end in ended]):
            replies = await self._member.node.propose(
                part,
                timeout=COMMIT_TIMEOUT_S,
                size_bytes=size,
                can_wait=self._has_enough_reserved(session.hello.name, len(part)),
            )
            for end, reply in zip(part, replies, strict=True):
                session.progress.pop(end.token, None)
                if isinstance(reply, Rejection):
                    log.info(
                        "t%d: the end of attempt %d (token %s) was refused: %s",
                        end.task_id,
                        end.attempt,
                        end.token,
                        reply.message,
                    )
            session.push(AttachDown(recorded=tuple(end.token for end in part)))

    async def _store_results(self, ended: Sequence[AttemptEnded], limit_bytes: int) -> Sequence[AttemptEnded]:
        """Store the results that are too large for the log as small blobs, and replace them by references.

        If this fails, leave out these ends. The executor reports them again after some seconds.
        """
        results = {
            end.token: end.result
            for end in ended
            if isinstance(end.result, bytes) and limit_bytes < len(end.result) <= SMALL_BLOB_BYTES
        }
        if not results:
            return ended
        try:
            refs, holders = await self._member.blobs.store(results.values())
        except RaftdError as error:
            log.warning("%d results cannot be stored now: %s", len(results), error.message)
            return [end for end in ended if end.token not in results]
        stored = dict(zip(results, refs, strict=True))
        return [
            replace(end, result=stored[end.token], blob_holders=holders) if end.token in stored else end
            for end in ended
        ]

    def _has_enough_reserved(self, name: str, ended_count: int) -> bool:
        """Return whether at least two reserved tasks wait on this node for each attempt that has ended.

        Reserved tasks start without the leader. So the node has work, even if the leader records the ends a little
        later.
        """
        node = self._member.state.nodes.get(name)
        return node is not None and sum(map(len, node.reserved)) >= 2 * ended_count

    async def _set_waiting(self, session: Session, waiting: Waiting, ended: Sequence[AttemptEnded]) -> None:
        """Record the ends of attempts. Then record which attempts wait for other tasks, if this has changed."""
        session.waiting = tuple(sorted(self._running(session.hello.name).intersection(waiting.attempts)))
        await self._record(session, ended)
        # ``SetWaiting`` records in the state which attempts wait. Until the previous one is applied, the state has an
        # old list, so the comparison below would be wrong.
        async with session.setting_waiting:
            node, tasks = self._member.state.nodes.get(session.hello.name), self._member.state.tasks
            known = (
                {tasks[task_id].attempts[-1].token for task_id in node.waiting} if node is not None else set()
            )
            if known != set(session.waiting):
                command = SetWaiting(session.hello.name, session.hello.incarnation, session.waiting)
                await self._member.node.propose((command,), timeout=COMMIT_TIMEOUT_S)

    async def _renew(self, session: Session, heartbeat: Heartbeat, received_ms: int) -> None:
        """Renew the lease, after a quorum has confirmed that this node still leads."""
        session.progressed(self._running(session.hello.name), heartbeat.progress)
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

    def _spawn(self, session: Session, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        session.work.add(task)

        def on_done(done: asyncio.Task[None]) -> None:
            session.work.discard(done)
            if not done.cancelled() and (error := done.exception()) is not None:
                self._fail(session, error)

        task.add_done_callback(on_done)

    # --- applied changes ----------------------------------------------------------------------------------------

    def _on_node(self, effect: NodeChanged) -> None:
        session = self._sessions.get(effect.node.name)
        if effect.change is NodeChange.REMOVED:
            self._heard_ms.pop(effect.node.name, None)
            self._starts.pop((effect.node.store_id, effect.node.incarnation), None)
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

    def _registered(self, name: str, incarnation: int) -> Session | None:
        session = self._sessions.get(name)
        if session is not None and session.registered and session.hello.incarnation == incarnation:
            return session
        return None

    def _report_attached(self) -> None:
        if self._leases.active:
            self.attached = frozenset(name for name, session in self._sessions.items() if session.attached)
            self._plan_soon()

    def _running(self, name: str) -> frozenset[FencingToken]:
        """Return the attempts that are assigned to a node.

        This includes reserved attempts, which wait for an occupied slot. The node starts them as soon as the slot is
        free, and the leader learns it later.
        """
        state = self._member.state
        node = state.nodes.get(name)
        tasks = () if node is None else node.task_ids
        return frozenset(state.tasks[task].attempts[-1].token for task in tasks)


def _lost(health: Health) -> bool:
    return health is Health.LOST
