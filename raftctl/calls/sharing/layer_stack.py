"""Sans-I/O bookkeeping of which layer holds each name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")

ENTRY_BYTES = 100
"""The approximate size of a record in a layer's index."""


class _Layer(NamedTuple, Generic[T]):
    names: frozenset[str]
    size_bytes: int
    blob: T


class LayerStack(Generic[T]):
    """Merges layers of similar size, so that a task pins only a few, and no file is sent more than a few times."""

    def __init__(self) -> None:
        self._layers: list[_Layer[T]] = []

    @property
    def blobs(self) -> list[T]:
        """The layers, oldest first. Each is at least twice as large as the next."""
        return [layer.blob for layer in self._layers]

    def plan(self, sizes: Mapping[str, int]) -> tuple[int, set[str]]:
        """Return how many layers stay below a new one with these changed files, and all names that it must hold."""
        names, size_bytes, depth = set(sizes), _measure(sizes), len(self._layers)
        while depth and self._layers[depth - 1].size_bytes < 2 * size_bytes:
            depth -= 1
            names |= self._layers[depth].names
            size_bytes += self._layers[depth].size_bytes
        return depth, names

    def push(self, depth: int, sizes: Mapping[str, int], blob: T) -> None:
        """Replace the layers above `depth` with the one that `plan` has described."""
        self._layers[depth:] = [_Layer(frozenset(sizes), _measure(sizes), blob)]


def _measure(sizes: Mapping[str, int]) -> int:
    return sum(sizes.values()) + ENTRY_BYTES * len(sizes)
