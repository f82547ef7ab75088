"""Brute-force linearizability check that tries every order; used only to test the checker."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from tests.verification.linearizability.checker import Operation, S, Specification

C = TypeVar("C")
A = TypeVar("A")


def is_linearizable(history: Sequence[Operation[C, A]], specification: Specification[S, C, A]) -> bool:
    """Return whether the history has a linearization. Operations without a response may be omitted."""
    return _can_linearize(specification.initial, tuple(history), specification)


def _can_linearize(
    state: S, remaining: tuple[Operation[C, A], ...], specification: Specification[S, C, A]
) -> bool:
    if all(operation.response is None for operation in remaining):
        return True
    for index, operation in enumerate(remaining):
        rest = remaining[:index] + remaining[index + 1 :]
        overtakes = any(other.returned is not None and other.returned < operation.invoked for other in rest)
        if overtakes:
            continue
        for next_state in specification.next_states(state, operation.call, operation.response):
            if _can_linearize(next_state, rest, specification):
                return True
    return False
