"""Opens a node's data directory, bootstrapping it from the join file on first start.

Every initial member writes the same bootstrap entry: log entry 1, which lists the initial members. A member that joins
later starts with an empty log and catches up from the leader. Workers have no log.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from raftd.app.credentials import accept_invitation, load_member
from raftd.app.startup_retry import retry_until
from raftd.base.config import NodeConfig, parse_member
from raftd.base.filesystem import RealFileSystem
from raftd.codec.entries import encode_bootstrap
from raftd.errors import ConfigError
from raftd.raft.types import Entry, EntryType, HardState
from raftd.scheduler.state.members import FIRST_EPOCH, Bootstrap, Member
from raftd.security.certificates import create_key, derive_store_id, public_key
from raftd.security.join_file import JoinFile, reread
from raftd.storage.directory import (
    DataDirectory,
    WorkerDirectory,
    ensure_empty_directory,
    has_store,
    init_directory,
    init_worker,
)
from raftd.storage.identity import Identity

if TYPE_CHECKING:
    from raftd.wire.backup_archive import RestoreSource

log = logging.getLogger(__name__)

BOOTSTRAP_TERM = 1


def open_member(config: NodeConfig, join_file: JoinFile, runner: asyncio.Runner) -> DataDirectory:
    """Open a member's data directory. Bootstrap blocks until the other members respond."""
    path, cluster_id = str(config.data_dir), int(join_file.cluster_id, 16)
    if config.name != join_file.name:
        raise ConfigError(
            f"{config.join_file} is the join file of {join_file.name}, not of {config.name}",
            hint="omit --name, which is only for workers",
        )
    if config.idle_timeout or config.time_limit:
        raise ConfigError(
            f"{join_file.name} is a member; only workers can exit automatically",
            hint="omit --idle-timeout and --time-limit",
        )
    is_initial = not join_file.address
    if not has_store(path):
        if is_initial:
            _bootstrap(config, join_file, runner)
        else:
            create_joining_dir(
                config.data_dir, Identity(cluster_id, new_store_id(), join_file.name), config.segment_bytes
            )
    directory = DataDirectory.open(
        path,
        name=join_file.name,
        cluster_id=cluster_id,
        store_id=join_file.store_id if is_initial else None,
        segment_bytes=config.segment_bytes,
        snapshot_catchup_entries=config.snapshot_catchup_entries,
        kept_bytes=config.snapshot_log_bytes,
    )
    if (torn := directory.recovered.torn_tail) is not None:
        log.warning("discarded an unacknowledged torn write at the end of the log: %s", torn)
    return directory


async def open_worker(config: NodeConfig, join_file: JoinFile, until_ms: float) -> WorkerDirectory:
    """Open a worker's data directory and obtain a certificate if needed, retrying until ``until_ms``."""
    path, cluster_id = str(config.data_dir), int(join_file.cluster_id, 16)
    if not has_store(path):
        store_id = create_worker_dir(config.data_dir, config.name, cluster_id)
        log.info("created data directory %s for worker %s (store %016x)", path, config.name, store_id)
    directory = WorkerDirectory.open(path, name=config.name, cluster_id=cluster_id)
    try:
        await retry_until(
            lambda: accept_invitation(path, reread(config.join_file, join_file), wait_ms=0), until_ms
        )
    except BaseException:
        directory.close()
        raise
    return directory


def _bootstrap(config: NodeConfig, join_file: JoinFile, runner: asyncio.Runner) -> None:
    """Create an initial member's data directory, once all members confirm that it has never started before."""
    from raftd.app.bootstrap_check import confirm_first_start  # slow to import and rarely needed

    # Fail fast on an unusable directory or backup. Since the others wait for this member, this also ensures that none
    # of them starts until all have the right backup.
    _parse_members(join_file.members)
    ensure_empty_directory(str(config.data_dir))
    backup = _verify_backup(config, join_file) if join_file.backup else None
    identity = Identity(int(join_file.cluster_id, 16), join_file.store_id, join_file.name)
    runner.run(confirm_first_start(config, load_member(config, identity), join_file.members))
    log.info("all members are up; bootstrapping data directory %s for %s", config.data_dir, config.name)
    create_bootstrap_dir(
        config.data_dir, join_file.name, join_file.cluster_id, join_file.members, config.segment_bytes, backup
    )


def _verify_backup(config: NodeConfig, join_file: JoinFile) -> RestoreSource:
    """Return the backup to restore from, after verifying it in full."""
    from raftd.backup.restore import check_restorable
    from raftd.wire.backup_archive import RestoreSource  # slow to import and rarely needed

    backup = RestoreSource.parse(join_file.backup, config.join_file.parent)
    log.info("verifying backup %s", backup.path)
    next(backup.members())  # raises if the file is missing or is a different backup
    check_restorable(backup.path)
    return backup


def create_bootstrap_dir(
    data_dir: Path,
    name: str,
    cluster_id: str,
    members: Sequence[str],
    segment_bytes: int,
    backup: RestoreSource | None = None,
) -> None:
    """Create the data directory for an initial member.

    Args:
        cluster_id, members: in join file syntax. ``members`` must include ``name``.
        backup: the cluster's initial state, or None for an empty cluster.
    """
    bootstrap = Bootstrap(int(cluster_id, 16), FIRST_EPOCH, _parse_members(members))
    store_id = next(member.store_id for member in bootstrap.members if member.name == name)
    path, identity = str(data_dir), Identity(bootstrap.cluster_id, store_id, name)
    if backup is None:
        entry = Entry(BOOTSTRAP_TERM, 1, EntryType.CONFIGURATION, encode_bootstrap(bootstrap))
        init_directory(path, identity, HardState(BOOTSTRAP_TERM, 0, 1), (entry,), segment_bytes=segment_bytes)
        return
    from raftd.backup.restore import restore_backup  # slow to import and rarely needed

    def fill() -> None:
        restore_backup(RealFileSystem(), data_dir, backup, bootstrap, BOOTSTRAP_TERM)

    # The snapshot replaces the bootstrap entry, so the log is empty.
    init_directory(path, identity, HardState(0, 0, 0), (), segment_bytes=segment_bytes, populate=fill)


def create_joining_dir(data_dir: Path, identity: Identity, segment_bytes: int) -> None:
    """Create the data directory for a member that joins a running cluster."""
    # The node starts empty, and the leader sends it the whole log or a snapshot.
    init_directory(str(data_dir), identity, HardState(0, 0, 0), (), segment_bytes=segment_bytes)


def create_worker_dir(data_dir: Path, name: str, cluster_id: int) -> int:
    """Create a worker's data directory and private key. Return the store id, which is derived from the key."""
    key = create_key()
    store_id = derive_store_id(public_key(key))
    init_worker(str(data_dir), Identity(cluster_id, store_id, name, worker=True), key)
    return store_id


def new_store_id() -> int:
    """Return a random, nonzero store id. With 64 bits, collisions are negligible."""
    return secrets.randbelow((1 << 64) - 1) + 1


def _parse_members(specs: Sequence[str]) -> tuple[Member, ...]:
    """Parse the initial members. Raises ``ConfigError`` on a duplicate name, store id or address."""
    members = tuple(Member(*parse_member("members", spec), voter=True) for spec in specs)
    for field, values in (
        ("name", [member.name for member in members]),
        ("store id", [f"{member.store_id:016x}" for member in members]),
        ("address", [member.address for member in members]),
    ):
        duplicate = next((value for value in values if values.count(value) > 1), None)
        if duplicate is not None:
            raise ConfigError(f"duplicate member {field} {duplicate}")
    return members
