"""Finds the nodes and the token of the cluster that a command line or a program names.

Commands use this module and not ``raftctl.sdk``, which would also import the blocking client and the executor.
"""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from raftctl import client, last
from raftctl.cluster.layout import load_endpoints, local_nodes
from raftctl.context import JOIN_FILE, Invocation, chosen_address, resolve_cluster
from raftctl.endpoints import Endpoints, start_elsewhere
from raftctl.errors import CliError, UsageError


def connect(asked: Invocation, *, timeout_s: float | None = None) -> client.AsyncClient:
    """Return the client for a command line. `timeout_s` is the command's default for ``--timeout``."""
    limit_s = asked.chosen_timeout_s(timeout_s)
    endpoints = find_endpoints(asked.cluster, asked.address)
    if len(endpoints.addresses) > 1:
        # Ask the last known leader first, so that a lost first node does not delay each command.
        endpoints = replace(endpoints, last_leader=last.noted_leader(), note_leader=last.note_leader)
    return client.AsyncClient(endpoints, timeout_s=endpoints.timeout_s(limit_s))


def find_endpoints(
    cluster: str | None = None, address: str | None = None, token: str | None = None
) -> Endpoints:
    """Return how to reach a cluster. What its clients submit is noted for the word ``last`` of the command line.

    Args:
        cluster: the name of a local cluster.
        address: ``host:port,...`` of nodes to use instead of a local cluster, or ``@FILE`` for a join file. If
            ``cluster`` and ``address`` are None, this function looks for a cluster in this order: RAFTCTL_ADDRESS (in a
            task, the address of the task's own node), RAFTCTL_JOIN_FILE, RAFTCTL_CLUSTER, the choice of ``cluster
            use``, and the local cluster ``default``.
        token: the secret that each call contains. None uses RAFTCTL_TOKEN, or else the token of the local cluster. The
            local cluster's token is secret, so it is only used if all addresses belong to nodes of the local cluster. A
            cluster that is chosen by its name always gets its own token.

    Raises:
        CliError: the chosen local cluster does not exist on this machine.
        UsageError: an address or the token is not valid.
        ConfigError, UnknownFormat: the join file cannot be used.
    """
    found = _find(cluster, address, token)
    return replace(found, note_last=partial(last.note, found.place))


def _find(cluster: str | None, address: str | None, token: str | None) -> Endpoints:
    address = chosen_address(cluster, address)
    if address is not None and address.startswith(JOIN_FILE):
        return _of_join_file(Path(address.removeprefix(JOIN_FILE)).expanduser(), token)
    if token is None and (cluster is None or address is not None):
        token = os.environ.get("RAFTCTL_TOKEN")
    if token is not None and not (token.isascii() and token.isprintable()):
        raise UsageError(
            "the token contains characters that are not printable ASCII", "RAFTCTL_TOKEN=$(cat FILE)"
        )
    if address is None:
        found = load_endpoints(resolve_cluster(cluster))
        return found if token is None else replace(found, token=token)
    addresses = tuple(_checked(one.strip()) for one in address.split(",") if one.strip())
    if not addresses:
        raise UsageError("--address is empty", "--address 127.0.0.1:4001,127.0.0.1:4002")
    try:
        local = load_endpoints(resolve_cluster(cluster))
    except CliError:
        local = Endpoints(())
    names = {one.address: one.name for one in local_nodes(local.cluster)}
    own = all(one in names for one in addresses)
    if token is None:
        token = local.token if own else ""
    certificates, own_node = _of_own_node(address)
    return Endpoints(
        tuple((names.get(one, ""), one) for one in addresses),
        token,
        local.cluster if own else "",
        local.wake if own else start_elsewhere,
        local.absent if own else dict,
        local.state if own else None,
        certificates=certificates,
        own_node=own_node,
    )


def _of_own_node(address: str) -> tuple[str, tuple[str, int]]:
    """Return `Endpoints.certificates` and `Endpoints.own_node` in a task of an encrypted cluster.

    There, RAFTCTL_NODE contains the store id and the address of the task's node, and the path of the certificates.
    """
    store_id, own, path = os.environ.get("RAFTCTL_NODE", "0  ").split(" ", 2)
    if address != own:
        return "", ("", 0)
    return Path(path).read_text(encoding="ascii"), (own, int(store_id, 16))


def _of_join_file(path: Path, token: str | None) -> Endpoints:
    from raftd import join_file  # not at the top, because most commands use no join file

    found = join_file.read(path)
    return Endpoints(
        found.addresses,
        found.token if token is None else token,
        wake=start_elsewhere,
        join_file=str(path),
        certificates=found.signing_certificates,
    )


def _checked(address: str) -> str:
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise UsageError(f"{address!r} is not an address", "--address HOST:PORT")
    return address
