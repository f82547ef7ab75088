"""Node addresses, ports and GPU identifiers."""

from __future__ import annotations

import re

from raftd.errors import ConfigError

DEFAULT_PORT = 7411
MAX_PORT = 65_535

MAX_TEXT_CHARS = 256
"""The address and label length limit of ``raftd.scheduler.rules.guards``. It is also enforced at startup, or the node
would start only to be rejected by every leader.
"""

GPU_NAME = re.compile(r"0|[1-9][0-9]{0,3}|(GPU|MIG)-[\w/-]+", re.ASCII)
"""A GPU index or UUID, as used in ``CUDA_VISIBLE_DEVICES`` and the ``gpus`` label."""

_ADDRESS = r"(\[(?P<v6>[0-9A-Fa-f:.%]+)\]|(?P<host>[^\s\x00-\x1f:=@,\[\]]+)):(?P<port>[0-9]{1,5})"


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port``; an IPv6 host must be in brackets.

    Raises:
        ConfigError: the address is malformed or the port is out of range.
    """
    match = re.fullmatch(_ADDRESS, address)
    if match is None or int(match["port"]) > MAX_PORT:
        raise ConfigError(
            f"invalid address {address[:MAX_TEXT_CHARS]!r}: expected HOST:PORT",
            hint="127.0.0.1:7411 or [::1]:7411",
        )
    return match["v6"] or match["host"], int(match["port"])


def node_port(port: int) -> int:
    """Return the node-to-node port that goes with a client port."""
    return port + 1
