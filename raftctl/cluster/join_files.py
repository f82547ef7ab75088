"""The join files from which the nodes of a local cluster start, like nodes on other machines.

Each member has its own file, in which it keeps the signing keys up to date. This module writes that file only once. If
ports change later, the member gets the new addresses as options (``--listen``, ``--peer``).

All workers share one file with an invitation, which a worker needs only to join. No node writes to this file, and
workers read it again when no member answers. So this module keeps its addresses and certificates up to date.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from raftctl.discovery.cluster_files import ClusterDirectory, ClusterRecord, NodeRecord
from raftctl.errors import naming_file
from raftd.security import join_file
from raftd.security.join_file import JoinFile

INVITATION = "local-workers"
"""The name of the workers' invitation, as ``raftctl cluster invitations`` lists it."""


def write_founders(directory: ClusterDirectory, record: ClusterRecord, founders: Sequence[JoinFile]) -> None:
    """Write the files of the members of a new cluster."""
    for node, content in zip(record.members, founders, strict=True):
        _write(directory.join_file(node), content)


def write_new_member(directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord) -> None:
    """Write the file of a node that is going to be added to the cluster."""
    own = join_file.read(directory.newest_join_file(record))
    _write(directory.join_file(node), own.for_new_member(node.name, node.address, _members(record)))


def write_invitation(directory: ClusterDirectory, record: ClusterRecord, token: str) -> None:
    """Write the file of the workers, with the token of their invitation."""
    own = join_file.read(directory.newest_join_file(record))
    content = own.for_invitation(INVITATION, join_file.WORKER, token, _members(record))
    _write(directory.invitation_file, content)


def refresh_invitation(directory: ClusterDirectory, record: ClusterRecord) -> None:
    """Write the present members and signing certificates to the file of the workers, if there is one."""
    if not directory.invitation_file.exists():
        return
    found = join_file.read(directory.invitation_file)
    certificates = join_file.read(directory.newest_join_file(record)).signing_certificates
    wanted = replace(found, members=_members(record), signing_certificates=certificates)
    if wanted != found:
        _write(directory.invitation_file, wanted)


def _members(record: ClusterRecord) -> tuple[str, ...]:
    return tuple(node.word for node in record.members)


def _write(path: Path, content: JoinFile) -> None:
    with naming_file(path):
        join_file.write(path, content, replace=True)
