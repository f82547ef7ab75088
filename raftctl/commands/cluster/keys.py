"""``raftctl cluster rotate-key`` and ``update-join-file``: key rotation and join file updates."""

from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog, with_target_note
from raftctl.cli import interrupts
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import emit, notify, progress
from raftctl.client.routing.polling import Poller
from raftctl.cluster import join_files
from raftctl.cluster.launcher import Launcher
from raftctl.commands.cluster.join_files import (
    MemberAddresses,
    find_join_file,
    format_members,
    parse_member_addresses,
    report_missing_addresses,
)
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.locks import lock_cluster
from raftctl.errors import CliError, UsageError
from raftd.security import join_file

TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.2
STEP_TIMEOUT_S = 8.0
"""The per-request timeout. It must exceed the 5 s that the leader waits before reporting an unresponsive node."""


async def rotate_key(options: GlobalOptions, client: TaskClient) -> None:
    """Replace the secrets that a removed member still has.

    These are the key that signs certificates, and the cluster's token. Tasks continue to run. The command waits for all
    members and all connected workers; if it is interrupted, run it again. Join files of persons and workers then need
    `cluster update-join-file`.

    Examples:
      raftctl cluster rotate-key
      raftctl --join-file m1.join cluster rotate-key --timeout 5m
    """
    certificates = ""

    async def poll() -> str:
        nonlocal certificates
        step = await client._internal.members.rotate_key(certificates, timeout=STEP_TIMEOUT_S)
        if client.cluster:  # fetch the members' join files from their hosts
            await Launcher(ClusterDirectory(client.cluster)).refresh()
        certificates = _save_certificates(options, client, step.certificates)
        if step.finished:
            return ""
        if not step.missing and certificates != step.certificates:
            raise CliError(
                f"{find_join_file(options)} is a copy of a member's file; the next step invalidates it",
                f"rerun on a member with its own file, or use: {prog()} cluster invite NAME --role operator",
            )
        waiting = "".join(f"; waiting for {name}: {reason}" for name, reason in step.missing.items())
        return f"the old key is still accepted{with_target_note(waiting)}"

    with progress(options) as show:
        await Poller(options.timeout_s(TIMEOUT_S), show).until(poll, interval_s=POLL_INTERVAL_S)
    # List everyone with access: the removed node could have added a member or invitation before rotation finished.
    members = {entry.name: entry.address for entry in (await client.admin.members()).members}
    invitations = await client.admin.invitations()  # names are not unique
    roles = {entry.name: entry.role for entry in invitations}
    lines = (
        "rotated the signing key and cluster token; review who still has access",
        *(f"  member {name} at {address}" for name, address in members.items()),
        *(f"  invitation {entry.name} ({entry.role}), {entry.state}" for entry in invitations),
    )
    emit(options, {"members": members, "invitations": roles}, members, lambda: "\n".join(lines))
    if not options.for_scripts:
        notify(options, "copies of members' join files are now invalid: copy them again")
        notify(options, "user and worker join files have only the old key; connected workers stay connected")
        notify(options, f"try: {prog()} cluster update-join-file FILE...")


def _save_certificates(options: GlobalOptions, client: TaskClient, certificates: str) -> str:
    """Save certificates to the join files that no member maintains, and return those in this command's file."""
    if client.cluster:
        directory = ClusterDirectory(client.cluster)
        with interrupts.interruptible(), lock_cluster(directory.name, options.timeout_s()):
            join_files.refresh_invitation(directory, directory.require())
    path = find_join_file(options)
    credentials = join_file.read(path)
    if credentials.role == join_file.MEMBER or credentials.signing_certificates == certificates:
        return credentials.signing_certificates
    join_files.write(path, replace(credentials, signing_certificates=certificates))
    return certificates


async def update_join_file(
    options: GlobalOptions,
    client: TaskClient,
    files: Annotated[list[Path], typer.Argument(metavar="FILE", help="User or worker join files.")],
    member_address: MemberAddresses = None,
) -> None:
    """Write the present keys and members into join files.

    Each file keeps its invitation, so its workers stay. Running programs and workers read it again by themselves.

    After a key rotation, a file trusts the old key until you update it. Its earlier --member-address values are kept.

    Examples:
      raftctl cluster update-join-file anna.join farm.join
      raftctl cluster update-join-file gpu.join --member-address m4=10.1.0.4
    """
    credentials, members = join_file.read(find_join_file(options)), await client.admin.members()
    contents = {path: join_file.read(path) for path in files}
    for path, content in contents.items():
        if content.role == join_file.MEMBER or content.cluster_id != credentials.cluster_id:
            raise UsageError(
                f"{path} is not an invitation to this cluster", "omit it; a member updates its own file"
            )
        if member_address and content.role != join_file.WORKER:
            raise UsageError(
                f"--member-address is for workers, but {path} is a user's file", "update it separately"
            )
    extra_addresses = parse_member_addresses(member_address or (), members)
    for path, content in contents.items():
        entries = format_members(members, content.extra_addresses | extra_addresses)
        updated = replace(content, members=entries, signing_certificates=members.certificates)
        join_files.write(path, updated)
        report_missing_addresses(options, path, updated)
    names = [str(path) for path in contents]
    emit(options, {"files": names}, names, lambda: f"updated {', '.join(names)}")
