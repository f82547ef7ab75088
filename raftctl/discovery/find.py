"""Finds the nodes, the token and the certificates of the cluster that a command line or a program names."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from raftctl.discovery.cluster_files import load_endpoints, local_nodes
from raftctl.discovery.endpoints import Endpoints, remote_start_hint
from raftctl.discovery.target import Target, default_join_file, resolve_cluster
from raftctl.errors import CliError, UsageError
from raftd.base.bounded_read import read_small
from raftd.security import join_file


def find_endpoints(
    cluster: str | Endpoints | None = None, address: str | None = None, token: str | None = None
) -> Endpoints:
    """Return how to reach a cluster.

    Args:
        cluster: the name of a local cluster, or its endpoints, which are returned as they are.
        address: ``@FILE`` for a join file, ``host:port,...`` to choose the nodes of a cluster, or both. If
            ``cluster`` and ``address`` are None, this function looks for a cluster in this order: RAFTCTL_ADDRESS (in a
            task, the address of the task's own node), RAFTCTL_JOIN_FILE, RAFTCTL_CLUSTER, the choice of ``cluster
            use``, and the local cluster ``default``.
        token: the secret that each call contains. None uses that of the local cluster, the join file or the task.

    Raises:
        CliError: the chosen local cluster does not exist on this machine.
        UsageError: an address or the token is not valid, or it is not known to which cluster an address belongs.
        ConfigError, UnknownFormat: the join file cannot be used.
    """
    if isinstance(cluster, Endpoints):
        if address is not None or token is not None:
            raise TypeError("Endpoints contain the addresses and the token; try: leave out address and token")
        return cluster
    if token is not None and not (token.isascii() and token.isprintable()):
        raise UsageError("the token contains characters that are not printable ASCII", "leave out the token")
    found = locate(Target(cluster).with_address(address))
    return found if token is None else _with_token(found, token)


def _with_token(found: Endpoints, token: str) -> Endpoints:
    again = found.find_again
    return replace(found, token=token, find_again=again and (lambda: _with_token(again(), token)))


def locate(target: Target) -> Endpoints:
    """Return the endpoints for a target. Raises like `find_endpoints`."""
    if target.is_local:
        return load_endpoints(resolve_cluster(target.cluster))
    target = target.resolve()
    nodes = (target.addresses or "").split(",")
    addresses = tuple(_checked(one.strip()) for one in nodes if one.strip())
    if not addresses and target.join_file is None:
        raise UsageError("--address is empty", "--address 127.0.0.1:4001,127.0.0.1:4002")
    if target.join_file is not None:
        found = _of_join_file(target.join_file)
    elif target.cluster is not None:
        found = load_endpoints(resolve_cluster(target.cluster))
    elif own_node := os.environ.get("RAFTCTL_OWN_NODE"):
        found = _of_task(own_node, _local_cluster_of(addresses))
    elif file := default_join_file():
        found = _of_join_file(file)
    elif (local := _local_cluster_of(addresses)) is not None:
        found = local
    else:
        raise UsageError(
            f"an address is not enough, even with a token: the node at {addresses[0]} must prove that it belongs to "
            "your cluster",
            "add -c NAME for a local cluster, or --join-file FILE",
        )
    names = {one: name for name, one in found.addresses}
    return replace(found, addresses=tuple((names.get(one, ""), one) for one in addresses) or found.addresses)


def _local_cluster_of(addresses: Sequence[str]) -> Endpoints | None:
    """Return the default local cluster if all these addresses belong to its nodes; otherwise None."""
    try:
        name = resolve_cluster()
        is_own = {node.address for node in local_nodes(name)}.issuperset(addresses)
    except CliError:
        # The addresses may belong to another cluster, which must work even if this one is broken.
        return None
    return load_endpoints(name) if is_own else None


def _of_task(own_node: str, local: Endpoints | None) -> Endpoints:
    """Return how a task reaches the cluster in which it runs.

    Args:
        own_node: the value of RAFTCTL_OWN_NODE: the store id and the address of the task's node, and the path of the
            certificates.
        local: the cluster, if it is a local one.
    """
    store_id, address, path = own_node.split(" ", 2)
    token, certificates = os.environ.get("RAFTCTL_TOKEN", ""), read_small(Path(path)).decode("latin-1")
    found = local or Endpoints((), token, certificates, wake=remote_start_hint)
    found = replace(found, certificates=certificates, own_node=(address, int(store_id, 16)))
    return _with_token(replace(found, find_again=partial(_of_task, own_node, local)), token)


def _of_join_file(name: str) -> Endpoints:
    path = Path(name).expanduser()
    found = join_file.read(path)
    return Endpoints(
        found.addresses,
        found.token,
        found.signing_certificates,
        wake=remote_start_hint,
        join_file=str(path),
        name_in_file=found.cluster,
        find_again=partial(_of_join_file, str(path.absolute())),
    )


def _checked(address: str) -> str:
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise UsageError(f"{address!r} is not an address", "--address HOST:PORT")
    return address
