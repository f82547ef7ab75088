"""The join files from which nodes start, on this machine and on others.

In a local cluster, each member has its own file, in which it keeps the signing keys up to date. This module writes that
file only once. If ports change later, the member gets the new addresses as options (``--listen``, ``--peer``).

All workers of a local cluster share one file with an invitation, which a worker needs only to join. No node writes to
it, and workers read it again when no member answers. So this module keeps its addresses and certificates up to date.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path

from msgspec.structs import replace

from raftctl.client.async_client import AsyncClient
from raftctl.client.models import now_ms
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftctl.errors import CliError, attach_filename
from raftd.security import join_file
from raftd.security.join_file import JoinFile

INVITATION = "local-workers"
"""The name of the workers' invitation, as ``raftctl cluster invitations`` lists it."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A backup that has been checked, and from which a new cluster begins."""

    path: Path
    checksum: str
    accept_loss: bool = False


def prepare(
    directory: Path,
    cluster: str,
    addresses: Sequence[str],
    allow: Sequence[str] | None,
    backup: Backup | None = None,
    *,
    names: Sequence[str] = (),
    force: bool = False,
) -> dict[Path, JoinFile]:
    """Write a file ``NAME.join`` for each member of a new cluster. Return the files and their contents.

    Args:
        allow: the kinds of tasks to allow; None allows all that a machine offers.
        backup: each member looks for a file with this name beside its join file.
        names: those of the members; by default, they are taken from the addresses.
        force: replace existing files. Otherwise, raise CliError if there is one.
    """
    source = ""
    if backup is not None:
        from raftd.backup.archive import RestoreSource

        source = str(RestoreSource(now_ms(), backup.checksum, Path(backup.path.name), backup.accept_loss))
    files = {
        directory / f"{member.name}.join": member
        for member in join_file.prepare(cluster, addresses, allow, source, names)
    }
    check_overwrite(files, force=force)
    for path, content in files.items():
        with attach_filename(path):
            join_file.write(path, content, replace=force)
    return files


def check_overwrite(files: Iterable[Path], *, force: bool) -> None:
    """Raise CliError if one of these join files exists, unless `force` is set."""
    existing = [str(file) for file in files if file.exists()]
    if existing and not force:
        raise CliError(
            f"these files exist already, and contain keys of a cluster: {', '.join(existing)}",
            "another directory, or --force if they are not needed any more",
        )


def write_new_member(directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord) -> None:
    """Write the file of a node that is going to be added to the cluster."""
    template = join_file.read(directory.newest_join_file(record))
    _write(
        directory.join_file(node), template.for_new_member(node.name, node.address, _format_members(record))
    )


async def invite_workers(directory: ClusterDirectory, record: ClusterRecord, client: AsyncClient) -> None:
    """Make an invitation for the workers and write their file, unless they have a valid one."""
    path = directory.invitation_file
    valid_names = {
        invitation.name for invitation in await client.admin.invitations() if invitation.state == "valid"
    }
    if path.exists() and join_file.read(path).name in valid_names:
        return
    path.unlink(missing_ok=True)  # otherwise an interruption could leave the old token under a valid name
    # If the file was lost, its invitation may still have workers. So do not withdraw it, and use another name.
    names = chain([INVITATION], (f"{INVITATION}-{number}" for number in count(2)))
    name = next(name for name in names if name not in valid_names)
    token = await client.admin.invite(name, join_file.WORKER)
    template = join_file.read(directory.newest_join_file(record))
    content = template.for_invitation(name, join_file.WORKER, token, _format_members(record))
    _write(directory.invitation_file, content)


def delete_invitation(directory: ClusterDirectory, name: str) -> None:
    """Delete the file of the workers if it has this withdrawn invitation. The next start makes a new one."""
    path = directory.invitation_file
    if path.exists() and join_file.read(path).name == name:
        path.unlink(missing_ok=True)


def refresh_invitation(directory: ClusterDirectory, record: ClusterRecord) -> None:
    """Write the present members and signing certificates to the file of the workers, if there is one."""
    if not directory.invitation_file.exists():
        return
    current = join_file.read(directory.invitation_file)
    certificates = join_file.read(directory.newest_join_file(record)).signing_certificates
    updated = replace(current, members=_format_members(record), signing_certificates=certificates)
    if updated != current:
        _write(directory.invitation_file, updated)


def _format_members(record: ClusterRecord) -> tuple[str, ...]:
    return tuple(node.peer_spec for node in record.possible_members)


def _write(path: Path, content: JoinFile) -> None:
    with attach_filename(path):
        join_file.write(path, content, replace=True)
