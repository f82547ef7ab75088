"""Linearizability checker: the Wing and Gong search, with Lowe's just-in-time linearization and memoization.

The checker is generic; `task` contains the sequential specification of a task.

A history is linearizable if every operation can be assigned a linearization point between its invocation and its
response, such that the specification produces the same responses in that order. The search processes invocations and
responses chronologically and tracks every possible configuration: the object's state, and the pending operations that
are already linearized. An operation must be linearized by the time it returns. Other pending operations are linearized
before it only if its response would otherwise be impossible (J. M. Wing and C. Gong, *Testing and Verifying Concurrent
Objects*, 1993; G. Lowe, *Testing for Linearizability*, 2017). Each configuration is explored once.

Linearizability is local: a history is linearizable if and only if each object's subhistory is. Checking objects
separately keeps thousands of operations cheap.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

S = TypeVar("S", bound=Hashable)
C = TypeVar("C")
A = TypeVar("A")
K = TypeVar("K", bound=Hashable)
C_contra = TypeVar("C_contra", contravariant=True)
A_contra = TypeVar("A_contra", contravariant=True)

MAX_REPORTED = 12


class TooManyConfigurations(Exception):
    """The search was inconclusive because too many operations are concurrent."""


@dataclass(frozen=True, slots=True)
class Operation(Generic[C, A]):
    """One client operation.

    Attributes:
        client: the client that sent it.
        call: the request.
        response: None if none arrived, in which case the operation may take effect at any later time, or never.
        invoked: invocation time, on a clock shared by all operations.
        returned: response time; None if `response` is None.
    """

    client: str
    call: C
    response: A | None
    invoked: int
    returned: int | None

    def __post_init__(self) -> None:
        if (self.response is None) != (self.returned is None):
            raise ValueError("`returned` must be set if and only if there is a response")
        if self.returned is not None and self.returned < self.invoked:
            raise ValueError("a response cannot precede its invocation")

    def __str__(self) -> str:
        until = "..." if self.returned is None else str(self.returned)
        outcome = "no response" if self.response is None else str(self.response)
        return f"[{self.invoked}, {until}] {self.client}: {self.call} -> {outcome}"


MAX_CONFIGURATIONS = 200_000
"""Maximum number of configurations to explore per response."""


class Specification(Protocol[S, C_contra, A_contra]):
    """Sequential specification of one object."""

    @property
    def initial(self) -> S:
        """Return the initial state."""
        ...

    def next_states(self, state: S, call: C_contra, response: A_contra | None) -> Iterable[S]:
        """Return the possible states after this call and response. None matches any response.

        The result is empty if the call or its response is impossible in this state.
        """
        ...

    def is_read_only(self, call: C_contra) -> bool:
        """Return whether this call never changes the state, regardless of its response."""
        ...


@dataclass(frozen=True, slots=True)
class Counterexample(Generic[S, C, A]):
    """The first response for which no linearization exists.

    Attributes:
        operation: the operation with that response.
        states: the object's possible states just before the response.
        concurrent: other pending operations that could have taken effect.
        before: completed operations, oldest first.
    """

    operation: Operation[C, A]
    states: tuple[S, ...]
    concurrent: tuple[Operation[C, A], ...]
    before: tuple[Operation[C, A], ...]

    def __str__(self) -> str:
        lines = [f"no linearization explains this response: {self.operation}", "completed operations:"]
        omitted_count = len(self.before) - MAX_REPORTED
        if omitted_count > 0:
            lines.append(f"  ({omitted_count} more)")
        lines += [f"  {operation}" for operation in self.before[-MAX_REPORTED:]] or ["  none"]
        lines.append("concurrent operations:")
        lines += [f"  {operation}" for operation in self.concurrent] or ["  none"]
        lines += ["possible prior states:", *(f"  {state}" for state in self.states[:MAX_REPORTED])]
        return "\n".join(lines)


def check_history(
    history: Iterable[Operation[C, A]], specification: Specification[S, C, A], limit: int = MAX_CONFIGURATIONS
) -> Counterexample[S, C, A] | None:
    """Check one object's history. Return a counterexample, or None if it is linearizable.

    Args:
        limit: maximum number of configurations to explore per response.

    Raises:
        TooManyConfigurations: the search exceeded the limit.
    """
    return _Search(tuple(history), specification, limit).run()


def check_histories(
    histories: Mapping[K, Iterable[Operation[C, A]]],
    specification: Callable[[K], Specification[S, C, A]],
    limit: int = MAX_CONFIGURATIONS,
) -> Mapping[K, Counterexample[S, C, A] | TooManyConfigurations]:
    """Check each object separately. Return the counterexamples and inconclusive searches by key."""
    failures: dict[K, Counterexample[S, C, A] | TooManyConfigurations] = {}
    for key, history in histories.items():
        try:
            verdict = check_history(history, specification(key), limit)
        except TooManyConfigurations as error:
            failures[key] = error
        else:
            if verdict is not None:
                failures[key] = verdict
    return failures


class _Search(Generic[S, C, A]):
    """One search. A configuration is a state plus the set of linearized pending operations.

    Operations are identified by their index in the history.
    """

    def __init__(
        self, history: Sequence[Operation[C, A]], specification: Specification[S, C, A], limit: int
    ) -> None:
        self._history = history
        self._specification = specification
        self._limit = limit
        self._pending: dict[int, Operation[C, A]] = {}
        self._configurations: set[tuple[S, frozenset[int]]] = {(specification.initial, frozenset())}

    def run(self) -> Counterexample[S, C, A] | None:
        completed: list[int] = []
        for _, is_response, index in self._events():
            operation = self._history[index]
            if not is_response:
                self._pending[index] = operation
                continue
            configurations = self._linearize(index)
            if not configurations:
                return Counterexample(
                    operation,
                    tuple({state: None for state, _ in self._configurations}),
                    tuple(
                        operation
                        for pending_index, operation in self._pending.items()
                        if pending_index != index
                    ),
                    tuple(self._history[position] for position in completed),
                )
            self._configurations = configurations
            del self._pending[index]
            completed.append(index)
        return None

    def _events(self) -> list[tuple[int, bool, int]]:
        """Return invocations and responses chronologically. Ties put invocations first, to allow both orders."""
        events = []
        for index, operation in enumerate(self._history):
            if operation.response is None and self._specification.is_read_only(operation.call):
                continue  # a read without a response constrains nothing
            events.append((operation.invoked, False, index))
            if operation.returned is not None:
                events.append((operation.returned, True, index))
        return sorted(events)

    def _linearize(self, target: int) -> set[tuple[S, frozenset[int]]]:
        """Return all possible configurations right after the target operation is linearized.

        Other pending operations may be linearized before it.
        """
        reached: set[tuple[S, frozenset[int]]] = set()
        visited = set(self._configurations)
        stack = list(visited)
        while stack:
            state, linearized = stack.pop()
            if target in linearized:
                reached.add((state, linearized - {target}))
                continue
            for successor in self._successors(state, linearized):
                if successor not in visited:
                    visited.add(successor)
                    stack.append(successor)
            if len(visited) > self._limit:
                raise TooManyConfigurations(
                    f"over {self._limit} configurations at {self._history[target]}; "
                    f"{len(self._pending)} calls are pending"
                )
        return reached

    def _successors(self, state: S, linearized: frozenset[int]) -> list[tuple[S, frozenset[int]]]:
        """Return the configurations reached by linearizing one more pending operation."""
        steps = []
        reads = []
        indeterminate_calls: list[C] = []
        for index, operation in self._pending.items():
            if index in linearized:
                continue
            if operation.response is None:
                if operation.call in indeterminate_calls:
                    continue  # equal calls without a response are interchangeable, so try only the first
                indeterminate_calls.append(operation.call)
            for successor in self._specification.next_states(state, operation.call, operation.response):
                if self._specification.is_read_only(operation.call):
                    reads.append(index)
                elif operation.response is not None or successor != state:
                    # A no-op without a response is skipped, as if it never took effect.
                    steps.append((successor, linearized | {index}))
        # Greedily linearize all pending reads that are valid in this state. Reads do not change the state, so this
        # prunes no solution.
        return [(state, linearized.union(reads))] if reads else steps
