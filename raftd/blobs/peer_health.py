"""This node's view of which peers are likely to respond to a blob transfer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from raftd.blobs.protocols import BlobDirectory

STALL_COOLDOWN_S = 10.0
"""How long a node is deprioritized after a transfer to it stalls."""


class PeerHealth:
    """Combines the directory's view of each node with the stalls that this node has observed."""

    def __init__(self, node: str, directory: BlobDirectory) -> None:
        self._node = node
        self._directory = directory
        self._cooldown_until_s: dict[str, float] = {}

    def record_stalls(self, nodes: Iterable[str]) -> None:
        """Treat these nodes as unhealthy for ``STALL_COOLDOWN_S``."""
        now_s = asyncio.get_running_loop().time()
        unexpired = {node: until_s for node, until_s in self._cooldown_until_s.items() if until_s > now_s}
        self._cooldown_until_s = unexpired | dict.fromkeys(nodes, now_s + STALL_COOLDOWN_S)

    def is_healthy(self, node: str) -> bool:
        """Return whether a node is likely to respond."""
        in_cooldown = self._cooldown_until_s.get(node, 0.0) > asyncio.get_running_loop().time()
        return node == self._node or (self._directory.is_up(node) and not in_cooldown)
