"""The join files that ``raftctl cluster prepare`` and ``raftctl cluster invite`` write."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftctl.base.durations import format_duration, parse_duration_ms
from raftctl.cli.options import Invocation
from raftctl.cli.output import emit, say
from raftctl.client.models import now_ms
from raftctl.cluster.join_files import refresh_invitation
from raftctl.cluster.request import ALLOW_NONE, check_kinds
from raftctl.discovery.choice import check_cluster_name
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.locks import exclusive
from raftctl.errors import CliError, UsageError, naming_file
from raftd.security import join_file

if TYPE_CHECKING:
    from raftctl.client.nodes import Membership


def prepare(
    asked: Invocation,
    name: str,
    addresses: Sequence[str],
    allow: Sequence[str],
    backup: Path | None,
    *,
    force: bool,
) -> None:
    """Write a join file for each member of a new cluster. Without `force`, replace no file.

    Args:
        backup: the backup with which the cluster begins, or None.
    """
    check_cluster_name(name)
    source = "" if backup is None else _describe_backup(asked, backup)
    members = join_file.prepare(name, addresses, _allowed(allow), source)
    files = [Path(f"{member.name}.join") for member in members]
    _check_new(files, force=force)
    for file, member in zip(files, members, strict=True):
        with naming_file(file):
            join_file.write(file, member, replace=force)
    rows = [
        {"name": member.name, "address": address, "file": str(file)}
        for member, address, file in zip(members, addresses, files, strict=True)
    ]
    emit(
        asked,
        {"cluster": name, "cluster_id": members[0].cluster_id, "members": rows},
        map(str, files),
        lambda: "\n".join(f"{row['file']}  for the machine at {row['address']}" for row in rows),
    )
    if not asked.machine:
        say(asked, "each node uses its port and the next one; a firewall must let both through")
        beside = "" if backup is None else f", and {backup} into the same directory"
        command = members[0].command(str(files[0]))
        say(asked, f"try: copy each file to its machine{beside}, and run there: {command}")


def _describe_backup(asked: Invocation, backup: Path) -> str:
    """Check a backup, and return the value of `JoinFile.backup`. Raises StorageError if it is damaged."""
    from raftd.backup.archive import Restoration, check_backup  # imports modules that no other command needs

    if not backup.name.isascii() or not backup.name.isprintable():
        raise UsageError(f"the name of {backup} may only contain ASCII characters", "rename the file")
    found = check_backup(backup)
    if found.one_machine and found.about.pending + found.about.running:
        say(
            asked,
            "warning: tasks of a local cluster need files and directories of its machine, and fail on others; "
            "cancel them, and submit them again",
        )
    return str(Restoration(now_ms(), found.checksum, Path(backup.name)))


def invite(
    asked: Invocation, name: str, role: str, expires: str | None, allow: Sequence[str], *, force: bool
) -> None:
    """Write a join file for a person or for workers, with a new token."""
    from raftctl.client.sync_client import Client

    if role not in join_file.INVITED_ROLES:
        raise UsageError(f"--role {role} is not a role", f"one of: {', '.join(join_file.INVITED_ROLES)}")
    if allow and role != join_file.WORKER:
        raise UsageError("--allow is only for workers", "leave out --allow")
    kinds = _allowed(allow)
    duration_ms = 0 if expires is None else parse_duration_ms(expires)
    file = Path(f"{name}.join")
    _check_new([file], force=force)
    own = join_file.read(used_file(asked))
    with Client(asked.cluster, address=asked.address, timeout_s=asked.timeout_s()) as client:
        members = member_words(client.admin.members())
        token = client.admin.invite(name, role, duration_ms=duration_ms)
    allowed = join_file.allowed(kinds) if role == join_file.WORKER else ()
    content = own.for_invitation(name, role, token, members, allowed)
    with naming_file(file):
        join_file.write(file, content, replace=force)
    owner = "workers" if role == join_file.WORKER else f"{name} ({role})"
    until = f"for {format_duration(duration_ms)}" if duration_ms else f"until raftctl cluster uninvite {name}"
    emit(
        asked,
        {"name": name, "role": role, "expires_in_ms": duration_ms or None, "file": str(file)},
        [str(file)],
        lambda: f"{file}  for {owner}, valid {until}",
    )
    if not asked.machine:
        say(asked, f"try: {content.command(str(file))}")


def used_file(asked: Invocation) -> Path:
    """Return the join file with which a command line reaches its cluster. Raises UsageError in a task."""
    from raftctl.discovery.find import find_endpoints

    endpoints = find_endpoints(asked.cluster, asked.address)
    if endpoints.join_file:
        return Path(endpoints.join_file)
    if not endpoints.cluster:
        raise UsageError("this command needs a join file of the cluster", "add --join-file FILE")
    directory = ClusterDirectory(endpoints.cluster)
    return directory.newest_join_file(directory.require())


def member_words(membership: Membership) -> tuple[str, ...]:
    """Return the value of `JoinFile.members`."""
    return tuple(f"{one.name}={one.store_id}@{one.address}" for one in membership.members)


def uninvite(asked: Invocation, name: str) -> None:
    """Withdraw an invitation."""
    from raftctl.client.sync_client import Client

    with Client(asked.cluster, address=asked.address, timeout_s=asked.timeout_s()) as client:
        client.admin.uninvite(name)
    emit(asked, {"name": name}, [name], lambda: f"withdrew the invitation {name}")


def renew_key(asked: Invocation) -> None:
    """Replace the key that signs certificates."""
    from raftctl.client.sync_client import Client

    with Client(asked.cluster, address=asked.address, timeout_s=asked.timeout_s()) as client:
        found = client.admin.renew_key()
    if client.cluster:  # the workers of a local cluster see the new key in their join file
        directory = ClusterDirectory(client.cluster)
        with exclusive(directory.name, asked.timeout_s()):
            refresh_invitation(directory, directory.require())
    left = format_duration(found.left_ms)
    emit(
        asked,
        {"old_key_ends_in_ms": found.left_ms, "missing": dict(found.missing)},
        found.missing,
        lambda: f"the cluster has a new signing key; the old one is accepted for {left} more",
    )
    if not asked.machine:
        for name, why in found.missing.items():
            say(
                asked,
                f"{name} does not have the new key yet, and must be back within {left} to get it: {why}",
            )
        say(
            asked,
            "try: write new join files for persons and workers today: raftctl cluster invite NAME --role ROLE",
        )


def show_invitations(asked: Invocation) -> None:
    """List the invitations that are valid now."""
    from raftctl.client.sync_client import Client

    with Client(asked.cluster, address=asked.address, timeout_s=asked.timeout_s()) as client:
        found = client.admin.invitations()

    def draw() -> Any:
        from raftctl.views import style

        table = style.table("Invitations", "NAME", "ROLE", "ENDS IN")
        for one in found:
            table.add_row(
                one.name, one.role, "never" if one.left_ms is None else format_duration(one.left_ms)
            )
        return table if found else "no invitations; to make one: raftctl cluster invite NAME --role ROLE"

    rows = [{"name": one.name, "role": one.role, "expires_in_ms": one.left_ms} for one in found]
    emit(asked, rows, [one.name for one in found], draw)


def _allowed(kinds: Sequence[str]) -> Sequence[str] | None:
    """Return the kinds of tasks that ``--allow`` names; None if the option was not given."""
    check_kinds(kinds)
    return [kind for kind in kinds if kind != ALLOW_NONE] if kinds else None


def _check_new(files: Sequence[Path], *, force: bool) -> None:
    """Raise CliError if a file exists, unless `force` is set."""
    found = [str(file) for file in files if file.exists()]
    if found and not force:
        raise CliError(
            f"these files exist already, and contain keys of a cluster: {', '.join(found)}",
            "another directory, or --force if they are not needed any more",
        )
