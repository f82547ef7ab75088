"""Diagnoses, over ssh, why running nodes do not appear ready to this machine.

The hosts may be unable to resolve each other's names. Or the cluster is healthy, and this machine reaches only its ssh
ports. Waiting longer helps with neither.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from shlex import join, quote

from raftctl.base.failures import DetailedError
from raftctl.cluster import ports
from raftctl.cluster.ssh import HostError
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftd.base.cancellation import task_group
from raftd.base.config import is_loopback
from raftd.errors import ExitCode

LEADER_TIMEOUT_S = 3
CONNECT_TIMEOUT_S = 2.0

RunScript = Callable[[str, str], Awaitable[str]]
"""Runs a script on the named node's host, with ``$dir`` set to the node's directory. Returns the output."""


class NetworkUnusable(DetailedError):
    """The network keeps a cluster from being used. Its nodes are left running."""

    exit_code = ExitCode.UNAVAILABLE

    def __init__(self, message: str, details: Sequence[str], hint: str) -> None:
        super().__init__(message, hint)
        self.details = tuple(details)


async def check(
    directory: ClusterDirectory, nodes: Sequence[NodeRecord], locate: str, run: RunScript
) -> None:
    """Raise NetworkUnusable if the hosts of these running nodes give evidence of either problem.

    Args:
        locate: a script that sets ``$raftd`` to a node's executable.
    """
    members = [node for node in nodes if not node.worker]
    peers = members or directory.require().members  # `node add` knows only the new node's state
    with suppress(HostError):  # no evidence; the startup loop reports hosts that fail
        names = await asyncio.gather(*(_find_unresolved(node, peers, run) for node in nodes))
        if unresolved := {node.name: hosts for node, hosts in zip(nodes, names, strict=True) if hosts}:
            raise _name_error(directory.require(), unresolved)
        await check_ports(directory, members, locate, run)


async def check_ports(
    directory: ClusterDirectory, members: Sequence[NodeRecord], locate: str, run: RunScript
) -> None:
    """Raise NetworkUnusable if this machine reaches no member's port, although a member's host finds a leader."""

    async def check_host(member: NodeRecord) -> None:
        with suppress(HostError):  # another host may be up
            # The members may have opened their ports in the meantime.
            if await _has_leader(member, locate, run) and not await _reaches_any(members):
                raise _tunnel_error(directory, members, member)

    if members and not await _reaches_any(members):
        async with task_group() as group:
            for member in members:
                group.create_task(check_host(member))


async def _find_unresolved(node: NodeRecord, members: Sequence[NodeRecord], run: RunScript) -> list[str]:
    """Return the other members' host names that a node's host cannot resolve. It needs no address for its own."""
    hosts = join(member.host for member in members if member != node)
    # getent exits with 2 for an unknown name. macOS has no getent.
    script = (
        f'for host in {hosts}; do getent ahosts "$host" >/dev/null 2>&1; [ $? != 2 ] || echo "$host"; done'
    )
    return (await run(node.name, script)).split()


async def _reaches_any(members: Sequence[NodeRecord]) -> bool:
    probes = (
        asyncio.to_thread(ports.is_listening, node.port, node.host, CONNECT_TIMEOUT_S) for node in members
    )
    return any(await asyncio.gather(*probes))


def _address_on_host(member: NodeRecord) -> str:
    """Return a member's address as seen from its own host, which may not know the advertised name."""
    return member.address if is_loopback(member.host) else f"localhost:{member.port}"


async def _has_leader(member: NodeRecord, locate: str, run: RunScript) -> bool:
    """Return whether the raftctl next to a member's raftd finds a leader, at the address that a tunnel would use."""
    script = f"""
        {locate}
        PATH="$(dirname "$(command -v "$raftd")"):$PATH"
        client=$(command -v raftctl)
        "$client" --join-file "$dir/node.join" --address {quote(_address_on_host(member))} \\
            cluster wait --for leader --timeout {LEADER_TIMEOUT_S}s >/dev/null 2>&1
        echo $?
    """
    return (await run(member.name, script)).strip() == "0"


def _name_error(record: ClusterRecord, unresolved: Mapping[str, Sequence[str]]) -> NetworkUnusable:
    error = NetworkUnusable(
        f"the hosts of {record.name} cannot resolve each other's names",
        [
            *(f"{name} cannot resolve {', '.join(hosts)}" for name, hosts in unresolved.items()),
            "to use IP addresses instead, create the cluster again with them in --hosts,",
            "or as each host's HostName in ~/.ssh/config",
        ],
        f"add the names to DNS or /etc/hosts, then raftctl cluster start {record.name}",
    )
    if record.has_quorum_without(unresolved):
        error.exit_code = ExitCode.DEGRADED
    return error


def _tunnel_error(
    directory: ClusterDirectory, members: Sequence[NodeRecord], member: NodeRecord
) -> NetworkUnusable:
    (port,) = ports.find_free_ports(1)
    target = f"127.0.0.1:{port}@{directory.join_file(member)}"
    deployed = directory.ssh_nodes()
    details = []
    if workers := [node.name for node in directory.require().workers if node.name not in deployed]:
        details.append(f"workers cannot start until this machine reaches a member: {', '.join(workers)}")
    commands = (
        f"ssh -f -N -L {port}:{_address_on_host(member)} {member.ssh}",
        f"export RAFTCTL_ADDRESS={quote(target)}",
        "raftctl status",
    )
    return NetworkUnusable(
        f"{directory.name} is running, but this machine cannot reach {', '.join(node.address for node in members)}",
        [*details, f"open these ports and run `raftctl cluster start {directory.name}`, or use a tunnel"],
        "\n     ".join(commands),
    )
