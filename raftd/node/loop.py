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

from raftd.errors import RaftdError, ShuttingDown
from raftd.node.applier import Applier, ApplyQueue
from raftd.node.clock import Clock, ClusterClock, ElapsedTicks, Ticker
from raftd.node.log_writer import LogWriter
from raftd.node.proposals import SHARE_ENTRY_S, Proposal, Proposer, ReadTracker
from raftd.node.protocols import LeaderHooks, MemberClient, PeerTransport, ReceivedSnapshot, Storage
from raftd.node.role import DiskFailover, LeadershipState
from raftd.node.snapshots import SnapshotManager
from raftd.raft import types as raft
from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Ready, Status
from raftd.scheduler.state.commands import Command
from raftd.scheduler.state.replies import Reply
from raftd.storage.writer_thread import LogStore

log = logging.getLogger(__name__)


APPLY_MS_PER_TURN = 20
"""One turn of the loop applies entries for at most this long, plus the time for one entry. The rest waits."""

READIES_PER_TURN = 8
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
        member_client: asks the leader for a read index.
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
        member_client: MemberClient,
        random_u64: Callable[[], int] = lambda: secrets.randbits(64),
    ) -> None:
        self._raw = raw
        self._peers = peers
        self._observers: list[Callable[[Sequence[Message]], None]] = []
        self._applier = applier
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._on_fatal = on_fatal
        self._leader_reads = member_client
        self._leadership = LeadershipState(raw.state.id)
        self._proposer = Proposer(
            raw, applier.machine, cluster_clock, random_u64, self._leadership.not_leader, self._extra_commands
        )
        self._apply_queue = ApplyQueue(raw, applier, self._proposer, clock)
        self._disk_failover = DiskFailover(raw)
        self._snapshots: SnapshotManager
        """Set by ``start``. The loop does not run before that."""
        self._disk_full = False
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        """The ``contextvars`` of the loop. Otherwise it would run with those of the caller that wakes it."""
        self._woken = False
        """Whether the event loop will soon call ``_run``."""
        self._messages: deque[Message | ReceivedSnapshot] = deque()
        self._arrived: list[ReceivedSnapshot] = []
        self._unreachable: set[raft.NodeId] = set()
        self._ended: set[raft.NodeId] = set()
        self._heard_ms: dict[raft.NodeId, int] = {}
        self._reads = ReadTracker()
        self._watchers = 0
        """How many clients of this node wait for new entries."""
        self._writes = LogWriter(storage, view, self._send, clock.monotonic_ms)
        self._tick_ms = tick_ms
        self._awaits_disk = False
        """Whether the storage thread must wake the loop as soon as a write is on disk."""
        self._ticks = Ticker(clock, tick_ms, self._run_now)
        self._started = False
        self._stopping = False
        self._ending = False
        """Set when the disk has lost log entries. The process ends ``LOST_ENTRIES_EXIT_S`` later."""
        applier.bind(raw)

    # --- for other parts of the process -------------------------------------------------------------------------

    def start(self, hooks: LeaderHooks, snapshots: SnapshotManager) -> None:
        """Start the loop. It gets these two parts only now, because they call it."""
        self._leadership.hooks = hooks
        self._snapshots = snapshots
        self._started = True
        self.wake()

    async def stop(self) -> None:
        """End the loop. Callers that still wait receive ``ShuttingDown``."""
        self._stopping = True
        self._ticks.stop()
        error = ShuttingDown("this node is shutting down")
        self._proposer.close(error)
        self._reads.fail_all(error)
        self._leadership.end()

    def on_messages(self, observer: Callable[[Sequence[Message]], None]) -> None:
        """Call ``observer`` with all messages of Raft that this node sends or receives, except those of snapshots."""
        self._observers.append(observer)

    def deliver(self, messages: Sequence[Message]) -> None:
        """Handle messages from another node."""
        self._observe(messages)
        self._messages.extend(messages)
        if messages:
            self._heard_ms[messages[-1].sender] = self._clock.monotonic_ms()
        if not all(map(self._raw.can_wait, messages)):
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
        self._ended.add(store_id)
        self.wake()

    def durable(self, number: int) -> None:
        """Record that the core's outputs up to this ``Ready.number`` are on disk. The storage thread calls this."""
        # Record the number in this thread. If the event loop did it and were busy, the disk would seem to be slow.
        self._writes.durable(number)
        if self._awaits_disk:
            self._loop.call_soon_threadsafe(self._run_now)

    def storage_full(self, full: bool) -> None:
        """Record whether the disk is too full for the next log file. The storage thread calls this."""
        self._loop.call_soon_threadsafe(self._on_storage_full, full)

    def wake(self) -> None:
        """Run the loop soon. It then handles everything that has arrived."""
        if self._started and not self._woken:
            self._woken = True
            self._loop.call_soon(self._run, context=self._context)

    @property
    def leader(self) -> raft.NodeId:
        """The store id of the leader; 0 if it is not known."""
        return self._leadership.leader

    @property
    def leader_known(self) -> bool:
        """Whether a leader is known."""
        return self._leadership.leader != raft.NO_NODE

    @property
    def is_leader(self) -> bool:
        """Whether this node leads and may answer calls, because it has applied the first entry of its own term."""
        return self._leadership.is_serving

    def status(self) -> Status:
        """Return the state of the Raft core."""
        return self._raw.status()

    @property
    def lag_ms(self) -> float:
        """The maximum delay of this loop in the current and the previous ten-second window."""
        return self._ticks.lag.max_ms

    @property
    def disk_full(self) -> bool:
        """Whether this node refuses submissions because its disk is full."""
        return self._disk_full

    @property
    def configuration(self) -> raft.Configuration:
        """The voters and learners that the core uses now."""
        return self._raw.state.configuration

    def members_changed(self) -> None:
        """Wake the callers that wait for the leader: its name or address may have been unknown until now."""
        self._leadership.announce()

    async def leader_changed(self) -> None:
        """Wait until the leader changes, or until this node starts or stops serving as the leader."""
        await self._leadership.changed()

    # --- for the snapshots --------------------------------------------------------------------------------------

    def receive(self, received: ReceivedSnapshot) -> None:
        """Handle a snapshot that has arrived completely."""
        self._messages.append(received)
        self.wake()

    def report_snapshot(self, receiver: raft.NodeId, ok: bool) -> None:
        """Tell the core whether a follower has received its snapshot."""
        self._raw.report_snapshot(receiver, ok)
        self.wake()

    def halt(self, error: BaseException) -> None:
        """End the process because of an error."""
        self._on_fatal(error)

    def snapshot_taken(self, snapshot: raft.Snapshot, kept_entries: int, kept_bytes: int) -> None:
        """See ``raftd.node.snapshots.Core.snapshot_taken``."""
        self._raw.snapshot_taken(snapshot)
        self._writes.compact(snapshot.index, kept_entries, kept_bytes)
        self.wake()

    # --- the loop -----------------------------------------------------------------------------------------------

    def _run_now(self) -> None:
        """Run a turn now, unless ``wake`` has scheduled one. ``wake`` takes another iteration of the event loop."""
        if not self._woken:
            self._run()

    def _run(self) -> None:
        self._woken = False
        if self._stopping:
            return
        try:
            self._turn()
            if self._writes.in_progress:
                self._awaits_disk = self._raw.awaits_disk()
                # The write may have ended before the line above. Then the storage thread has not woken the loop.
                if self._awaits_disk and self._writes.has_durable:
                    self.wake()
        except Exception as error:
            self._stopping = True
            self._on_fatal(error)

    def _turn(self) -> None:
        passed = self._ticks.take()
        if passed.quiet:
            self._raw.skip_ticks(passed.quiet)
        self._take_durable()
        self._take_messages()
        self._end_if_entries_are_lost()
        self._take_reads()  # before the ticks, whose heartbeats can confirm them
        self._take_ticks(passed)
        applied_until_ms = self._ticks.now_ms + APPLY_MS_PER_TURN
        last_applied = self._applier.last_applied
        for _ in range(READIES_PER_TURN):
            self._plan()
            if self._proposer.has_queued:
                self._proposer.append_queued(self._loop.time())
            self._take_reads()
            if self._raw.has_ready():
                if self._carry_out(self._raw.ready(), applied_until_ms):
                    self._sleep()
                    return
            elif self._apply_queue:
                self._apply(applied_until_ms)
            elif self._proposer.has_queued and self._proposer.is_due(self._loop.time()):
                break
            else:
                self._sleep()
                return
            if self._clock.monotonic_ms() >= applied_until_ms:
                break
            if self.is_leader and self._applier.last_applied != last_applied:
                break  # before the next plan, let the callers continue whose entries were just applied
        self.wake()

    def _sleep(self) -> None:
        """Let the loop sleep until the next tick at which the core may have something to do."""
        quiet = self._raw.quiet_ticks()
        hooks = self._leadership.hooks
        if self.is_leader and hooks is not None:
            until_plan_ms = hooks.wake_ms - self._ticks.last_ms
            quiet = min(quiet, max(0, until_plan_ms - 1) // self._tick_ms)
        self._ticks.sleep(quiet)

    def _on_storage_full(self, full: bool) -> None:
        if full != self._disk_full:
            log.warning("the disk is full: submissions are refused" if full else "the disk has room again")
            self._disk_full = full

    def _take_durable(self) -> None:
        reached, installed = self._writes.take_durable()
        if reached:
            self._raw.persisted(reached)
            self._apply_queue.add(installed)

    def _take_messages(self) -> None:
        for peer in self._unreachable:
            self._raw.report_unreachable(peer)
        self._unreachable.clear()
        while self._messages:
            message = self._messages.popleft()
            if isinstance(message, ReceivedSnapshot):
                self._arrived.append(message)
                message = message.announcement
            self._raw.step(message)
        while self._ended:
            self._raw.report_ended(self._ended.pop())

    def _end_if_entries_are_lost(self) -> None:
        error = self._raw.lost_entries
        if error is not None and not self._ending:
            self._ending = True
            self._loop.call_later(LOST_ENTRIES_EXIT_S, self._on_fatal, error)

    def _take_ticks(self, passed: ElapsedTicks) -> None:
        """Count the ticks at which the core may campaign or send heartbeats. Then do what is due at every tick."""
        if not passed.quiet and not passed.due:
            return
        if passed.stalled_ms:
            # The stall does not count as time (docs/internals/decisions/raft.md), but the followers have heard nothing
            # meanwhile.
            self._raw.send_heartbeats_soon()
            if self._leadership.hooks is not None:
                self._leadership.hooks.stalled(passed.stalled_ms)
        for _ in range(passed.due):
            self._raw.tick()
        self._disk_failover.check(disk_full=self._disk_full, stalled_ms=self._writes.oldest_ms)
        self._writes.flush_commit()
        self._plan()
        if self.is_leader:
            self._proposer.stamp_if_idle()

    def _take_reads(self) -> None:
        if not self._reads.queued:
            return
        if not self.is_leader:
            self._reads.fail_queued(self._leadership.not_leader())
            return
        urgent = self._reads.urgent
        context = self._reads.start_round()
        try:
            self._raw.read_index(context, urgent=urgent)
        except raft.NotLeader:
            # The core has just stepped down. The rest of this node learns that from the next ``Ready``.
            self._reads.dropped((context,), self._leadership.not_leader())

    def _carry_out(self, ready: Ready, applied_until_ms: int) -> bool:
        """Handle the output of the core in the order that ``raftd.raft.ready`` defines.

        Returns:
            True if the leader waits until this node has written new entries to its disk. Then the caller must return to
            the event loop at once: the storage thread writes the entries, and needs the interpreter lock (GIL) that
            this thread holds. Committed entries are applied in the next call of ``_turn``.
        """
        self._send(ready.messages)
        self._writes.write(ready, self._match_arrived(ready.snapshot))
        self._take_durable()
        urgent = bool(ready.entries and ready.messages_after_persist) and not self._apply_queue
        self._apply_queue.add(ready.committed_entries)
        if not urgent:
            self._apply(applied_until_ms)
        if ready.soft_state is not None:
            if ready.soft_state.leader != raft.NO_NODE:
                self._cluster_clock.run()
            if self._leadership.update(ready.soft_state):
                self._proposer.leadership_lost()
            self._settle_leadership()
        if ready.reads_dropped:
            self._reads.dropped(ready.reads_dropped, self._leadership.not_leader())
        self._reads.confirmed(ready.read_states)
        self._reads.applied(self._applier.last_applied)
        return urgent

    def _apply(self, until_ms: int) -> None:
        applied = self._apply_queue.apply(until_ms)
        if applied.index:
            self._settle_leadership()
            self._reads.applied(applied.index)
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

    def _match_arrived(self, snapshot: raft.Snapshot | None) -> ReceivedSnapshot | None:
        """Return the received snapshot that the core wants to install now, or None. Discard all others."""
        wanted = None
        for received in self._arrived:
            if wanted is None and snapshot is not None and received.announcement.snapshot == snapshot:
                wanted = received
            else:
                self._snapshots.discard(received.file)
        self._arrived.clear()
        if snapshot is not None and wanted is None:
            raise raft.InvariantViolation(f"the core installs a snapshot that has not arrived: {snapshot}")
        return wanted

    def _plan(self) -> None:
        hooks = self._leadership.hooks
        now_ms = self._ticks.last_ms
        if not self._leadership.is_serving or hooks is None or now_ms < hooks.next_plan_ms:
            return
        commands = tuple(hooks.plan(now_ms))
        if commands:
            proposal = self._planned(hooks, commands)
            if hooks.can_wait(commands):
                self._share_entry(proposal)
            self._proposer.add(proposal)
            self.wake()

    def _share_entry(self, proposal: Proposal) -> None:
        """Let a proposal wait a few milliseconds for others, so that they share an entry."""
        proposal.append_at = self._loop.time() + SHARE_ENTRY_S
        self._loop.call_at(proposal.append_at, self.wake)

    def _extra_commands(self, batch: Sequence[Command]) -> Proposal | None:
        hooks = self._leadership.hooks
        if not self._leadership.is_serving or hooks is None:
            return None
        commands = tuple(hooks.extra_commands(batch))
        return self._planned(hooks, commands) if commands else None

    def _planned(self, hooks: LeaderHooks, commands: tuple[Command, ...]) -> Proposal:
        done: asyncio.Future[tuple[Reply, ...]] = self._loop.create_future()

        def settle(future: asyncio.Future[tuple[Reply, ...]]) -> None:
            error = future.exception()
            hooks.on_settled(commands, error if isinstance(error, RaftdError) else None)
            self.wake()

        done.add_done_callback(settle)
        return Proposal(commands, 128 * len(commands), self._loop.time() + 3600, done, internal=True)

    def _settle_leadership(self) -> None:
        self._leadership.maybe_serve(self._raw.state.term, self._applier.last_applied_term)

    def _check_leads(self) -> None:
        if self._stopping:
            raise ShuttingDown("this node is shutting down")
        if not self.is_leader:
            raise self._leadership.not_leader()
