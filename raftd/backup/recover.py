"""Disaster recovery: build a backup from the surviving data directories after a permanent loss of quorum.

The directories are not modified. Their logs are merged (``raftd.backup.log_merge``) and replayed on top of the newest
intact snapshot. The result is written as an ordinary backup (``raftd.backup.create``), which can be restored into a new
cluster. Replay stops before an entry that fails to apply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping, Sequence
from contextlib import ExitStack, aclosing, closing, suppress
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from itertools import permutations
from pathlib import Path
from typing import Any

from raftd.backup.create import BackupCreator
from raftd.backup.log_merge import MergedLog, merge_logs
from raftd.backup.salvage_log import START
from raftd.backup.salvage_store import SalvagedStore, salvage_store
from raftd.base.filesystem import SalvageFileSystem
from raftd.blobs.download import open_offline
from raftd.blobs.local import BlobReader
from raftd.blobs.packs import PackStore
from raftd.codec.entries import decode_batch
from raftd.codec.entry_summary import NO_OP, summarize_entry
from raftd.codec.snapshot import decode_snapshot
from raftd.errors import ConfigError, IncompatibleVersion, StorageError, WrongIdentity
from raftd.node.snapshots import InitialState, replay_committed
from raftd.raft.quorum import has_quorum
from raftd.raft.types import Configuration, Entry, EntryType
from raftd.scheduler.reads import queries
from raftd.scheduler.state.commands import Submit, SubmitGraph
from raftd.scheduler.state.indexes import blob_key, referenced_blobs
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_text import array_title
from raftd.spec.records import BlobRef
from raftd.storage.directory import BLOBS_DIRECTORY, LOCK_FILE, acquire_lock, check_initialised
from raftd.storage.errors import EntryFailed
from raftd.storage.identity import Identity, read_identity
from raftd.storage.snapshot_files import MAX_BLOCK_BYTES, open_snapshot
from raftd.wire.backup_archive import BackupReport, check_replaceable, create_backup, finish_backup

MAX_LISTED = 20
"""The maximum number of tasks, blobs or entries in the text report. ``-o json`` lists all of them."""


@dataclass(frozen=True, slots=True)
class Recovery:
    """A recovery report.

    Attributes:
        index: the last recovered entry.
        last_wall_ms: its timestamp by the leader's clock, in Unix milliseconds.
        commit_index: the highest index known to be committed.
        end_index: the last entry that any log is known to have contained.
        failure: the error from applying the entry after ``index``, if any.
        skipped: summaries of that entry and all later ones, by index.
        lost_nodes: the members whose directories were not provided.
        unusable: the members that cannot start from their directories, with reasons. If a directory is a copy, the
            original may still be usable.
        other_logs: the members whose logs diverge but could be correct, with the task counts that each would yield.
        tasks_without_files: the ids of tasks with missing inputs or results.
        missing_names: the user-assigned names of missing blobs.
        backup: the summary of the written backup; None after a dry run.
    """

    index: int
    last_wall_ms: int
    commit_index: int
    end_index: int
    failure: str
    skipped: dict[int, str]
    lost_nodes: tuple[str, ...]
    unusable: dict[str, str]
    other_logs: dict[str, queries.TaskCounts]
    tasks_without_files: tuple[str, ...]
    missing_names: tuple[str, ...]
    counts: queries.TaskCounts
    backup: BackupReport | None

    def to_json(self) -> dict[str, Any]:
        """Return the output of ``raftd recover -o json``."""
        fields = asdict(self)
        del fields["backup"], fields["counts"]
        return {**fields, **asdict(self.counts), "text": self.text()}

    def text(self) -> str:
        """Return the human-readable report."""
        dt = datetime.fromtimestamp(self.last_wall_ms / 1000, UTC).astimezone()
        headline = f"The log is complete up to entry {self.index:,}, written at {dt:%Y-%m-%d %H:%M:%S}."
        lines = [
            f"{headline} Tasks accepted later may be missing.",
            f"{_describe_counts(self.counts)}.",
        ]
        if self.failure:
            # Hide the no-op that each failed restart appended.
            rows = [f"  {index}: {summary}" for index, summary in self.skipped.items() if summary != NO_OP]
            lines.append(f"warning: {self.failure}. Skipping it and all later entries:")
            lines += rows[:MAX_LISTED]
            if len(rows) > MAX_LISTED:
                lines.append(f"  and {len(rows) - MAX_LISTED} more; -o json shows all")
        if self.end_index > (last_intact := self.index + len(self.skipped)):
            lines.append(f"warning: entries {last_intact + 1:,} to {self.end_index:,} are lost.")
        if self.commit_index < self.index:
            lines.append(
                f"Entries after {self.commit_index:,} are included, but may never have been acknowledged."
            )
        lines += [
            f"warning: {name} cannot start from this directory: {reason}"
            for name, reason in self.unusable.items()
        ]
        lines += [
            f"warning: the log of {name} diverges, and either version may be the committed one. Recovering "
            f"from {name} alone gives {_describe_counts(counts)}."
            for name, counts in self.other_logs.items()
        ]
        if self.tasks_without_files:
            lines.append(
                f"warning: tasks with missing inputs or results: {_abbreviate(self.tasks_without_files)}"
            )
        if self.missing_names:
            lines.append(f"warning: missing blobs: {_abbreviate([*map(repr, self.missing_names)])}")
        if self.lost_nodes:
            lines.append(
                f"Never start {', '.join(self.lost_nodes)} again: they cannot join the new cluster, but "
                "could run tasks twice."
            )
        return "\n".join(lines)


def _describe_counts(counts: queries.TaskCounts) -> str:
    finished = counts.succeeded + counts.failed + counts.cancelled
    return f"{counts.pending} pending, {counts.running} running and {finished} finished tasks"


def _abbreviate(names: Sequence[str]) -> str:
    suffix = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(names[:MAX_LISTED]) + suffix


def recover(
    directories: Sequence[Path], into: Path | None, *, accept_loss: bool = False, force: bool = False
) -> Recovery:
    """Write a backup of the latest state that can be recovered from a cluster's data directories.

    Args:
        directories: the surviving member and worker directories. Their nodes must be stopped.
        into: the backup path; None for a dry run.
        accept_loss: continue if an entry is corrupt or missing in every log, or fails to apply. All later entries are
            lost.
        force: continue even if a normal restart appears to be possible.

    Raises:
        ConfigError, WrongIdentity: the directories are not a valid set.
        StorageError: recovery is unnecessary, would lose data, or cannot read a directory.
        IncompatibleVersion: the directories are too old or too new for this version.
    """
    try:
        return _recover(SalvageFileSystem(), directories, into, accept_loss, force)
    except OSError as error:
        raise StorageError(f"cannot read {error.filename or 'a data directory'}: {error.strerror}") from error


def _recover(
    fs: SalvageFileSystem, directories: Sequence[Path], into: Path | None, accept_loss: bool, force: bool
) -> Recovery:
    identities: dict[str, Identity] = {}
    for directory in map(str, directories):
        check_initialised(fs, directory)
        identities[directory] = read_identity(fs, directory)  # reject unknown formats before locking
    with ExitStack() as locks:
        for directory in identities:
            if fs.exists(f"{directory}/{LOCK_FILE}"):
                locks.callback(acquire_lock(fs, directory).release)
        _check_identities(identities)
        stores = [salvage_store(fs, path, node) for path, node in identities.items() if not node.worker]
        if not stores:
            raise ConfigError("no member data directory given; workers have no log")
        merged = _merge(stores, accept_loss)
        replayed, failure = _replay(fs, stores, merged, merged.last.index)
        state = replayed.state
        if not state.applied_index:
            raise StorageError("cannot recover: the start of the log is corrupt or missing")
        commit = max(merged.base.index, *(store.log.commit_index for store in stores))
        committed = replayed if commit >= state.applied_index else _replay(fs, stores, merged, commit)[0]
        unusable = _find_unusable(stores)
        if not force and failure is None:
            _check_majority(stores, unusable, committed.configuration)
        if not accept_loss:
            _check_loss(stores, merged, failure)
        other_logs = _find_divergent(fs, stores, merged, commit)
        blobs = _OfflineBlobs(fs, directories)
        backup = asyncio.run(_write_backup(state, blobs, into))
    available = {store.identity.store_id for store in stores}
    lost = [node.name for node in committed.members if node.store_id not in available]
    lost += [node.name for node in state.members if node.store_id not in available and node.name not in lost]
    return Recovery(
        index=state.applied_index,
        last_wall_ms=state.wall_clock.wall_ms(state.cluster_time_ms),
        commit_index=commit,
        end_index=merged.end_index,
        failure=failure.message if failure else "",
        skipped={
            entry.index: _summarize(entry) for entry in merged.entries if entry.index > state.applied_index
        },
        lost_nodes=tuple(lost),
        unusable=unusable,
        other_logs=other_logs,
        tasks_without_files=_tasks_without_files(state, blobs.missing),
        missing_names=tuple(
            blob.name
            for blob in state.blob_names.values()
            if not blob.removed and blob_key(blob.digest) in blobs.missing
        ),
        counts=queries.count_tasks(state),
        backup=backup,
    )


def _check_identities(identities: Mapping[str, Identity]) -> None:
    """Reject directories from different clusters, and multiple copies of one store."""
    seen: dict[int, str] = {}
    first, *_ = identities.items()
    for path, identity in identities.items():
        if identity.cluster_id != first[1].cluster_id:
            raise WrongIdentity(
                f"{first[0]} and {path} belong to different clusters, {first[1].cluster_id:016x} and "
                f"{identity.cluster_id:016x}",
                hint="pass directories of one cluster only",
            )
        if identity.store_id in seen:
            raise WrongIdentity(
                f"{seen[identity.store_id]} and {path} are copies of the same directory ({identity.name})",
                hint="pass only the newer one",
            )
        seen[identity.store_id] = path


def _merge(stores: list[SalvagedStore], accept_loss: bool) -> MergedLog:
    """Merge the logs, using the snapshots of diverged nodes only as a last resort."""
    logs = [store.log for store in stores]
    merged = merge_logs(logs, [key for store in stores if not store.has_diverged for key in store.snapshots])
    diverged = [store for store in stores if store.has_diverged and store.snapshots]
    if merged.last != START or not diverged:
        return merged
    if not accept_loss:
        raise StorageError(
            f"only {diverged[0].identity.name} has a snapshot, and its state has diverged",
            hint="find another copy of a data directory; or add --accept-loss to use this snapshot",
        )
    return merge_logs(logs, [key for store in stores for key in store.snapshots])


def _find_divergent(
    fs: SalvageFileSystem, stores: Sequence[SalvagedStore], merged: MergedLog, commit_index: int
) -> dict[str, queries.TaskCounts]:
    """Compute ``Recovery.other_logs``."""
    counts = {}
    for store in stores:
        log = merge_logs([store.log], store.snapshots)
        common_index = max((key.index for key in log.ids() & merged.ids()), default=log.last.index)
        # Entries that conflict with committed ones are invalid, unless this log also committed them, which is possible
        # if a stale copy of a directory has voted.
        if common_index < log.last.index and not store.log.commit_index <= common_index < commit_index:
            counts[store.identity.name] = queries.count_tasks(
                _replay(fs, [store], log, log.last.index)[0].state
            )
    return counts


def _find_unusable(stores: Sequence[SalvagedStore]) -> dict[str, str]:
    """Compute ``Recovery.unusable``."""
    reasons = {store.identity.name: store.start_error for store in stores if store.start_error}
    for store, peer in permutations(stores, 2):
        store_id = store.identity.store_id
        if store.starts and peer.starts and store.starts.predates(peer.starts.latest(store_id)):
            reasons[store.identity.name] = f"stale copy: {peer.identity.name} has seen another start"
    return reasons


def _check_majority(stores: Sequence[SalvagedStore], unusable: Container[str], config: Configuration) -> None:
    """Reject the recovery if the usable nodes form a quorum: restarting them preserves more than any backup."""
    identities = [store.identity for store in stores]
    usable = {node.store_id: node.name for node in identities if node.name not in unusable}
    if has_quorum(config, usable):
        raise StorageError(
            f"no recovery needed: {', '.join(sorted(usable.values()))} are intact and form a quorum",
            hint="start these nodes, then replace the others: raftctl node replace NODE. If they do not start: add "
            "--force",
        )


def _check_loss(stores: Sequence[SalvagedStore], merged: MergedLog, failure: EntryFailed | None) -> None:
    """Raise ``StorageError`` if the recovery would lose entries that these disks once held."""
    if failure is not None:
        raise StorageError(
            f"{failure.message}; entries {failure.index:,} to {merged.end_index:,} cannot be recovered",
            hint="add --accept-loss to back up the earlier entries and list the lost ones",
        )
    hint = "find another copy of a data directory; or add --accept-loss"
    if merged.lost_index:
        raise StorageError(
            f"disk corruption makes entry {merged.lost_index:,} ambiguous; entries {merged.last.index + 1:,} "
            f"to {merged.end_index:,} are lost",
            hint=hint,
        )
    for store in stores:
        if store.log.is_truncated:
            raise StorageError(
                f"the log tail of {store.identity.name} is corrupt or missing. Entries after "
                f"{store.log.last.index:,} may be lost unless another log has them. Everything up to "
                f"{merged.last.index:,} can be recovered",
                hint=hint,
            )


def _replay(
    fs: SalvageFileSystem, stores: Sequence[SalvagedStore], merged: MergedLog, index: int
) -> tuple[InitialState, EntryFailed | None]:
    """Replay the log up to ``index``. If an entry fails, return the state before it along with the error."""
    try:
        return replay_committed(_load_base(fs, stores, merged), merged.entries, index), None
    except EntryFailed as failure:
        # The failed entry may have been partially applied, so replay from scratch.
        return replay_committed(_load_base(fs, stores, merged), merged.entries, failure.index - 1), failure


def _load_base(fs: SalvageFileSystem, stores: Sequence[SalvagedStore], merged: MergedLog) -> InitialState:
    """Load the state and configuration at ``merged.base``."""
    state, configuration = State(), Configuration(())
    by_trust = sorted(stores, key=lambda store: store.has_diverged)
    path = next((store.snapshots[merged.base] for store in by_trust if merged.base in store.snapshots), None)
    if path is not None:
        with closing(open_snapshot(fs, path, stores[0].identity.cluster_id)) as reader:
            configuration = reader.snapshot.configuration
            state = decode_snapshot(iter(lambda: reader.read(MAX_BLOCK_BYTES), b""))
    return InitialState(state, (merged.base.index, merged.base.term), configuration, None, ())


def _summarize(entry: Entry) -> str:
    """Summarize an entry's commands, including the titles and owners of submissions."""
    try:
        parts = [summarize_entry(entry)]
        commands = decode_batch(entry.data).commands if entry.type is EntryType.NORMAL and entry.data else ()
    except IncompatibleVersion as error:
        return error.message
    for command in commands:
        if isinstance(command, Submit):
            parts.append(f"{array_title(command.spec)!r} of {command.spec.owner!r}")
        elif isinstance(command, SubmitGraph):
            parts += [f"graph {command.name!r} of {task.spec.owner!r}" for task in command.tasks[:1]]
    return "; ".join(dict.fromkeys(parts))


class _OfflineBlobs:
    """Reads blobs from the data directories of stopped nodes.

    Attributes:
        missing: the keys of the requested blobs that no directory contains.
    """

    def __init__(self, fs: SalvageFileSystem, directories: Sequence[Path]) -> None:
        self._directories = [directory / BLOBS_DIRECTORY for directory in directories]
        self._packs: list[PackStore] = []
        for directory in self._directories:
            with suppress(StorageError):  # unreadable blobs must not prevent recovering the tasks
                self._packs.append(PackStore(fs, f"{directory}/packs", read_only=True))
        self.missing: set[int] = set()

    async def open_group(self, group: Sequence[BlobRecord]) -> list[BlobReader]:
        """See ``raftd.backup.create.OpenGroup``."""
        return [reader for record in group if (reader := self._open(record.ref)) is not None]

    def _open(self, ref: BlobRef) -> BlobReader | None:
        for packs in self._packs:
            for data in packs.read([ref.digest]).values():
                return BlobReader(ref, data)
        # Cached copies are files, even if they are small.
        for directory in self._directories:
            if (download := open_offline(directory, ref.digest)) is not None:
                return BlobReader(ref, download=download)
        self.missing.add(blob_key(ref.digest))
        return None


async def _write_backup(state: State, blobs: _OfflineBlobs, into: Path | None) -> BackupReport | None:
    """Write the backup and return its summary. A dry run still reads everything, to detect missing blobs."""
    creator = BackupCreator(lambda: state, _noop_barrier, blobs.open_group, single_host=False)
    async with aclosing(creator.create(allow_missing=True)) as chunks:
        if into is None:
            async for _ in chunks:
                pass
            return None
        try:
            check_replaceable(into, f"{state.cluster_id:016x}", "choose another file with --into")
            with create_backup(into) as file:
                async for chunk in chunks:
                    file.write(chunk)
                return finish_backup(file)
        except OSError as error:
            raise StorageError(
                f"cannot write {into}: {error.strerror}", hint="choose another file with --into"
            ) from error


async def _noop_barrier() -> None:
    """Do nothing: the recovered state is final, so it needs no read barrier."""


def _tasks_without_files(state: State, missing: set[int]) -> tuple[str, ...]:
    """Return the ids of the tasks that reference a missing blob."""
    if not missing:
        return ()
    return tuple(
        f"t{task.id}" for task in state.tasks.values() if not missing.isdisjoint(referenced_blobs(task))
    )
