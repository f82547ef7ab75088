"""The Raft loop: feeds messages, ticks, proposals and reads to the core, and handles each ``Ready``.

A ``Ready`` lists what to persist, send and apply. Only this module handles it, in the order that ``raftd.raft.ready``
requires. Proposals and reads enter through ``raftd.node.raft_node.RaftNode``.

Everything runs on the event loop except the storage thread, which reports back through ``call_soon_threadsafe``. Each
iteration drains all pending input, so batching grows with load: many commands share an entry, and many entries share a
write and a message.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import secrets
from collections import deque
from collections.abc import Callable, Container, Sequence

from raftd.errors import ShuttingDown
from raftd.node.applier import Applier, ApplyQueue
from raftd.node.clock import Clock, ClusterClock, ElapsedTicks, Ticker
from raftd.node.log_writer import LogWriter
from raftd.node.planning import PlanDriver
from raftd.node.proposals import Proposer, ReadTracker
from raftd.node.protocols import LeaderHooks, PeerTransport, ReceivedSnapshot, Storage
from raftd.node.role import DiskFailover, LeadershipState
from raftd.node.snapshots import SnapshotManager
from raftd.raft import types as raft
from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Ready
from raftd.storage.writer_thread import LogStore

log = logging.getLogger(__name__)


APPLY_BUDGET_MS = 20
"""The time budget for applying entries in one iteration. It can be overrun by one entry."""

MAX_READIES = 8
"""An iteration yields to the event loop after this many ``Ready`` batches."""

LOST_ENTRIES_EXIT_S = 0.5
"""The exit delay after detecting lost log entries, which lets the node report the loss to the leader."""


class RaftLoop:
    """Drives the Raft core with input from the network, the storage thread and the clock.

    Args:
        storage: persists the log and the hard state.
        view: an in-memory copy of the durable log, which the core reads.
        cluster_clock: timestamps new entries.
        on_fatal: called once if the loop cannot continue; the process must exit.
        random_u64: draws each new entry's random number; the simulator passes its own.

    Attributes:
        proposer: the proposal queue. Call ``wake`` after adding to it.
        reads: the queue of linearizable reads.
        disk_full: whether submissions must be rejected because the disk is full.
        stopping: whether the loop has stopped or failed.
    """

    def __init__(
        self,
        raw: RawNode,
        storage: Storage,
        view: LogStore,
        peers: PeerTransport,
        applier: Applier,
        clock: Clock,
        cluster_clock: ClusterClock,
        tick_ms: int,
        on_fatal: Callable[[BaseException], None],
        random_u64: Callable[[], int] = lambda: secrets.randbits(64),
    ) -> None:
        self.raw = raw
        self._peers = peers
        self._observers: list[Callable[[Sequence[Message]], None]] = []
        self.applier = applier
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._on_fatal = on_fatal
        self.leadership = LeadershipState(raw.state.id)
        self._planner = PlanDriver(self.leadership, self.wake)
        self.proposer = Proposer(
            raw,
            applier.machine,
            cluster_clock,
            random_u64,
            self.leadership.not_leader,
            self._planner.extra_commands,
        )
        self._apply_queue = ApplyQueue(raw, applier, self.proposer, clock)
        self.disk_failover = DiskFailover(raw)
        self._snapshots: SnapshotManager
        """Set by ``start``, before the loop first runs."""
        self.disk_full = False
        self._event_loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        """Keeps the loop from inheriting the ``contextvars`` of whoever wakes it."""
        self._scheduled = False
        """Whether a call to ``_run`` is pending."""
        self._messages: deque[Message | ReceivedSnapshot] = deque()
        self._received: list[ReceivedSnapshot] = []
        self._unreachable: set[raft.NodeId] = set()
        self._exited: set[raft.NodeId] = set()
        self._last_contact_ms: dict[raft.NodeId, int] = {}
        self.reads = ReadTracker()
        self._log_writer = LogWriter(storage, view, self._send, clock.monotonic_ms)
        self._tick_ms = tick_ms
        self._awaits_disk = False
        """Whether the storage thread must wake the loop as soon as a write is durable."""
        self.ticker = Ticker(clock, tick_ms, self._run_now)
        self._started = False
        self.stopping = False
        self._halting = False
        """Whether an exit is scheduled because log entries were lost."""
        applier.bind(raw)

    # --- lifecycle and input -----------------------------------------------------------------------------------

    def start(self, hooks: LeaderHooks, snapshots: SnapshotManager) -> None:
        """Start the loop. The arguments depend on it, so they cannot be passed to the constructor."""
        self.leadership.hooks = hooks
        self._snapshots = snapshots
        self._started = True
        self.wake()

    async def stop(self) -> None:
        """Stop the loop, and fail pending proposals and reads."""
        self.stopping = True
        self.ticker.stop()
        error = ShuttingDown("this node is shutting down")
        self.proposer.close(error)
        self.reads.fail_all(error)
        self.leadership.end()

    def on_messages(self, observer: Callable[[Sequence[Message]], None]) -> None:
        """Register an observer for all Raft messages sent and received, except snapshots."""
        self._observers.append(observer)

    def deliver(self, messages: Sequence[Message]) -> None:
        """Queue messages from a peer."""
        self._notify_observers(messages)
        self._messages.extend(messages)
        if messages:
            self._last_contact_ms[messages[-1].sender] = self._clock.monotonic_ms()
        if not all(map(self.raw.can_wait, messages)):
            self.wake()

    def since_contact_ms(self, store_id: raft.NodeId) -> int | None:
        """Return the time since a peer's last message, or None if it has sent none."""
        contact_ms = self._last_contact_ms.get(store_id)
        return None if contact_ms is None else self._clock.monotonic_ms() - contact_ms

    def retain_contacts(self, store_ids: Container[raft.NodeId]) -> None:
        """Drop the contact times of all other peers."""
        self._last_contact_ms = {peer: ms for peer, ms in self._last_contact_ms.items() if peer in store_ids}

    def report_unreachable(self, store_id: raft.NodeId) -> None:
        """Report that messages to a peer may have been lost."""
        self._unreachable.add(store_id)
        self.wake()

    def report_exited(self, store_id: raft.NodeId) -> None:
        """Report that a peer's process has exited; see ``RawNode.report_exited``."""
        self._exited.add(store_id)
        self.wake()

    def durable(self, number: int) -> None:
        """Report that writes up to this ``Ready.number`` are durable. Called on the storage thread."""
        # Record it on this thread, or a busy event loop would look like a slow disk.
        self._log_writer.durable(number)
        if self._awaits_disk:
            self._event_loop.call_soon_threadsafe(self._run_now)

    def storage_full(self, full: bool) -> None:
        """Report whether the disk is too full for another log segment. Called on the storage thread."""
        self._event_loop.call_soon_threadsafe(self._on_storage_full, full)

    def wake(self) -> None:
        """Schedule an iteration, unless one is already pending."""
        if self._started and not self._scheduled:
            self._scheduled = True
            self._event_loop.call_soon(self._run, context=self._context)

    @property
    def configuration(self) -> raft.Configuration:
        """The core's current voters and learners."""
        return self.raw.state.configuration

    # --- SnapshotHost ------------------------------------------------------------------------------------------

    def receive(self, received: ReceivedSnapshot) -> None:
        """Queue a fully received snapshot for the core."""
        self._messages.append(received)
        self.wake()

    def report_snapshot(self, receiver: raft.NodeId, ok: bool) -> None:
        """Report the outcome of a snapshot transfer."""
        self.raw.report_snapshot(receiver, ok)
        self.wake()

    def halt(self, error: BaseException) -> None:
        """Terminate the process with a fatal error."""
        self._on_fatal(error)

    def snapshot_taken(self, snapshot: raft.Snapshot, snapshot_catchup_entries: int, kept_bytes: int) -> None:
        """See ``raftd.node.snapshots.SnapshotHost``."""
        self.raw.snapshot_taken(snapshot)
        self._log_writer.compact(snapshot.index, snapshot_catchup_entries, kept_bytes)
        self.wake()

    # --- the loop -----------------------------------------------------------------------------------------------

    def _run_now(self) -> None:
        """Run an iteration unless one is pending, without the event loop round trip that ``wake`` costs."""
        if not self._scheduled:
            self._run()

    def _run(self) -> None:
        self._scheduled = False
        if self.stopping:
            return
        try:
            self._iterate()
            if self._log_writer.in_progress:
                self._awaits_disk = self.raw.awaits_disk()
                # Avoid a lost wakeup: the write may have completed before the flag was set.
                if self._awaits_disk and self._log_writer.has_durable:
                    self.wake()
        except Exception as error:
            self.stopping = True
            self._on_fatal(error)

    def _iterate(self) -> None:
        elapsed = self.ticker.advance()
        if elapsed.quiet:
            self.raw.skip_ticks(elapsed.quiet)
        self._process_durable()
        self._process_messages()
        self._halt_if_entries_lost()
        self._process_reads()  # before the ticks, so that their heartbeats can confirm the reads
        self._process_ticks(elapsed)
        deadline_ms = self.ticker.now_ms + APPLY_BUDGET_MS
        last_applied = self.applier.last_applied
        for _ in range(MAX_READIES):
            self._planner.propose(self.proposer, self.ticker.last_ms)
            if self.proposer.has_queued:
                self.proposer.append_queued(self._event_loop.time())
            self._process_reads()
            if self.raw.has_ready():
                if self._handle_ready(self.raw.ready(), deadline_ms):
                    self._sleep()
                    return
            elif self._apply_queue:
                self._apply(deadline_ms)
            elif self.proposer.has_queued and self.proposer.is_due(self._event_loop.time()):
                break
            else:
                self._sleep()
                return
            if self._clock.monotonic_ms() >= deadline_ms:
                break
            if self.leadership.is_serving and self.applier.last_applied != last_applied:
                break  # let the proposers of these entries resume before the next plan
        self.wake()

    def _sleep(self) -> None:
        """Sleep until the next tick at which the core or the planner may have work."""
        quiet = self.raw.quiet_ticks()
        hooks = self.leadership.hooks
        if self.leadership.is_serving and hooks is not None:
            until_plan_ms = hooks.wake_ms - self.ticker.last_ms
            quiet = min(quiet, max(0, until_plan_ms - 1) // self._tick_ms)
        self.ticker.schedule(quiet)

    def _on_storage_full(self, full: bool) -> None:
        if full != self.disk_full:
            log.warning("disk is full; rejecting submissions" if full else "disk is no longer full")
            self.disk_full = full

    def _process_durable(self) -> None:
        number, installed = self._log_writer.drain_durable()
        if number:
            self.raw.persisted(number)
            self._apply_queue.add(installed)

    def _process_messages(self) -> None:
        for peer in self._unreachable:
            self.raw.report_unreachable(peer)
        self._unreachable.clear()
        while self._messages:
            message = self._messages.popleft()
            if isinstance(message, ReceivedSnapshot):
                self._received.append(message)
                message = message.announcement
            self.raw.step(message)
        while self._exited:
            self.raw.report_exited(self._exited.pop())

    def _halt_if_entries_lost(self) -> None:
        error = self.raw.lost_entries
        if error is not None and not self._halting:
            self._halting = True
            self._event_loop.call_later(LOST_ENTRIES_EXIT_S, self._on_fatal, error)

    def _process_ticks(self, elapsed: ElapsedTicks) -> None:
        """Deliver the ticks that may trigger an election or heartbeats, then run the periodic checks."""
        if not elapsed.quiet and not elapsed.due:
            return
        if elapsed.stalled_ms:
            # A stall does not advance Raft's clock, but the followers have gone
            # without heartbeats.
            self.raw.send_heartbeats_soon()
            if self.leadership.hooks is not None:
                self.leadership.hooks.stalled(elapsed.stalled_ms)
        for _ in range(elapsed.due):
            self.raw.tick()
        self.disk_failover.check(
            disk_full=self.disk_full,
            stalled_ms=self._log_writer.oldest_ms,
            quorum_ms=self._log_writer.committed_age_ms(self.raw.state.log.commit),
        )
        self._log_writer.flush_commit()
        self._planner.propose(self.proposer, self.ticker.last_ms)
        if self.leadership.is_serving:
            self.proposer.persist_time_if_idle()

    def _process_reads(self) -> None:
        if not self.reads.queued:
            return
        if not self.leadership.is_serving:
            self.reads.fail_queued(self.leadership.not_leader())
            return
        urgent = self.reads.urgent
        context = self.reads.start_round()
        try:
            self.raw.read_index(context, urgent=urgent)
        except raft.NotLeader:
            # The core has just stepped down; the next ``Ready`` will report it.
            self.reads.dropped((context,), self.leadership.not_leader())

    def _handle_ready(self, ready: Ready, deadline_ms: int) -> bool:
        """Handle a ``Ready`` in the order that ``raftd.raft.ready`` requires.

        Returns:
            True if the leader is waiting for this node to persist new entries. The caller must then yield to the event
                loop immediately, to release the GIL for the storage thread. Committed entries are applied in the next
                iteration.
        """
        self._send(ready.messages)
        self._log_writer.write(ready, self._claim_snapshot(ready.snapshot))
        self._process_durable()
        urgent = bool(ready.entries and ready.messages_after_persist) and not self._apply_queue
        self._apply_queue.add(ready.committed_entries)
        if not urgent:
            self._apply(deadline_ms)
        if ready.soft_state is not None:
            if ready.soft_state.leader != raft.NO_NODE:
                self._cluster_clock.start()
            if self.leadership.update(ready.soft_state):
                self.proposer.leadership_lost()
            self._maybe_serve()
        if ready.reads_dropped:
            self.reads.dropped(ready.reads_dropped, self.leadership.not_leader())
        self.reads.confirmed(ready.read_states)
        self.reads.applied(self.applier.last_applied)
        return urgent

    def _apply(self, until_ms: int) -> None:
        applied = self._apply_queue.apply(until_ms)
        if applied.index:
            self._maybe_serve()
            self.reads.applied(applied.index)
            self._snapshots.applied(applied.entries, applied.size_bytes)

    def _send(self, messages: Sequence[Message]) -> None:
        """Send messages. Snapshots use a separate stream so that they do not delay heartbeats."""
        if any(isinstance(message, InstallSnapshot) for message in messages):
            for message in messages:
                if isinstance(message, InstallSnapshot):
                    self._snapshots.send(message)
            messages = [message for message in messages if not isinstance(message, InstallSnapshot)]
        self._notify_observers(messages)
        self._peers.send(messages)

    def _notify_observers(self, messages: Sequence[Message]) -> None:
        for observer in self._observers:
            observer(messages)

    def _claim_snapshot(self, snapshot: raft.Snapshot | None) -> ReceivedSnapshot | None:
        """Return the received snapshot that the core is installing, if any, and discard the others."""
        claimed = None
        for received in self._received:
            if claimed is None and snapshot is not None and received.announcement.snapshot == snapshot:
                claimed = received
            else:
                self._snapshots.discard(received.file)
        self._received.clear()
        if snapshot is not None and claimed is None:
            raise raft.InvariantViolation(f"cannot install a snapshot that was not received: {snapshot}")
        return claimed

    def _maybe_serve(self) -> None:
        self.leadership.maybe_serve(self.raw.state.term, self.applier.last_applied_term)
