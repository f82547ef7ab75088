"""Admission and registration of executors that open an Attach stream."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from raftd import __version__
from raftd.base.config import check_name, split_reachable_address
from raftd.errors import (
    ConfigError,
    DuplicateStore,
    IncarnationLost,
    InvalidRequest,
    NameTaken,
    RaftdError,
    StaleStore,
    StoreRemoved,
    Unavailable,
    VersionTooOld,
    WrongIdentity,
)
from raftd.leader.attach.session import COMMIT_TIMEOUT_S, Session
from raftd.leader.leases import NodeLeases
from raftd.node.member_context import MemberContext
from raftd.scheduler.attach.messages import Hello
from raftd.scheduler.rules.guards import MAX_KINDS, MAX_NAME_CHARS
from raftd.scheduler.rules.nodes import still_leaving_error
from raftd.scheduler.state.commands import Command, DeleteNode, RegisterNode
from raftd.scheduler.state.model import Health, Node, NodeRole
from raftd.scheduler.state.released_formats import reset_newer_fields
from raftd.scheduler.state.replies import Rejection
from raftd.scheduler.validation.commands import validate_command
from raftd.security.attempt_tokens import SECRET_BYTES
from raftd.spec.limits import MAX_LABELS, MAX_SLOTS

TIME_LIMIT_DRIFT_MS = 1_000
"""A worker re-registers once its time limit differs from the recorded one by this much.

The two drift apart because cluster time pauses while there is no leader, and the worker's clock does not.
"""

_ROLES = {role.name.lower(): role for role in NodeRole}


class AdmissionControl:
    """Validates an executor's identity and registers it in the replicated state.

    Args:
        is_responsive: whether the named node has a session with recent heartbeats.

    Attributes:
        start_ids: by (store id, incarnation), the random number of the first process that presented this pair.
    """

    def __init__(
        self, member: MemberContext, leases: NodeLeases, is_responsive: Callable[[str], bool]
    ) -> None:
        self._member = member
        self._leases = leases
        self._is_responsive = is_responsive
        self.start_ids: dict[tuple[int, int], int] = {}

    def admit(self, hello: Hello) -> None:
        """Admit an executor, or raise one of the errors listed in ``SessionManager.serve``."""
        _validate_fields(hello)
        self._check_against_state(hello)
        self._check_duplicate_process(hello)

    def _check_against_state(self, hello: Hello) -> None:
        """Reject an executor whose version, name or incarnation conflicts with the replicated state."""
        if hello.format < self._member.state.next_format:
            raise VersionTooOld(
                f"{hello.name} runs raftd {hello.version}, which supports formats up to {hello.format}; the "
                f"cluster uses format {self._member.state.next_format} of raftd {__version__}",
                hint=f"install raftd {__version__} on {hello.name}",
            )
        if hello.store_id in self._member.state.removed_stores:
            raise StoreRemoved(f"{hello.name}, store {hello.store_id:016x}, was removed from the cluster")
        # A temporary worker can pick another name. It need not wait for this one, and must not wipe a stopped worker's
        # cordon and labels.
        stores = {member.store_id for member in self._member.state.members if member.name == hello.name}
        node = self._member.state.nodes.get(hello.name)
        if hello.temporary and (stores if node is None else {node.store_id}) - {hello.store_id}:
            raise NameTaken(f"node name {hello.name} is already in use", hint="choose another --name")
        # Registration checks the name and store too, but by then the new session has replaced any other with that name.
        # A misnamed executor would disconnect the rightful one.
        for member in self._member.state.members:
            if (member.name == hello.name) != (member.store_id == hello.store_id):
                raise WrongIdentity(
                    f"{hello.name} with store {hello.store_id:016x} does not match the cluster's member "
                    f"{member.name} with store {member.store_id:016x}"
                )
        if node is not None and node.store_id != hello.store_id and node.health is not Health.LOST:
            raise self._name_conflict_error(node, hello)
        same_store = node is not None and node.store_id == hello.store_id
        if node is not None and same_store and node.incarnation > hello.incarnation:
            raise StaleStore(
                f"the data directory of {hello.name}, store {hello.store_id:016x}, is a stale copy: "
                f"incarnation {hello.incarnation}, but the latest is {node.incarnation}",
                hint="remove the node and rejoin with a new data directory",
            )
        if node is not None and node.revocation and node.incarnation != hello.incarnation:
            raise Unavailable(still_leaving_error(node).message)  # a Welcome would make it look ready
        if self._leases.is_revoked(hello.name, hello.incarnation) or (
            node is not None
            and same_store
            and node.incarnation == hello.incarnation
            and node.health is Health.LOST
        ):
            raise IncarnationLost(f"incarnation {hello.incarnation} of {hello.name} was declared lost")

    def _name_conflict_error(self, node: Node, hello: Hello) -> RaftdError:
        """Return the error for a name whose owner still holds a lease.

        An unresponsive owner has probably crashed, so in that case the error is retryable.
        """
        if self._is_responsive(node.name):
            return NameTaken(
                f"node name {node.name} is already in use at {node.address} by store {node.store_id:016x} "
                f"(this is store {hello.store_id:016x})",
                hint="stop one of them, or start this one with another --name and a new --data-dir",
            )
        return Unavailable(
            f"node name {node.name} is held by unreachable store {node.store_id:016x} until its lease expires",
            hint=f"wait, or if that node is off: raftctl node declare-dead {node.name}",
        )

    def _check_duplicate_process(self, hello: Hello) -> None:
        """Reject a second process with the same store and incarnation, which implies a cloned data directory.

        Voters detect clones from Raft messages, but workers send none.
        """
        start_id = self.start_ids.setdefault((hello.store_id, hello.incarnation), hello.start_id)
        if start_id != hello.start_id:
            raise DuplicateStore(
                f"{hello.name} at {hello.address} shares store {hello.store_id:016x}, incarnation "
                f"{hello.incarnation}, with another process: its data directory was copied",
                hint="stop both processes, and replace the node: raftctl node replace NODE",
            )

    def prune_start_ids(self, sessions: Iterable[Session]) -> None:
        """Keep only the start ids of incarnations that are registered or connected.

        Any other incarnation is either superseded, and rejected as stale, or holds no lease that a clone could share.
        """
        current = {(node.store_id, node.incarnation) for node in self._member.state.nodes.values()}
        current |= {(session.hello.store_id, session.hello.incarnation) for session in sessions}
        self.start_ids = {key: start_id for key, start_id in self.start_ids.items() if key in current}

    def live_record(self, hello: Hello) -> Node | None:
        """Return this incarnation's node record, or None if it is unregistered or lost."""
        node = self._member.state.nodes.get(hello.name)
        if node is None or (node.store_id, node.incarnation) != (hello.store_id, hello.incarnation):
            return None
        return None if node.health is Health.LOST else node

    def is_registered(self, hello: Hello) -> bool:
        """Return whether the node is up, with the address and slot count in this Hello."""
        node = self.live_record(hello)
        return (
            node is not None
            and node.health is Health.UP
            and node.address == hello.address
            and node.slots == hello.slots
        )

    def time_limit_drifted(self, session: Session) -> bool:
        """Return whether the recorded time limit is missing or stale."""
        node = self.live_record(session.hello)
        return node is None or abs(node.expires_at_ms - session.expires_at_ms) >= TIME_LIMIT_DRIFT_MS

    async def register(self, session: Session, *, out_of_memory: bool = False) -> None:
        """Commit the registration. Raises ``RaftdError`` if it is rejected."""
        last_contact_ms = 0
        if session.previous_contact_ms is not None:
            last_contact_ms = self._member.cluster_clock.now_ms() - (
                self._member.clock.monotonic_ms() - session.previous_contact_ms
            )
        command = replace(
            register_command(session.hello),
            out_of_memory=out_of_memory,
            last_contact_ms=last_contact_ms,
            invitation=session.invitation,
            expires_at_ms=session.expires_at_ms,
        )
        commands: tuple[Command, ...] = (reset_newer_fields(command, self._member.state.next_format),)
        previous = self._member.state.nodes.get(session.hello.name)
        if previous is not None and previous.store_id != session.hello.store_id and not command.temporary:
            # Take over a lost node's name. If that node has since returned, both commands are rejected.
            commands = (DeleteNode(previous.name), *commands)
        *_, reply = await self._member.node.propose(commands, timeout=COMMIT_TIMEOUT_S)
        if isinstance(reply, Rejection):
            raise reply.to_error()


def _validate_fields(hello: Hello) -> None:
    """Reject values that the state machine would not accept, or that peers and clients could not use.

    Raises:
        InvalidRequest: a value is empty, unknown, malformed or too large.
    """
    source = f"registration of {hello.name[:MAX_NAME_CHARS]!r}"
    try:
        check_name("the name", hello.name)
        split_reachable_address("the address", hello.address)
    except ConfigError as error:
        raise InvalidRequest(f"{source} rejected: {error.message}", hint=error.hint) from None
    if (hello.role, hello.name) == ("worker", "leader"):
        raise InvalidRequest(
            f"{source} rejected: the name is reserved",
            hint="start it with another --name and a new --data-dir",
        )
    texts = (hello.address, hello.version, *hello.kinds, *hello.labels.keys(), *hello.labels.values())
    if (
        hello.role not in _ROLES
        or validate_command(register_command(hello)) is not None
        or len(hello.secret) > SECRET_BYTES
        or len(hello.version) > MAX_NAME_CHARS
        or not all(text.isprintable() for text in texts)
    ):
        raise InvalidRequest(
            f"{source} has an empty, unknown, too long or unprintable value",
            hint=f"use at most {MAX_SLOTS} slots, {MAX_KINDS} kinds and {MAX_LABELS} labels, with printable names",
        )


def register_command(hello: Hello) -> RegisterNode:
    """Return the command that registers an executor."""
    return RegisterNode(
        name=hello.name,
        store_id=hello.store_id,
        incarnation=hello.incarnation,
        role=_ROLES[hello.role],
        slots=hello.slots,
        labels=tuple(sorted(hello.labels.items())),
        kinds=tuple(sorted(hello.kinds)),
        address=hello.address,
        temporary=hello.temporary,
        machine_id=hello.machine_id,
    )
