"""Read-only salvage of a stopped member's data directory."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass

from raftd.backup.salvage_log import EntryId, SalvagedLog, list_names, salvage_log
from raftd.base.filesystem import FileSystem
from raftd.errors import StorageError
from raftd.raft.types import Snapshot
from raftd.storage.directory import LOG_DIRECTORY, LOG_END_FILE, SNAPSHOT_DIRECTORY, must_install
from raftd.storage.errors import StateDiverged, StoreTombstoned
from raftd.storage.identity import Identity, check_not_copied, check_tombstone, read_incarnation
from raftd.storage.snapshot_files import SUFFIX, open_snapshot
from raftd.storage.start_history import StartHistory


@dataclass(frozen=True, slots=True)
class SalvagedStore:
    """Everything that could be salvaged from one member's store.

    Attributes:
        snapshots: the paths of the intact snapshots, keyed by their last entry.
        start_error: why a node cannot start from this directory; empty if it can.
        has_diverged: whether the node exited because its state diverged. If so, its snapshots are suspect, but its log
            is as reliable as any other.
        starts: the start history; None if it is unusable.
    """

    path: str
    identity: Identity
    log: SalvagedLog
    snapshots: dict[EntryId, str]
    start_error: str
    has_diverged: bool
    starts: StartHistory | None


def salvage_store(fs: FileSystem, path: str, identity: Identity) -> SalvagedStore:
    """Read the intact parts of a data directory's log and snapshots."""
    snapshots: dict[EntryId, str] = {}
    newest: Snapshot | None = None
    received, reason = False, ""
    for name in list_names(fs, f"{path}/{SNAPSHOT_DIRECTORY}"):
        if not name.endswith(SUFFIX):
            continue
        file = f"{path}/{SNAPSHOT_DIRECTORY}/{name}"
        try:
            with closing(open_snapshot(fs, file, identity.cluster_id)) as reader:
                newest, received, reason = reader.verify(), reader.received, ""
            snapshots[EntryId(newest.term, newest.index)] = file
        except StorageError as error:
            reason = error.message  # only the newest snapshot, which sorts last, can prevent startup
    log = salvage_log(
        fs,
        f"{path}/{LOG_DIRECTORY}",
        cluster_id=identity.cluster_id,
        store_id=identity.store_id,
        mark_path=f"{path}/{LOG_END_FILE}",
    )
    reason = reason or log.corruption
    has_diverged, starts = False, None
    try:
        check_tombstone(fs, path)
        saved = read_incarnation(fs, path, identity.store_id)
        starts = StartHistory(fs, path, saved.number)
        check_not_copied(fs, path, identity, saved)
        if log.intact is not None:
            must_install(path, log.intact, newest, received=received)
    except (StorageError, OSError) as error:
        reason = reason or (error.message if isinstance(error, StorageError) else str(error))
        has_diverged = isinstance(error, StoreTombstoned) and error.reason_code == StateDiverged.code
    return SalvagedStore(path, identity, log, snapshots, reason, has_diverged, starts)
