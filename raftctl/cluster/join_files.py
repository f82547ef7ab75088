"""Creation and maintenance of node join files.

In a local cluster, each member has its own file. It is written once, after which the member keeps its signing keys
current. Later port changes are passed on the command line (``--listen``, ``--peer``).

Workers share one invitation file, whose token they need only to join. They never write to it, but reload it when no
member is reachable, so this module keeps its addresses and certificates current.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path

from msgspec.structs import replace

from raftctl.api.task_client import TaskClient
from raftctl.base.failures import attach_filename
from raftctl.client.models import now_ms
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftd.base.durability import remove_file
from raftd.base.paths import exists
from raftd.errors import RaftdError
from raftd.security import join_file
from raftd.security.join_file import JoinFile

INVITATION = "local-workers"
"""The workers' invitation name, as shown by ``raftctl cluster invitations``."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A verified backup from which to bootstrap a cluster."""

    path: Path
    checksum: str


def prepare(
    directory: Path,
    cluster: str,
    addresses: Sequence[str],
    allow: Sequence[str] | None,
    backup: Backup | None = None,
    *,
    names: Sequence[str] = (),
    lease_ms: int = 0,
    force: bool = False,
) -> dict[Path, JoinFile]:
    """Write ``NAME.join`` for each member of a new cluster, and return the contents by path.

    Args:
        allow: the permitted task kinds, or None for all that a machine supports.
        backup: the backup to restore. Each member expects a file of the same name next to its join file.
        names: the member names, derived from the addresses by default.
        lease_ms: the initial lease; 0 for the default.
        force: overwrite existing files instead of raising RaftdError.
    """
    source = ""
    if backup is not None:
        from raftd.wire.backup_archive import RestoreSource

        source = str(RestoreSource(now_ms(), backup.checksum, Path(backup.path.name)))
    members = join_file.prepare(cluster, addresses, allow, source, names, lease_ms)
    files = {directory / f"{member.name}.join": member for member in members}
    check_overwrite(files, force=force)
    for path, content in files.items():
        write(path, content, overwrite=force)
    return files


def check_overwrite(files: Iterable[Path], *, force: bool) -> None:
    """Raise RaftdError if any of the join files exists, unless `force` is set."""
    existing = [str(file) for file in files if exists(file)]
    if existing and not force:
        raise RaftdError(
            f"files with cluster keys already exist: {', '.join(existing)}",
            "another directory, or --force to overwrite them",
        )


def write_new_member(directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord) -> None:
    """Write the join file for a member that is about to be added."""
    template = directory.read_join_file(record)
    write(directory.join_file(node), template.for_new_member(node.name, node.address, _member_specs(record)))


async def invite_workers(directory: ClusterDirectory, record: ClusterRecord, client: TaskClient) -> None:
    """Create the workers' invitation and join file, unless a valid one exists."""
    path = directory.invitation_file
    valid_names = {entry.name for entry in await client.admin.invitations() if entry.state == "valid"}
    if exists(path) and join_file.read(path).name in valid_names:
        return
    remove_file(path)  # an interruption must not leave the stale token under a valid name
    # An invitation whose file was lost may still have workers, so pick a new name instead of revoking it.
    names = chain([INVITATION], (f"{INVITATION}-{number}" for number in count(2)))
    name = next(name for name in names if name not in valid_names)
    token = await client.admin.invite(name, join_file.WORKER)
    template = directory.read_join_file(record)
    content = template.for_invitation(name, join_file.WORKER, token, _member_specs(record))
    write(directory.invitation_file, content)


def delete_invitation(directory: ClusterDirectory, name: str) -> None:
    """Delete the workers' join file if it holds this revoked invitation. The next start recreates it."""
    path = directory.invitation_file
    if exists(path) and join_file.read(path).name == name:
        remove_file(path)


def refresh_invitation(directory: ClusterDirectory, record: ClusterRecord) -> None:
    """Update the members and signing certificates in the workers' join file, if it exists."""
    if not exists(directory.invitation_file):
        return
    current = join_file.read(directory.invitation_file)
    certificates = directory.read_join_file(record).signing_certificates
    updated = replace(current, members=_member_specs(record), signing_certificates=certificates)
    if updated != current:
        write(directory.invitation_file, updated)


def _member_specs(record: ClusterRecord) -> tuple[str, ...]:
    return tuple(node.peer_spec for node in record.possible_members)


def write(path: Path, content: JoinFile, *, overwrite: bool = True) -> None:
    """Write a join file, naming ``path`` in any OSError."""
    with attach_filename(path):
        join_file.write(path, content, replace=overwrite)
