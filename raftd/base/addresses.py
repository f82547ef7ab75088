"""The addresses and ports of nodes, and the names of their GPUs."""

from __future__ import annotations

import re

from raftd.errors import ConfigError

DEFAULT_PORT = 7411
MAX_PORT = 65_535

MAX_TEXT_CHARS = 256
"""The limit for addresses and labels in ``raftd.scheduler.rules.nodes``. It is checked here too, because otherwise
the node would start and every leader would refuse it."""

GPU_NAME = re.compile(r"0|[1-9][0-9]{0,3}|(GPU|MIG)-[\w/-]+", re.ASCII)
"""The number or the UUID of a GPU, in ``CUDA_VISIBLE_DEVICES`` and in the label ``gpus``."""

_ADDRESS = r"(\[(?P<v6>[0-9A-Fa-f:.%]+)\]|(?P<host>[^\s\x00-\x1f:\[\]]+)):(?P<port>[0-9]{1,5})"


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port``; an IPv6 host must be in brackets.

    Raises:
        ConfigError: the address has another form, or the port is not 0 to 65535.
    """
    match = re.fullmatch(_ADDRESS, address)
    if match is None or int(match["port"]) > MAX_PORT:
        raise ConfigError(
            f"not a host:port address: {address[:MAX_TEXT_CHARS]!r}",
            try_="write it like 127.0.0.1:7411 or [::1]:7411",
        )
    return match["v6"] or match["host"], int(match["port"])


def node_port(port: int) -> int:
    """Return the port for calls of other nodes; ``port`` is that for clients."""
    return port + 1
