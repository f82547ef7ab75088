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

SHOWN_COUNT = 12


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
    answer: A | None
    invoked: int
    returned: int | None

    def __post_init__(self) -> None:
        if (self.answer is None) != (self.returned is None):
            raise ValueError("`returned` must be set exactly if there is an answer")
        if self.returned is not None and self.returned < self.invoked:
            raise ValueError("an answer cannot come before its call")

    def __str__(self) -> str:
        until = "..." if self.returned is None else str(self.returned)
        told = "no answer" if self.answer is None else str(self.answer)
        return f"[{self.invoked}, {until}] {self.client}: {self.call} -> {told}"


LIMIT = 200_000
"""Maximum number of configurations to explore per response."""


class Specification(Protocol[S, C_contra, A_contra]):
    """Sequential specification of one object."""

    @property
    def initial(self) -> S:
        """Return the initial state."""
        ...

    def after(self, state: S, call: C_contra, answer: A_contra | None) -> Iterable[S]:
        """Return the possible states after this call and response. None matches any response.

        The result is empty if the call or its response is impossible in this state.
        """
        ...

    def only_reads(self, call: C_contra) -> bool:
        """Return whether this call never changes the state, regardless of its response."""
        ...


@dataclass(frozen=True, slots=True)
class Unexplained(Generic[S, C, A]):
    """The first response for which no linearization exists.

    Attributes:
        operation: the operation with that response.
        states: the object's possible states just before the response.
        concurrent: other pending operations that could have taken effect.
        before: completed operations, oldest first.
    """

    operation: Operation[C, A]
    states: tuple[S, ...]
    under_way: tuple[Operation[C, A], ...]
    before: tuple[Operation[C, A], ...]

    def __str__(self) -> str:
        lines = [f"no order of the operations gives this answer: {self.operation}", "before it:"]
        left_out = len(self.before) - SHOWN_COUNT
        lines += [f"  ({left_out} more)"] * (left_out > 0)
        lines += [f"  {one}" for one in self.before[-SHOWN_COUNT:]] or ["  nothing"]
        lines += ["at the same time:", *([f"  {one}" for one in self.under_way] or ["  nothing"])]
        lines += ["possible states before it:", *(f"  {one}" for one in self.states[:SHOWN_COUNT])]
        return "\n".join(lines)


def check(
    history: Iterable[Operation[C, A]], specification: Specification[S, C, A], limit: int = LIMIT
) -> Unexplained[S, C, A] | None:
    """Check one object's history. Return a counterexample, or None if it is linearizable.

    Args:
        limit: maximum number of configurations to explore per response.

    Raises:
        TooManyConfigurations: the search exceeded the limit.
    """
    return _Search(tuple(history), specification, limit).run()


def check_each(
    parts: Mapping[K, Iterable[Operation[C, A]]],
    specification: Callable[[K], Specification[S, C, A]],
    limit: int = LIMIT,
) -> Mapping[K, Unexplained[S, C, A] | TooManyConfigurations]:
    """Check each object separately. Return the counterexamples and inconclusive searches by key."""
    found: dict[K, Unexplained[S, C, A] | TooManyConfigurations] = {}
    for part, history in parts.items():
        try:
            verdict = check(history, specification(part), limit)
        except TooManyConfigurations as error:
            found[part] = error
        else:
            if verdict is not None:
                found[part] = verdict
    return found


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
        self._open: dict[int, Operation[C, A]] = {}
        self._configurations: set[tuple[S, frozenset[int]]] = {(specification.initial, frozenset())}

    def run(self) -> Unexplained[S, C, A] | None:
        answered: list[int] = []
        for _, is_answer, number in self._events():
            operation = self._history[number]
            if not is_answer:
                self._open[number] = operation
                continue
            following = self._take_effect(number)
            if not following:
                return Unexplained(
                    operation,
                    tuple({state: None for state, _ in self._configurations}),
                    tuple(one for other, one in self._open.items() if other != number),
                    tuple(self._history[one] for one in answered),
                )
            self._configurations = following
            del self._open[number]
            answered.append(number)
        return None

    def _events(self) -> list[tuple[int, bool, int]]:
        """Return invocations and responses chronologically. Ties put invocations first, to allow both orders."""
        events = []
        for number, operation in enumerate(self._history):
            if operation.answer is None and self._specification.only_reads(operation.call):
                continue  # a read without a response constrains nothing
            events.append((operation.invoked, False, number))
            if operation.returned is not None:
                events.append((operation.returned, True, number))
        return sorted(events)

    def _take_effect(self, wanted: int) -> set[tuple[S, frozenset[int]]]:
        """Return all possible configurations right after the target operation is linearized.

        Other pending operations may be linearized before it.
        """
        reached: set[tuple[S, frozenset[int]]] = set()
        met = set(self._configurations)
        left = list(met)
        while left:
            state, done = left.pop()
            if wanted in done:
                reached.add((state, done - {wanted}))
                continue
            for following in self._steps(state, done):
                if following not in met:
                    met.add(following)
                    left.append(following)
            if len(met) > self._limit:
                raise TooManyConfigurations(
                    f"over {self._limit} configurations at {self._history[wanted]}; {len(self._open)} calls are pending"
                )
        return reached

    def _steps(self, state: S, done: frozenset[int]) -> list[tuple[S, frozenset[int]]]:
        """Return the configurations reached by linearizing one more pending operation."""
        steps = []
        reads = []
        for number, operation in self._open.items():
            if number in done:
                continue
            for following in self._specification.after(state, operation.call, operation.answer):
                if self._specification.only_reads(operation.call):
                    reads.append(number)
                elif operation.answer is not None or following != state:
                    # A no-op without a response is skipped, as if it never took effect.
                    steps.append((following, done | {number}))
        # Greedily linearize all pending reads that are valid in this state. Reads do not change the state, so this
        # prunes no solution.
        return [(state, done.union(reads))] if reads else steps
