"""Snapshots of one node: take, send and receive them, compact the log, and load the newest one at startup.

Taking a snapshot does not block the loop: the state is frozen, encoded in small parts, and written by another thread. A
snapshot is valid only when it is complete, synced and renamed. A received snapshot is also decoded by another thread,
before it is passed to the core.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

from raftd.base.backoff import ExponentialBackoff
from raftd.base.config import NodeConfig
from raftd.codec.entries import UndecodableEntry, decode_genesis, registrations
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.errors import RaftdError, ShuttingDown, StorageError, Unavailable, UnknownFormat
from raftd.node.applier import Applier, OfflineCore
from raftd.node.clock import ClusterClock, SystemClock
from raftd.node.member_directory import MemberView, members_of
from raftd.node.protocols import ReceivedSnapshot
from raftd.raft.messages import InstallSnapshot
from raftd.raft.types import Configuration, Entry, EntryType, NodeId, Snapshot
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.replicated import State
from raftd.storage.directory import DataDirectory
from raftd.storage.errors import CorruptStore
from raftd.storage.snapshot_files import SnapshotReader, SnapshotWriter

log = logging.getLogger(__name__)

CHUNK_BYTES = 256 * 1024
"""The size of the parts that are written and sent. With parts, even a large snapshot needs little memory."""

RETRY_ENTRIES = 4_096
"""After a snapshot could not be written (disk full), try again when this many entries were applied."""

MIN_BACKOFF_S = 0.2
MAX_BACKOFF_S = 5.0
"""The longest pause between two streams to a follower that cannot receive a snapshot, for example because its disk is
full.

The pause doubles after each failure. There is no pause after the first failure, because the connection may have been
interrupted only briefly.
"""

CLOSE_TIMEOUT_S = 5.0
"""The maximum time that a node waits for the disk when it stops."""

ThreadRunner = Callable[..., Awaitable[Any]]
"""Runs a function in another thread (``asyncio.to_thread``), so that it does not block the event loop."""


class SnapshotFiles(Protocol):
    """The snapshots on disk (``raftd.storage.snapshot_files.SnapshotStore``). Its calls block."""

    @property
    def newest(self) -> Snapshot | None:
        """The newest complete snapshot."""

    def begin(self, index: int, term: int, configuration: Configuration, *, received: bool) -> SnapshotWriter:
        """Create a file under a temporary name."""

    def publish(self, file: SnapshotWriter, /) -> Snapshot:
        """Rename the file to its final name, with fsync. Raises ``ValueError`` if there is a newer snapshot."""

    def open(self, snapshot: Snapshot) -> SnapshotReader:
        """Open this snapshot. Raises ``StorageError`` if it no longer exists."""


class SnapshotTransport(Protocol):
    """Sends snapshots to other nodes (``raftd.transport.snapshot_sender.SnapshotSender``)."""

    async def send(self, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]) -> None:
        """Send a snapshot. Return when the receiver has it. Raises ``RaftdError``."""


class SnapshotHost(Protocol):
    """The node's loop, as snapshots use it (``raftd.node.raft_node.Node``)."""

    @property
    def configuration(self) -> Configuration:
        """The voters and learners that the core uses now."""

    def receive(self, received: ReceivedSnapshot) -> None:
        """Pass a snapshot that has arrived to the core."""

    def report_snapshot(self, receiver: NodeId, ok: bool) -> None:
        """Tell the core whether a follower has received its snapshot."""

    def halt(self, error: BaseException) -> None:
        """End the process."""

    def snapshot_taken(self, snapshot: Snapshot, kept_entries: int, kept_bytes: int) -> None:
        """Use a new snapshot, and delete log entries that it contains.

        Args:
            kept_entries: how many of the newest entries to keep at most, for followers that lag a little.
            kept_bytes: the maximum total size of the entries that are kept.
        """


async def _run_shielded(to_thread: ThreadRunner, work: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run a blocking function, and wait for its end even if this task is cancelled.

    Otherwise a file might be closed while another thread still writes to it.
    """
    future = asyncio.ensure_future(to_thread(work, *args, **kwargs))
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.wait((future,))
        raise


class SnapshotManager:
    """Takes, sends and receives the snapshots of one node.

    Args:
        config: says when to take a snapshot, and how much of the log to keep.
    """

    def __init__(
        self,
        files: SnapshotFiles,
        transport: SnapshotTransport,
        applier: Applier,
        host: SnapshotHost,
        config: NodeConfig,
        to_thread: ThreadRunner = asyncio.to_thread,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        self._chunk_bytes = chunk_bytes
        self._files = files
        self._transport = transport
        self._applier = applier
        self._host = host
        self._config = config
        self._to_thread = to_thread
        self._entries = 0
        self._bytes = 0
        self._taking: asyncio.Task[Snapshot] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._streams: dict[NodeId, tuple[InstallSnapshot, asyncio.Task[None]]] = {}
        """For each follower, the snapshot that is being sent to it. The core waits for the end of the transfer."""
        self._backoffs: dict[NodeId, ExponentialBackoff[float]] = {}
        """For each follower, how long to wait if the next stream to it fails. Each failure increases this."""
        self._closed = False

    @property
    def newest(self) -> Snapshot | None:
        """The newest complete snapshot on disk."""
        return self._files.newest

    # --- take -----------------------------------------------------------------------------------------------------

    def applied(self, entries: int, log_bytes: int) -> None:
        """Count applied entries, and take a snapshot if one is due.

        After ``close`` no snapshot is taken, even if the loop still applies some entries.
        """
        self._entries += entries
        self._bytes += log_bytes
        if self._closed or self._taking is not None:
            return
        # Wait until the new entries are as large as the last snapshot, so snapshots write no more than the log.
        newest = self._files.newest
        due_bytes = max(self._config.snapshot_log_bytes, 0 if newest is None else newest.size_bytes)
        if self._entries >= self._config.snapshot_entries or self._bytes >= due_bytes:
            self._start_taking()

    async def take_snapshot(self) -> Snapshot:
        """Take a snapshot now, or wait for the one that is being taken.

        Raises:
            StorageError: it could not be written.
            ShuttingDown: this node is stopping.
            Unavailable: nothing is applied on this node yet.
        """
        if not self._applier.last_applied:
            raise Unavailable(
                "nothing is applied on this node yet", try_="wait until a leader has sent it the log"
            )
        newest = self._files.newest
        if newest is not None and newest.index == self._applier.last_applied:
            return newest
        return await asyncio.shield(self._taking or self._start_taking())

    def _start_taking(self) -> asyncio.Task[Snapshot]:
        if self._closed:
            raise ShuttingDown("this node is shutting down")
        self._entries = self._bytes = 0
        # Freeze the state here, and not in the asyncio task that writes the snapshot. No entry is applied during this
        # call. So the state and the configuration are those after the same entry.
        frozen = self._applier.machine.state.freeze()
        metadata = (self._applier.last_applied, self._applier.last_applied_term, self._host.configuration)
        task = self._taking = self._spawn(self._take(metadata, encode_snapshot(frozen)))
        task.add_done_callback(self._on_taken)
        return task

    async def _take(self, metadata: tuple[int, int, Configuration], slices: Iterator[bytes]) -> Snapshot:
        index, term, configuration = metadata
        file: SnapshotWriter | None = None
        try:
            file = await _run_shielded(
                self._to_thread, self._files.begin, index, term, configuration, received=False
            )
            chunk = bytearray()
            for piece in slices:
                chunk += piece
                if len(chunk) >= self._chunk_bytes:
                    await _run_shielded(self._to_thread, file.write, bytes(chunk))
                    chunk.clear()
                else:
                    await asyncio.sleep(0)
            await _run_shielded(self._to_thread, file.write, bytes(chunk))
            await _run_shielded(self._to_thread, file.finish)
            snapshot: Snapshot = await _run_shielded(self._to_thread, self._files.publish, file)
        except BaseException as error:
            if file is not None:
                await self._discard(file)
            if isinstance(error, ValueError):
                # A newer snapshot has arrived from the leader meanwhile.
                newest = self._files.newest
                if newest is not None and newest.index >= index:
                    return newest
            raise
        log.info("saved snapshot at index %d (%d bytes)", snapshot.index, snapshot.size_bytes)
        self._host.snapshot_taken(snapshot, self._config.kept_entries, self._config.snapshot_log_bytes)
        return snapshot

    def _on_taken(self, task: asyncio.Task[Snapshot]) -> None:
        self._taking = None
        if task.cancelled() or (error := task.exception()) is None:
            return
        # The log still works without the snapshot. Try again after some more entries.
        self._entries = max(0, self._config.snapshot_entries - RETRY_ENTRIES)
        if isinstance(error, StorageError):
            log.error("failed to save snapshot: %s", error.message)
        else:
            log.error("failed to save snapshot", exc_info=error)

    # --- send ---------------------------------------------------------------------------------------------------

    def send(self, announcement: InstallSnapshot) -> None:
        """Stream a snapshot to a follower, and report exactly once how that has ended.

        If an earlier stream to this follower is still running, cancel it and do not report its end. The core no longer
        waits for that stream, and would confuse its end with the end of the new one.
        """
        receiver = announcement.receiver
        if self._closed:
            self._host.report_snapshot(receiver, False)
            return
        if receiver in self._streams:
            self._streams[receiver][1].cancel()
        self._streams[receiver] = (announcement, self._spawn(self._send(announcement)))

    async def _send(self, announcement: InstallSnapshot) -> None:
        snapshot, receiver = announcement.snapshot, announcement.receiver
        ok = False
        try:
            reader = await _run_shielded(self._to_thread, self._files.open, snapshot)
            try:
                log.info("sending snapshot at index %d to store %016x", snapshot.index, receiver)
                await self._transport.send(announcement, self._chunks(reader))
                ok = True
                self._backoffs.pop(receiver, None)
            finally:
                await _run_shielded(self._to_thread, reader.close)
        except CorruptStore as error:
            # The snapshot has changed on disk. Other files may be damaged, too, so the node must not continue.
            self._host.halt(error)
        except RaftdError as error:
            log.warning(
                "failed to send snapshot at index %d to store %016x: %s",
                snapshot.index,
                receiver,
                error.message,
            )
            if receiver in self._backoffs:
                await asyncio.sleep(self._backoffs[receiver].next_delay())
            else:  # the first failure is retried at once
                self._backoffs[receiver] = ExponentialBackoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        finally:
            current = self._streams.get(receiver)
            if current is not None and current[0] is announcement:
                del self._streams[receiver]
                self._host.report_snapshot(receiver, ok)

    async def _chunks(self, reader: SnapshotReader) -> AsyncIterator[bytes]:
        while chunk := await _run_shielded(self._to_thread, reader.read, self._chunk_bytes):
            yield chunk

    # --- receive ------------------------------------------------------------------------------------------------

    def begin(self, announcement: InstallSnapshot) -> IncomingSnapshot:
        """Start to receive a snapshot.

        Raises:
            ShuttingDown: this node is stopping.
        """
        if self._closed:
            raise ShuttingDown("this node is shutting down")
        return IncomingSnapshot(self._files, self._host, self._to_thread, announcement)

    # --- stop ---------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Cancel everything that is in progress."""
        self._closed = True
        for task in tuple(self._tasks):
            task.cancel()
        if self._tasks:
            await asyncio.wait(tuple(self._tasks), timeout=CLOSE_TIMEOUT_S)

    def discard(self, file: SnapshotWriter) -> None:
        """Delete a file that was not needed."""
        self._spawn(self._discard(file))

    async def _discard(self, file: SnapshotWriter) -> None:
        try:
            await _run_shielded(self._to_thread, file.abort)
        except (OSError, StorageError) as error:
            log.warning("failed to delete unused snapshot: %s", error)

    def _spawn(self, work: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


class IncomingSnapshot:
    """A snapshot that is being received, chunk by chunk."""

    def __init__(
        self, files: SnapshotFiles, host: SnapshotHost, to_thread: ThreadRunner, announcement: InstallSnapshot
    ) -> None:
        self._files = files
        self._host = host
        self._to_thread = to_thread
        self._announcement = announcement
        self._file: SnapshotWriter | None = None
        self._handed_off = False

    async def write(self, data: bytes) -> None:
        """Write the next bytes. Raises ``StorageError``."""
        if self._file is None:
            await _run_shielded(self._to_thread, self._begin)
        assert self._file is not None, "begun"
        await _run_shielded(self._to_thread, self._file.write, data)

    def _begin(self) -> None:
        """Create the file. Set ``self._file`` here, so that ``abort`` can delete it even if ``write`` is cancelled."""
        metadata = self._announcement.snapshot
        self._file = self._files.begin(metadata.index, metadata.term, metadata.configuration, received=True)

    async def finish(self) -> None:
        """Sync and decode the complete snapshot, and pass it to the core.

        Raises:
            StorageError: it is not complete, or the disk failed.
            UnknownFormat: a newer version of raftd wrote the snapshot.
        """
        file = self._file
        if file is None:
            raise StorageError("received an empty snapshot")
        await _run_shielded(self._to_thread, file.finish)
        state = await _run_shielded(self._to_thread, _decode, file.open)
        if state.applied_index != self._announcement.snapshot.index:
            raise StorageError(
                f"a snapshot of entry {self._announcement.snapshot.index} contains the state after entry "
                f"{state.applied_index}"
            )
        self._handed_off = True
        self._host.receive(ReceivedSnapshot(self._announcement, file, state))

    async def abort(self) -> None:
        """Delete the file, unless the core has already received the snapshot. Idempotent."""
        file, self._file = self._file, None
        if file is not None and not self._handed_off:
            await _run_shielded(self._to_thread, file.abort)


def _decode(open_file: Callable[[], SnapshotReader]) -> State:
    reader = open_file()
    try:
        return decode_snapshot(iter(lambda: reader.read(CHUNK_BYTES), b""))
    finally:
        reader.close()


@dataclass(frozen=True, slots=True)
class InitialState:
    """What a node starts from.

    Attributes:
        state: the state in the snapshot, or the empty state before entry 1.
        applied: the index and term of the last entry whose effect the state contains.
        configuration: the store ids of the members after that entry. Without a snapshot, they are read from the first
            entry of the log. If the node has no log, because it is joining the cluster, there are none.
        snapshot: the snapshot that the state was read from.
        members: the names, addresses and roles of the members, from the state or from the first entry of the log.
    """

    state: State
    applied: tuple[int, int]
    configuration: Configuration
    snapshot: Snapshot | None
    members: tuple[MemberView, ...]


def load_initial_state(directory: DataDirectory) -> InitialState:
    """Read the state and the configuration from a data directory.

    This also works if the node was removed from the cluster. ``MembershipMonitor`` then ends the node after it has started.

    Raises:
        StorageError: the snapshot cannot be read, or the state in it does not belong to the snapshot's index.
        UnknownFormat: a newer version of raftd wrote the snapshot, or the log does not begin with a genesis entry.
    """
    snapshot = directory.snapshots.newest
    if snapshot is None:
        return _from_log(directory)
    state = _decode(lambda: directory.snapshots.open(snapshot))
    if state.applied_index != snapshot.index:
        raise StorageError(
            f"the snapshot of entry {snapshot.index} in {directory.path} contains the state after entry "
            f"{state.applied_index}",
            try_="keep a copy of the directory, remove this store from the cluster, and let the node join again",
        )
    return InitialState(
        state,
        (snapshot.index, snapshot.term),
        snapshot.configuration,
        snapshot,
        members_of(state),
    )


def replay_committed(start: InitialState, entries: Iterable[Entry], commit_index: int) -> InitialState:
    """Return the state and the members after the committed entries of a log. This changes ``start.state``.

    Raises the errors of ``Applier.apply``.
    """
    core = OfflineCore(start.configuration)
    applier = Applier(StateMachine(start.state), ClusterClock(SystemClock()), start.applied)
    applier.bind(core)
    for entry in entries:
        if applier.last_applied < entry.index <= commit_index:
            applier.apply(entry)
    applied = applier.last_applied, applier.last_applied_term
    return InitialState(start.state, applied, core.configuration, start.snapshot, members_of(start.state))


def registered_incarnations(entries: Iterable[Entry]) -> dict[NodeId, int]:
    """Return the highest incarnation of each store that registers in these entries.

    The result is known before the log is applied. Entries that are not committed count, too: a node writes each
    incarnation to its own disk before it tells other nodes, so it never uses a lower one afterwards.
    """
    highest: dict[NodeId, int] = {}
    for entry in entries:
        if entry.type is EntryType.NORMAL and entry.data:
            with suppress(
                UndecodableEntry
            ):  # if this entry is committed, applying it raises an error with its index
                for store_id, incarnation in registrations(entry.data):
                    highest[store_id] = max(incarnation, highest.get(store_id, 0))
    return highest


def _from_log(directory: DataDirectory) -> InitialState:
    entries = directory.recovered.entries
    if not entries:
        # This node was created to join a cluster. A member will send it the cluster's configuration.
        return InitialState(State(), (0, 0), Configuration(()), None, ())
    if entries[0].index != 1 or entries[0].type is not EntryType.CONFIGURATION:
        raise UnknownFormat(f"the log in {directory.path} does not begin with a genesis entry")
    genesis = decode_genesis(entries[0].data)
    return InitialState(
        State(),
        (0, 0),
        Configuration(tuple(member.store_id for member in genesis.members if member.voter)),
        None,
        tuple(
            MemberView(member.name, member.store_id, member.address, member.voter)
            for member in genesis.members
        ),
    )
