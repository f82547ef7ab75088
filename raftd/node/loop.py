"""The loop that runs the Raft core: it passes in messages, ticks, proposals and reads, and handles the output.

The output of the core is a ``Ready``: what to write, send and apply. Only this module handles it, in the order that
``raftd.raft.ready`` defines. Other parts of the process use the subclass ``raftd.node.raft_node.Node``, which has calls such
as ``propose`` and ``read_barrier``.

Everything runs on the event loop's thread except the storage thread, which reports back through
``call_soon_threadsafe``. One turn of the loop handles everything that has arrived. So under load, many commands share
one entry, and many entries share one write and one message.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import secrets
from collections import deque
from collections.abc import Callable, Sequence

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
"""One turn of the loop applies entries for at most this long, plus the time for one entry. The rest waits."""

MAX_READIES = 8
"""One turn handles at most this many outputs of the core. Then other tasks of the event loop can run."""

LOST_ENTRIES_EXIT_S = 0.5
"""How long the process keeps running after the node has noticed that its disk has lost log entries.

During this time, the node reports the loss to the leader.
"""


class RaftLoop:
    """Runs the Raft core. The subclass ``raftd.node.raft_node.Node`` adds calls such as ``propose``.

    Args:
        storage: writes the log and the hard state.
        view: a copy in memory of the log entries that are on disk. The core reads this copy.
        cluster_clock: the time for new entries.
        on_fatal: called once if the loop cannot continue; the process must end.
        random_u64: the random number for new entries; a simulator passes its own.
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
        """Set by ``start``. The loop does not run before that."""
        self.disk_full = False
        self._event_loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        """The ``contextvars`` of the loop. Otherwise it would run with those of the caller that wakes it."""
        self._scheduled = False
        """Whether the event loop will soon call ``_run``."""
        self._messages: deque[Message | ReceivedSnapshot] = deque()
        self._received: list[ReceivedSnapshot] = []
        self._unreachable: set[raft.NodeId] = set()
        self._exited: set[raft.NodeId] = set()
        self._heard_ms: dict[raft.NodeId, int] = {}
        self.reads = ReadTracker()
        self._log_writer = LogWriter(storage, view, self._send, clock.monotonic_ms)
        self._tick_ms = tick_ms
        self._awaits_disk = False
        """Whether the storage thread must wake the loop as soon as a write is on disk."""
        self.ticker = Ticker(clock, tick_ms, self._run_now)
        self._started = False
        self.stopping = False
        self._halting = False
        """Set when the disk has lost log entries. The process ends ``LOST_ENTRIES_EXIT_S`` later."""
        applier.bind(raw)

    # --- for other parts of the process -------------------------------------------------------------------------

    def start(self, hooks: LeaderHooks, snapshots: SnapshotManager) -> None:
        """Start the loop. It gets these two parts only now, because they call it."""
        self.leadership.hooks = hooks
        self._snapshots = snapshots
        self._started = True
        self.wake()

    async def stop(self) -> None:
        """End the loop. Callers that still wait receive ``ShuttingDown``."""
        self.stopping = True
        self.ticker.stop()
        error = ShuttingDown("this node is shutting down")
        self.proposer.close(error)
        self.reads.fail_all(error)
        self.leadership.end()

    def on_messages(self, observer: Callable[[Sequence[Message]], None]) -> None:
        """Call ``observer`` with all messages of Raft that this node sends or receives, except those of snapshots."""
        self._observers.append(observer)

    def deliver(self, messages: Sequence[Message]) -> None:
        """Handle messages from another node."""
        self._observe(messages)
        self._messages.extend(messages)
        if messages:
            self._heard_ms[messages[-1].sender] = self._clock.monotonic_ms()
        if not all(map(self.raw.can_wait, messages)):
            self.wake()

    def silence_ms(self, store_id: raft.NodeId) -> int | None:
        """Return the time since the last message from another node; None if there was none."""
        heard_ms = self._heard_ms.get(store_id)
        return None if heard_ms is None else self._clock.monotonic_ms() - heard_ms

    def report_unreachable(self, store_id: raft.NodeId) -> None:
        """Tell the core that messages to another node may be lost."""
        self._unreachable.add(store_id)
        self.wake()

    def report_exited(self, store_id: raft.NodeId) -> None:
        """Tell the core that the process of another node has ended; see ``RawNode.report_ended``."""
        self._exited.add(store_id)
        self.wake()

    def durable(self, number: int) -> None:
        """Record that the core's outputs up to this ``Ready.number`` are on disk. The storage thread calls this."""
        # Record the number in this thread. If the event loop did it and were busy, the disk would seem to be slow.
        self._log_writer.durable(number)
        if self._awaits_disk:
            self._event_loop.call_soon_threadsafe(self._run_now)

    def storage_full(self, full: bool) -> None:
        """Record whether the disk is too full for the next log file. The storage thread calls this."""
        self._event_loop.call_soon_threadsafe(self._on_storage_full, full)

    def wake(self) -> None:
        """Run the loop soon. It then handles everything that has arrived."""
        if self._started and not self._scheduled:
            self._scheduled = True
            self._event_loop.call_soon(self._run, context=self._context)

    @property
    def configuration(self) -> raft.Configuration:
        """The voters and learners that the core uses now."""
        return self.raw.state.configuration

    # --- for the snapshots --------------------------------------------------------------------------------------

    def receive(self, received: ReceivedSnapshot) -> None:
        """Handle a snapshot that has arrived completely."""
        self._messages.append(received)
        self.wake()

    def report_snapshot(self, receiver: raft.NodeId, ok: bool) -> None:
        """Tell the core whether a follower has received its snapshot."""
        self.raw.report_snapshot(receiver, ok)
        self.wake()

    def halt(self, error: BaseException) -> None:
        """End the process because of an error."""
        self._on_fatal(error)

    def snapshot_taken(self, snapshot: raft.Snapshot, kept_entries: int, kept_bytes: int) -> None:
        """See ``raftd.node.snapshots.Core.snapshot_taken``."""
        self.raw.snapshot_taken(snapshot)
        self._log_writer.compact(snapshot.index, kept_entries, kept_bytes)
        self.wake()

    # --- the loop -----------------------------------------------------------------------------------------------

    def _run_now(self) -> None:
        """Run a turn now, unless ``wake`` has scheduled one. ``wake`` takes another iteration of the event loop."""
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
                # The write may have ended before the line above. Then the storage thread has not woken the loop.
                if self._awaits_disk and self._log_writer.has_durable:
                    self.wake()
        except Exception as error:
            self.stopping = True
            self._on_fatal(error)

    def _iterate(self) -> None:
        elapsed = self.ticker.take()
        if elapsed.quiet:
            self.raw.skip_ticks(elapsed.quiet)
        self._process_durable()
        self._process_messages()
        self._halt_if_entries_lost()
        self._process_reads()  # before the ticks, whose heartbeats can confirm them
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
                break  # before the next plan, let the callers continue whose entries were just applied
        self.wake()

    def _sleep(self) -> None:
        """Let the loop sleep until the next tick at which the core may have something to do."""
        quiet = self.raw.quiet_ticks()
        hooks = self.leadership.hooks
        if self.leadership.is_serving and hooks is not None:
            until_plan_ms = hooks.wake_ms - self.ticker.last_ms
            quiet = min(quiet, max(0, until_plan_ms - 1) // self._tick_ms)
        self.ticker.sleep(quiet)

    def _on_storage_full(self, full: bool) -> None:
        if full != self.disk_full:
            log.warning("disk is full; rejecting submissions" if full else "disk is no longer full")
            self.disk_full = full

    def _process_durable(self) -> None:
        number, installed = self._log_writer.take_durable()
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
            self.raw.report_ended(self._exited.pop())

    def _halt_if_entries_lost(self) -> None:
        error = self.raw.lost_entries
        if error is not None and not self._halting:
            self._halting = True
            self._event_loop.call_later(LOST_ENTRIES_EXIT_S, self._on_fatal, error)

    def _process_ticks(self, elapsed: ElapsedTicks) -> None:
        """Count the ticks at which the core may campaign or send heartbeats. Then do what is due at every tick."""
        if not elapsed.quiet and not elapsed.due:
            return
        if elapsed.stalled_ms:
            # The stall does not count as time (docs/internals/decisions/raft.md), but the followers have heard nothing
            # meanwhile.
            self.raw.send_heartbeats_soon()
            if self.leadership.hooks is not None:
                self.leadership.hooks.stalled(elapsed.stalled_ms)
        for _ in range(elapsed.due):
            self.raw.tick()
        self.disk_failover.check(disk_full=self.disk_full, stalled_ms=self._log_writer.oldest_ms)
        self._log_writer.flush_commit()
        self._planner.propose(self.proposer, self.ticker.last_ms)
        if self.leadership.is_serving:
            self.proposer.stamp_if_idle()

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
            # The core has just stepped down. The rest of this node learns that from the next ``Ready``.
            self.reads.dropped((context,), self.leadership.not_leader())

    def _handle_ready(self, ready: Ready, deadline_ms: int) -> bool:
        """Handle the output of the core in the order that ``raftd.raft.ready`` defines.

        Returns:
            True if the leader waits until this node has written new entries to its disk. Then the caller must return to
            the event loop at once: the storage thread writes the entries, and needs the interpreter lock (GIL) that
            this thread holds. Committed entries are applied in the next call of ``_iterate``.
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
                self._cluster_clock.run()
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
        """Send messages. Snapshots have a separate stream, so that they do not delay heartbeats."""
        if any(isinstance(message, InstallSnapshot) for message in messages):
            for message in messages:
                if isinstance(message, InstallSnapshot):
                    self._snapshots.send(message)
            messages = [message for message in messages if not isinstance(message, InstallSnapshot)]
        self._observe(messages)
        self._peers.send(messages)

    def _observe(self, messages: Sequence[Message]) -> None:
        for observer in self._observers:
            observer(messages)

    def _claim_snapshot(self, snapshot: raft.Snapshot | None) -> ReceivedSnapshot | None:
        """Return the received snapshot that the core wants to install now, or None. Discard all others."""
        claimed = None
        for received in self._received:
            if claimed is None and snapshot is not None and received.announcement.snapshot == snapshot:
                claimed = received
            else:
                self._snapshots.discard(received.file)
        self._received.clear()
        if snapshot is not None and claimed is None:
            raise raft.InvariantViolation(f"the core installs a snapshot that has not arrived: {snapshot}")
        return claimed

    def _maybe_serve(self) -> None:
        self.leadership.maybe_serve(self.raw.state.term, self.applier.last_applied_term)
