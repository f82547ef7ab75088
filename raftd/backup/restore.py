"""Restoring a backup into the stores of a new cluster's initial members.

Every member derives the same initial state from the same file, and writes it as a snapshot before its store is
complete. No member can therefore vote without the backup. Otherwise two empty members could elect a leader, and the
restored tasks would be lost.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain, groupby
from pathlib import Path

from raftd.base.digests import Hash
from raftd.base.filesystem import FileSystem
from raftd.blobs.disk import DiskBlobs
from raftd.blobs.local import GROUP_BYTES
from raftd.blobs.packs import PackStore
from raftd.blobs.ref import PACKED_BLOB_BYTES, check_content, compute_ref
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.errors import IncompatibleVersion, StorageError
from raftd.raft.types import Configuration
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.frozen import FrozenState
from raftd.scheduler.state.members import Bootstrap, Member
from raftd.scheduler.state.replicated import State
from raftd.spec.records import BlobRef
from raftd.storage.directory import BLOBS_DIRECTORY, SNAPSHOT_DIRECTORY
from raftd.storage.snapshot_files import open_snapshots
from raftd.wire import backup_archive
from raftd.wire.backup_archive import RestoreSource

_Blobs = Iterable[tuple[str, int, Iterable[bytes]]]
"""(Digest, size, chunks) for each blob."""


def restore_backup(
    fs: FileSystem, data_dir: Path, source: RestoreSource, bootstrap: Bootstrap, term: int
) -> None:
    """Durably write an initial member's blobs and first snapshot.

    Args:
        data_dir: the data directory, which has no identity yet.
        bootstrap: the new cluster's id and members.
        term: the snapshot's term.

    Raises:
        StorageError: the backup is missing, corrupt or not the expected one, or the disk has failed.
        IncompatibleVersion: the backup is too old or too new for this version.
        OSError: a file cannot be written.
    """
    # Clean up after an interrupted restore, so that retries do not leak disk space.
    for name in (BLOBS_DIRECTORY, SNAPSHOT_DIRECTORY):
        with suppress(FileNotFoundError):
            shutil.rmtree(data_dir / name)
    state = _initial_state(source, bootstrap, partial(_store_blobs, fs, data_dir))
    _write_snapshot(fs, data_dir, state, term)


def check_restorable(path: Path) -> backup_archive.BackupReport:
    """Validate a backup by restoring it in memory, and return its summary.

    Anyone can produce a valid checksum, so ``check_backup`` alone does not prove that a backup is usable.

    Raises like ``backup_archive.read_backup``.
    """
    summary = backup_archive.check_backup(path)
    restore_in_memory(path, summary.checksum)
    return summary


def restore_in_memory(path: Path, checksum: str) -> None:
    """Restore a backup whose checksum has been verified, and discard the result. Raises like ``check_restorable``."""
    bootstrap = Bootstrap(1, 1, (Member("n1", 1, "127.0.0.1:1", voter=True),))
    source = RestoreSource(0, checksum, path)
    try:
        state = _initial_state(source, bootstrap, _check_blobs)
        if not 0 < decode_snapshot(encode_snapshot(state)).applied_index < 1 << 63:
            raise ValueError("invalid log index")
    except (IncompatibleVersion, MemoryError):
        raise
    except Exception as error:  # inconsistent records can fail anywhere in the state machine
        raise backup_archive.corrupt_error(
            path, f"its contents cannot be restored: {str(error)!r:.200}"
        ) from error


def _initial_state(
    source: RestoreSource, bootstrap: Bootstrap, store: Callable[[_Blobs], set[str]]
) -> FrozenState:
    """Return the new cluster's initial state. ``store`` returns the blobs' digests."""
    reader = source.members()
    manifest = backup_archive.decode_manifest(source.path, next(reader))
    state: State | None = None
    stored: set[str] = set()
    for section, members in groupby(reader, lambda member: member.section):
        if section == backup_archive.STATE:
            state = decode_snapshot(chain.from_iterable(member.chunks() for member in members))
        elif section == backup_archive.BLOBS:
            blobs = ((member.name, member.size_bytes, member.chunks()) for member in members)
            stored |= store(blobs)
    if state is None:
        raise StorageError("the tasks are missing")
    epoch = max(source.epoch, manifest.epoch + 1)
    new_bootstrap = Bootstrap(bootstrap.cluster_id, epoch, bootstrap.members)
    StateMachine(state).apply_restore(state.applied_index + 1, new_bootstrap, stored)
    return state.freeze()


def _check_blobs(blobs: _Blobs) -> set[str]:
    """Verify blobs and return their digests. Raises ``InvalidRequest`` if one is corrupt."""
    digests: set[str] = set()
    for digest, size_bytes, chunks in blobs:
        hasher = Hash()
        for chunk in chunks:
            hasher.update(chunk)
        check_content(BlobRef(hasher.digest(), size_bytes), digest, size_bytes)
        digests.add(digest)
    return digests


def _store_blobs(fs: FileSystem, data_dir: Path, blobs: _Blobs) -> set[str]:
    """Store blobs locally and return their digests."""
    directory = data_dir / BLOBS_DIRECTORY
    disk, packs = DiskBlobs(directory), PackStore(fs, str(directory / "packs"))
    stored: set[str] = set()
    group: dict[str, bytes] = {}
    group_bytes = 0
    for digest, size_bytes, chunks in blobs:
        stored.add(digest)
        if size_bytes > PACKED_BLOB_BYTES:
            upload = disk.begin(digest=digest, size_bytes=size_bytes)
            try:
                for chunk in chunks:
                    upload.write(chunk)
                upload.commit(pinned=True)
            finally:
                upload.abort()
            continue
        data = b"".join(chunks)
        check_content(compute_ref(data), digest, size_bytes)
        group[digest] = data
        group_bytes += len(data)
        if group_bytes >= GROUP_BYTES:
            packs.put(group)
            group, group_bytes = {}, 0
    packs.put(group)
    packs.close()
    return stored


def _write_snapshot(fs: FileSystem, data_dir: Path, state: FrozenState, term: int) -> None:
    """Write the state as a received snapshot, so that the node installs it over its empty log at startup."""
    bootstrap = state.head.bootstrap
    voters = tuple(member.store_id for member in bootstrap.members if member.voter)
    snapshots = open_snapshots(fs, str(data_dir / SNAPSHOT_DIRECTORY), bootstrap.cluster_id)
    writer = snapshots.begin(state.head.applied_index, term, Configuration(voters), received=True)
    try:
        for chunk in encode_snapshot(state):
            writer.write(chunk)
        writer.finish()
        writer.publish()
    finally:
        writer.abort()
