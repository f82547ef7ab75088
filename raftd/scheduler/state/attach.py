"""The Attach protocol between an executor and the leader: its messages, and the leases of nodes.

The messages are records without behaviour. ``raftd.node`` builds those of the leader from the replicated state, the
executor acts on them, and ``raftd.codec.attach_messages`` converts them to the messages of the same names in
``protos/scheduler.proto``. docs/internals/attach.md describes the protocol.

A lease says until when a node may run its attempts. The executor and the leader each compute its end on their own
monotonic clock, in milliseconds; readings of two machines are never compared.

- Safety: the executor's lease ends before the leader's does. The executor counts from the time at which it *sent* the
  last heartbeat. The leader counts from the time at which it *received* that heartbeat, which is never earlier. It adds
  the possible drift between the two clocks, a margin, and every stall of its own loop, because a heartbeat may have
  waited unread during the stall.
- Liveness: a new leader gives every node a full lease from the time at which it applied its first entry.

An attempt that has run for long also has a lease of its own, which is longer than that of its node. It begins and ends
by the same rules (docs/internals/decisions/scheduling.md).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from raftd import __version__
from raftd.base.formats import FORMAT
from raftd.base.measured import NOT_MEASURED, Measured
from raftd.scheduler.state.model import (
    AttemptOutcome,
    BlobRef,
    FencingToken,
    JobId,
    Record,
    StopReason,
    TaskId,
)

MAX_ATTEMPT_LEASE_MS = 600_000
"""The longest lease of an attempt, unless the lease of its node is longer. A task waits this long at most, before it
starts elsewhere because its node is lost."""

MAX_WAITING = 64
"""How many slots of a node can be occupied by attempts that wait for other tasks. Each needs memory for its process."""


class Message(Record):
    """Base class of the messages and their parts."""


class Hello(Message):
    """The first message of an executor: its identity, its capacity and the attempts that it is running.

    Attributes:
        store_id, name: not sent in this message. The leader takes them from the call, whose sender it has checked.
        start: a random number that the process has drawn at its start, to tell two processes of one store apart; 0 if
            unknown.
        version: the version of raftd.
        format: the newest format that it can read (``raftd.base.formats``).
        secret: the leader makes the access tokens of this executor's attempts from it, and never stores it.
        temporary: see ``Node``.
        left_ms: how long the worker still runs before it ends by itself; 0 if it has no time limit.
    """

    store_id: int
    name: str
    incarnation: int
    role: str
    slots: int
    labels: Mapping[str, str]
    kinds: tuple[str, ...]
    address: str
    running: tuple[FencingToken, ...]
    pid: int
    start: int = 0
    version: str = __version__
    format: int = FORMAT
    secret: bytes = b""
    temporary: bool = False
    left_ms: int = 0


STORING = "storing a result"
"""The progress message while a node stores a blob of an attempt. The fraction is then the part that was sent."""


class AttemptProgress(Message):
    """The progress of an attempt: ``fraction`` from 0 to 1, or negative if unknown."""

    token: FencingToken
    fraction: float
    message: str


class Heartbeat(Message):
    """A request to renew the lease. The executor counts the renewed lease from the time at which it sent this message.

    Attributes:
        out_of_memory: whether the kernel has just killed processes on this machine because it ran out of memory.
    """

    sequence: int
    progress: tuple[AttemptProgress, ...] = ()
    out_of_memory: bool = False


class Waiting(Message):
    """All attempts of the executor that wait for other tasks, so that other attempts can run in their place."""

    attempts: tuple[FencingToken, ...]


class AttemptEnded(Message):
    """The end of an attempt on its slot.

    The executor repeats this on every connection until the leader answers that the end is ``recorded``.

    Attributes:
        blob_holders: the nodes that have the result. Empty if the log lists them already, as it does for a result that
            the executor has stored.
        started_at_ms, ended_at_ms: on the executor's monotonic clock; 0 if the attempt was not started.
    """

    task_id: TaskId
    attempt: int
    token: FencingToken
    outcome: AttemptOutcome
    reason: str
    result: bytes | BlobRef | None
    blob_holders: tuple[str, ...]
    started_at_ms: int
    ended_at_ms: int
    output_files: tuple[tuple[str, BlobRef], ...] = ()
    measured: Measured = NOT_MEASURED


class AttachUp(Message):
    """A message from the executor to the leader. Any part may be absent.

    Attributes:
        leaving: the executor is shutting down and accepts no new attempts. This holds for the rest of the stream.
        clock_ms: the time on the executor's monotonic clock when it sent the message; 0 if ``ended`` is empty.
        waiting: the attempts that wait for other tasks. Sent in the first message after the Welcome, and after each
            change.
        stopped: the worker gives up its lease. It is leaving, and all of its ends are recorded. The leader answers
            with ``IncarnationLost`` when the log says so.
    """

    hello: Hello | None = None
    heartbeat: Heartbeat | None = None
    ended: tuple[AttemptEnded, ...] = ()
    leaving: bool = False
    clock_ms: int = 0
    waiting: Waiting | None = None
    stopped: bool = False


class Assignment(Message):
    """Everything that an executor needs to run one attempt.

    In ``args``, ``outputs``, ``stdout`` and ``stderr``, the array index has replaced ``{}``.

    Attributes:
        payload_ref: the payload, if it is a blob. The leader replaces it by the bytes before it sends the assignment.
        is_last: whether the task has no retry left, so that it does not run again if this attempt fails.
        access_token: with it, the task can use the cluster until this attempt ends.
        gpus: the names of the GPUs that the attempt may use; empty if the task has asked for none.
        memory_bytes: the attempt fails if it uses more; 0 if the task has asked for no memory.
        grace_ms: the time between SIGTERM and SIGKILL; 0 means that of the node.
        node_memory_bytes: the memory that the node offers, if the task has asked for memory. Operators can change it.
        crashes: as in ``Task``.
        shares_gpu: whether it has only a part of its GPU.
    """

    task_id: TaskId
    attempt: int
    token: FencingToken
    slot: int
    kind: str
    args: tuple[str, ...]
    payload: bytes = b""
    env: Mapping[str, str] = {}
    run_timeout_ms: int = 0
    array_index: int | None = None
    job_id: JobId | None = None
    stop: StopReason | None = None
    extra_slots: tuple[int, ...] = ()
    files: Mapping[str, str] = {}
    outputs: tuple[str, ...] = ()
    priority: int = 0
    program: str = ""
    payload_ref: BlobRef | None = None
    complete_output: bool = False
    is_last: bool = False
    access_token: str = ""
    gpus: tuple[str, ...] = ()
    memory_bytes: int = 0
    grace_ms: int = 0
    node_memory_bytes: int = 0
    crashes: int = 0
    shares_gpu: bool = False
    stdout: str = ""
    stderr: str = ""


class Welcome(Message):
    """The leader's answer to the Hello of an executor that it accepts.

    Attributes:
        desired: all attempts that the executor should be running. It stops all others.
    """

    lease_ms: int
    heartbeat_ms: int
    desired: tuple[Assignment, ...]
    leader: str


class AttemptLease(Message):
    """The lease of one attempt: how long it may run without the leader."""

    token: FencingToken
    lease_ms: int


class Renewal(Message):
    """The leader has renewed the lease. The new lease began when the executor sent heartbeat number ``sequence``.

    Attributes:
        attempts: the attempts whose own lease is longer than that of the node. These leases began at the same time.
    """

    sequence: int
    attempts: tuple[AttemptLease, ...] = ()


class Stop(Message):
    """A request to stop an attempt: SIGTERM, then SIGKILL after the grace period.

    If the reason is ``WITHDRAWN``, the executor drops the attempt only if it has not started.
    """

    token: FencingToken
    reason: StopReason


class AttachDown(Message):
    """A message from the leader to the executor. Any part may be absent.

    The executor acts on the parts in the order of the fields.
    """

    welcome: Welcome | None = None
    renewal: Renewal | None = None
    start: tuple[Assignment, ...] = ()
    stop: tuple[Stop, ...] = ()
    recorded: tuple[FencingToken, ...] = ()


NodeKey = tuple[str, int]
"""Name and incarnation of a node."""


@dataclass(frozen=True, slots=True)
class LeasePolicy:
    """The lengths of leases.

    Attributes:
        lease_ms: the lease of an executor (``Settings.lease_ms``).
        drift_permille: how far two clocks may drift apart, in thousandths of the elapsed time.
        margin_ms: how late the executor's supervisor may be when it kills attempts.
    """

    lease_ms: int = 6_000
    drift_permille: int = 10
    margin_ms: int = 500

    @property
    def heartbeat_ms(self) -> int:
        """The time between two heartbeats. Two in a row may get lost without loss of the lease."""
        return self.lease_ms // 3

    def attempt_lease_ms(self, run_ms: int) -> int:
        """Return the lease of an attempt that has run for this long: a tenth of that time, within limits.

        A new leader assumes that the lease is at least as long as every earlier one. So it must never shrink while the
        attempt runs.
        """
        return max(self.lease_ms, min(run_ms // 10, MAX_ATTEMPT_LEASE_MS))

    @property
    def leader_lease_ms(self) -> int:
        """The leader considers a node unreachable if it has received no heartbeat for this long."""
        return self.with_margin_ms(self.lease_ms)

    def with_margin_ms(self, lease_ms: int) -> int:
        """Return after which time on the leader's clock a lease of this length has certainly ended on its node."""
        return -(-lease_ms * (1000 + self.drift_permille) // 1000) + self.margin_ms


class LeaseTable:
    """The leader's deadlines for all nodes, from its first applied entry until it steps down.

    The book also has the deadlines of the attempts whose own leases are longer. When the lease of their node has
    expired, the leader marks the node as unreachable (``mark_unreachable``). From then on, the deadline of the node is
    the earliest one of its attempts.

    If the leader's event loop was blocked (a *stall*), all leases are extended by the duration of the stall. This does
    not change every entry of ``_deadlines``, only ``_stalls_ms``, the sum of all stalls. An entry is the deadline minus
    the sum at that time. Example: the sum is 200, and a node gets the deadline 1000. The entry is 800. After a stall of
    50 ms the sum is 250, so the deadline is 800 + 250 = 1050.

    ``_earliest_ms`` is the earliest deadline: before it, ``expired`` does not look at the nodes.
    """

    def __init__(self, policy: LeasePolicy, nodes: Iterable[NodeKey], now_ms: int) -> None:
        """Start a full lease for each node that is up.

        Args:
            nodes: the nodes that are up in the state.
            now_ms: when the leader applied the first entry of its term, on its monotonic clock.
        """
        self._policy = policy
        self._stalls_ms = 0
        self._revoked: set[NodeKey] = set()
        self._deadlines: dict[NodeKey, int] = {}
        self._attempts: dict[NodeKey, dict[FencingToken, int]] = {}
        self._earliest_ms = now_ms + policy.leader_lease_ms
        for node in nodes:
            self.grant(node, now_ms)

    def grant(self, node: NodeKey, now_ms: int) -> None:
        """Start the lease of a node that has registered.

        Do nothing after ``revoke``, because the leader has already proposed to mark this node as lost.
        """
        if node not in self._revoked:
            self._deadlines.pop(node, None)  # if it was unreachable, this is the deadline of an attempt
            self._extend(node, now_ms)

    def renew(self, node: NodeKey, received_ms: int, attempts: Iterable[AttemptLease] = ()) -> bool:
        """Extend the lease of a node, and those of its attempts.

        Call this only after a quorum has confirmed that this leader still led when the heartbeat arrived.

        Args:
            attempts: the attempts on the node whose own lease is longer than that of the node.

        Returns:
            Whether to confirm the renewal to the executor. False after ``revoke``, because the tasks of the node may
            already run elsewhere.
        """
        if node in self._revoked or node not in self._deadlines:
            return False
        self._extend(node, received_ms)
        previous, leases = self._attempts.get(node, {}), {}
        for lease in attempts:
            relative_ms = received_ms + self._policy.with_margin_ms(lease.lease_ms) - self._stalls_ms
            leases[lease.token] = max(relative_ms, previous.get(lease.token, relative_ms))
        self._attempts[node] = leases
        return True

    def record_stall(self, stall_ms: int) -> None:
        """Extend all leases by the time for which the leader's event loop was blocked.

        Heartbeats may have waited unread during this time.
        """
        self._stalls_ms += max(0, stall_ms)

    def revoke(self, node: NodeKey, kept: Collection[FencingToken] = ()) -> None:
        """Do not renew the lease of this incarnation, because the leader has proposed to end its attempts.

        Args:
            kept: the attempts that go on, because they have a lease.
        """
        self._revoked.add(node)
        leases = self._attempts.get(node, {})
        self._attempts[node] = {token: leases[token] for token in kept}

    def mark_unreachable(self, node: NodeKey) -> None:
        """Let the lease of a node end when the first of its attempts has no lease any more.

        Call this when the attempts without a lease have ended in the state. From then on, the node can register again,
        and its lease can be renewed.
        """
        self._revoked.discard(node)
        self._deadlines[node] = min(self._attempts[node].values(), default=self._deadlines[node])
        self._earliest_ms = min(self._earliest_ms, self._deadlines[node] + self._stalls_ms)

    def remove(self, node: NodeKey) -> None:
        """Remove everything about an incarnation that is marked as lost or has been replaced by a later one.

        Another node can then have the same name and incarnation.
        """
        self._revoked.discard(node)
        self._deadlines.pop(node, None)
        self._attempts.pop(node, None)

    def deadline_ms(self, node: NodeKey) -> int | None:
        """Return when the leader considers the node lost, or None if the node has no lease."""
        relative_ms = self._deadlines.get(node)
        return None if relative_ms is None else relative_ms + self._stalls_ms

    def attempt_deadline_ms(self, node: NodeKey, token: FencingToken) -> int | None:
        """Return when the task of an attempt can start elsewhere, or None if the node has no lease."""
        relative_ms = self._attempts.get(node, {}).get(token)
        return self.deadline_ms(node) if relative_ms is None else relative_ms + self._stalls_ms

    def leased(self, node: NodeKey, now_ms: int) -> frozenset[FencingToken]:
        """Return the attempts on a node whose own lease has not expired."""
        cutoff_ms = now_ms - self._stalls_ms
        leases = self._attempts.get(node, {})
        return frozenset(token for token, relative_ms in leases.items() if relative_ms >= cutoff_ms)

    def expired(self, now_ms: int) -> tuple[NodeKey, ...]:
        """Return the nodes whose leases have expired, sorted by name.

        The leader then proposes to end their attempts (``revoke``), except those that have a lease (``leased``). The
        nodes stay in the result until the proposal is applied (``mark_unreachable`` or ``remove``).
        """
        if now_ms <= self._earliest_ms:
            return ()
        cutoff_ms = now_ms - self._stalls_ms
        late = tuple(sorted(node for node, relative_ms in self._deadlines.items() if relative_ms < cutoff_ms))
        self._earliest_ms = self._stalls_ms + min(
            self._deadlines.values(), default=now_ms + self._policy.leader_lease_ms
        )
        return late

    def _extend(self, node: NodeKey, from_ms: int) -> None:
        relative_ms = from_ms + self._policy.leader_lease_ms - self._stalls_ms
        # If heartbeats arrive out of order, an older one must not shorten the lease that the executor counts on.
        self._deadlines[node] = max(relative_ms, self._deadlines.get(node, relative_ms))
        self._earliest_ms = min(self._earliest_ms, relative_ms + self._stalls_ms)
