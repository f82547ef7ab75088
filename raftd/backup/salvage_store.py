"""Read what is left of the data directory of a member that is stopped. Nothing is changed on the disk."""

from __future__ import annotations

from dataclasses import dataclass

from raftd.backup.salvage_log import EntryId, SalvagedLog, list_names, salvage_log
from raftd.base.filesystem import FileSystem
from raftd.errors import StorageError
from raftd.raft.types import Snapshot
from raftd.storage.directory import LOG_DIRECTORY, LOG_END_FILE, SNAPSHOT_DIRECTORY, must_install
from raftd.storage.errors import Condemned, StateDiverged
from raftd.storage.identity import Identity, check_condemned, is_copy, read_incarnation
from raftd.storage.snapshot_files import SUFFIX, open_snapshot
from raftd.storage.start_history import StartHistory


@dataclass(frozen=True, slots=True)
class SalvagedStore:
    """What is left of the store of one member.

    Attributes:
        snapshots: the paths of the intact snapshots, by the last entry that each of them contains.
        start_error: why a node does not start from this directory; empty if it does.
        has_diverged: whether the node has ended because its state was wrong. Then its snapshots can be wrong, too;
            its log is as good as any other.
        is_moved: whether the directory is a copy from which the node starts only with ``--moved``.
        starts: the starts that the directory knows; None if they cannot be used.
    """

    path: str
    identity: Identity
    log: SalvagedLog
    snapshots: dict[EntryId, str]
    start_error: str
    has_diverged: bool
    is_moved: bool
    starts: StartHistory | None


def salvage_store(fs: FileSystem, path: str, identity: Identity) -> SalvagedStore:
    """Read the log and the snapshots in a data directory, as far as they are intact."""
    snapshots: dict[EntryId, str] = {}
    newest: Snapshot | None = None
    received, reason = False, ""
    for name in list_names(fs, f"{path}/{SNAPSHOT_DIRECTORY}"):
        if not name.endswith(SUFFIX):
            continue
        file = f"{path}/{SNAPSHOT_DIRECTORY}/{name}"
        try:
            reader = open_snapshot(fs, file, identity.cluster_id)
            try:
                newest, received, reason = reader.verify(), reader.received, ""
            finally:
                reader.close()
            snapshots[EntryId(newest.term, newest.index)] = file
        except StorageError as error:
            reason = error.message  # only damage of the last snapshot matters, because it is the newest one
    log = salvage_log(
        fs,
        f"{path}/{LOG_DIRECTORY}",
        cluster_id=identity.cluster_id,
        store_id=identity.store_id,
        mark_path=f"{path}/{LOG_END_FILE}",
    )
    reason = reason or log.corruption
    has_diverged, is_moved, starts = False, False, None
    try:
        check_condemned(fs, path)
        last = read_incarnation(fs, path, identity.store_id)
        starts = StartHistory(fs, path, last.number)
        is_moved = is_copy(fs, path, identity, last, moved=True)
        if log.intact is not None:
            must_install(path, log.intact, newest, received=received)
    except (StorageError, OSError) as error:
        reason = reason or (error.message if isinstance(error, StorageError) else str(error))
        has_diverged = isinstance(error, Condemned) and error.reason_code == StateDiverged.code
    return SalvagedStore(path, identity, log, snapshots, reason, has_diverged, is_moved, starts)
