"""Which cluster a command line or a program means: by an option, an environment variable, or the user's default."""

import os
import re
from pathlib import Path

from raftctl.discovery import defaults
from raftctl.errors import CliError, UsageError

DEFAULT_CLUSTER = "default"

NAME_PATTERN = r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?"
"""The name of a local cluster, or of one of its nodes."""
_ADDRESS = r"(?:\w+://)?([\w.-]+:\d+)/?"
"""Finds the address in ``tcp://127.0.0.1:7411``, which clients of other clusters get as their first argument."""
JOIN_FILE = "@"
"""In an address, this is followed by the path of a join file: ``@m1.join``, or ``m2:7411@m1.join`` for one node."""


def state_home() -> Path:
    """Return the directory of all local clusters: ``$XDG_STATE_HOME/raftctl``."""
    try:
        return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "raftctl"
    except RuntimeError:
        raise CliError(
            "cannot find a directory for local clusters: this user has no home directory",
            "set XDG_STATE_HOME",
        ) from None


def chosen_address(cluster: str | None = None, address: str | None = None) -> str | None:
    """Return the addresses of the cluster that is meant, or None if a local cluster is meant by its name.

    This is the only place that decides between the two. An option decides, then RAFTCTL_ADDRESS: in a task, it contains
    the address of the task's own node. Then `default_join_file` decides. `resolve_cluster` finds the name of a local
    cluster.

    Args:
        cluster: the name of a cluster, or None.
        address: ``host:port,...``, or `JOIN_FILE` and a path, or both, or None.
    """
    if cluster is not None or address is not None:
        return address
    if own := os.environ.get("RAFTCTL_ADDRESS"):
        return own
    return JOIN_FILE + file if (file := default_join_file()) else None


def default_join_file() -> str:
    """Return RAFTCTL_JOIN_FILE, or else the join file of ``cluster use``; empty if neither applies."""
    if (file := os.environ.get("RAFTCTL_JOIN_FILE", "")) or os.environ.get("RAFTCTL_CLUSTER"):
        return file
    return chosen if is_path(chosen := default_cluster()) else ""


def is_path(cluster: str) -> bool:
    """Return whether the value of ``cluster use`` is the path of a join file, and not a name."""
    return "/" in cluster or cluster.endswith(".join")


def find_override_variable() -> str:
    """Return the variable that overrides ``cluster use``; empty if none is set."""
    return next(filter(os.environ.get, ("RAFTCTL_ADDRESS", "RAFTCTL_JOIN_FILE", "RAFTCTL_CLUSTER")), "")


def resolve_cluster(name: str | None = None) -> str:
    """Return `name`, or the name of the default cluster if it is None. Raises UsageError if the name is not valid."""
    # Refuse an empty name, instead of using the default: it usually comes from a shell variable that is not set.
    if name is None:
        name = default_cluster()
    validate_cluster_name(name)
    return name


def default_cluster() -> str:
    """Return the name of the cluster that commands use if they name none. It may not exist."""
    chosen = defaults.get_setting("cluster")
    return DEFAULT_CLUSTER if chosen is None else chosen.value


def validate_cluster_name(name: str) -> None:
    """Raise UsageError if a name is not valid. Valid names can be directory names on every system."""
    if not re.fullmatch(NAME_PATTERN, name):
        if address := re.fullmatch(_ADDRESS, name):
            raise UsageError(
                f"{name!r} is an address, not the name of a cluster",
                f'address="{address[1]}" in Python, or --address {address[1]} in the shell',
            )
        raise UsageError(
            f"{name!r} is not a valid cluster name", "up to 40 lower-case letters, digits and dashes"
        )
