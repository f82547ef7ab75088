"""Target cluster selection from flags, environment variables and the user's default."""

import os
import re
import shlex
from pathlib import Path

from raftctl.base.record import Record
from raftctl.discovery import defaults
from raftd.errors import InvalidRequest, RaftdError

DEFAULT_CLUSTER = "default"

NAME_PATTERN = r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?"
"""Matches valid local cluster and node names."""
_ADDRESS_PATTERN = r"(?:\w+://)?([\w.-]+:\d+)/?"
"""Matches an address such as ``tcp://127.0.0.1:7411``, which other schedulers' clients take as their first argument."""


class Target(Record):
    """The cluster that a command or client selects. Unspecified fields are None.

    Attributes:
        cluster: the name of a local cluster.
        addresses: ``host:port,...``, the nodes to contact instead of the cluster's known addresses.
        join_file: the path of a join file, which takes precedence over `cluster`.
    """

    cluster: str | None = None
    addresses: str | None = None
    join_file: str | None = None

    def with_address(self, address: str | None) -> "Target":
        """Merge in the SDK's address syntax: ``host:port,...``, ``@FILE`` or ``host:port,...@FILE``."""
        if address is None or "@" not in address:
            return Target(self.cluster, address, self.join_file)
        addresses, _, join_file = address.partition("@")
        return Target(self.cluster, addresses or None, join_file)

    def resolve(self) -> "Target":
        """If nothing is specified, fall back to RAFTCTL_ADDRESS (a task's own node), then to `default_join_file`."""
        if self != Target():
            return self
        if address := os.environ.get("RAFTCTL_ADDRESS"):
            return self.with_address(address)
        return Target(join_file=default_join_file() or None)

    @property
    def is_local(self) -> bool:
        """Whether this resolves to a local cluster by name, rather than to addresses or a join file."""
        return self.resolve() == Target(self.cluster)

    @property
    def is_default(self) -> bool:
        """Whether no flag, environment variable or ``cluster use`` selects a cluster, so that none need exist."""
        return self.resolve() == Target() and defaults.get_setting("cluster") is None

    @property
    def command_prefix(self) -> str:
        """``raftctl``, followed by the shell-quoted flags that select this target."""
        # A local cluster's name is enough, and commands such as `node start` reject --address.
        addresses = None if self.cluster and not self.join_file else self.addresses
        flags = {"-c": self.cluster, "--join-file": self.join_file, "--address": addresses}
        return "raftctl" + "".join(f" {flag} {shlex.quote(value)}" for flag, value in flags.items() if value)


def state_home() -> Path:
    """Return the state directory for local clusters, ``$XDG_STATE_HOME/raftctl``."""
    try:
        return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "raftctl"
    except RuntimeError:
        raise RaftdError("no home directory to store clusters in", "set XDG_STATE_HOME") from None


def default_join_file() -> str:
    """Return the join file selected by RAFTCTL_JOIN_FILE or else by ``cluster use``, or an empty string."""
    if (file := os.environ.get("RAFTCTL_JOIN_FILE", "")) or os.environ.get("RAFTCTL_CLUSTER"):
        return file
    return selected if is_path(selected := selected_cluster()) else ""


def is_path(cluster: str) -> bool:
    """Return whether a ``cluster use`` value is a join file path rather than a cluster name."""
    return "/" in cluster or cluster.endswith(".join")


def find_override_variable() -> str:
    """Return the name of the environment variable that overrides ``cluster use``, or an empty string."""
    return next(filter(os.environ.get, ("RAFTCTL_ADDRESS", "RAFTCTL_JOIN_FILE", "RAFTCTL_CLUSTER")), "")


def selected_cluster() -> str:
    """Return what RAFTCTL_CLUSTER or ``cluster use`` selects, or else ``default``. The cluster need not exist."""
    setting = defaults.get_setting("cluster")
    return DEFAULT_CLUSTER if setting is None else setting.value


def validate_cluster_name(name: str) -> None:
    """Raise InvalidRequest unless `name` is a valid cluster name, and thus a portable directory name."""
    if not re.fullmatch(NAME_PATTERN, name):
        if address := re.fullmatch(_ADDRESS_PATTERN, name):
            raise InvalidRequest(
                f"{name!r} is an address, not a cluster name",
                f"pass {address[1]} as the address",
                parameter="address",
            )
        raise InvalidRequest(
            f"invalid cluster name {name!r}", "up to 40 lower-case letters, digits and dashes"
        )
