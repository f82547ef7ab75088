"""Support for tests of real threads. The simulator cannot find races, because it runs ``to_thread`` inline."""

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from inspect import iscode
from itertools import count
from types import FrameType
from typing import Any

BLOCKED_S = 0.05
"""A preempted thread resumes after this time, because the other one may be waiting for a lock that it holds."""


@contextmanager
def frequent_thread_switches() -> Iterator[None]:
    """Make the interpreter switch threads every microsecond instead of every 5 ms, so that races show up quickly."""
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        yield
    finally:
        sys.setswitchinterval(interval_s)


class Race:
    """One interleaving of two threads; see `races`."""

    def __init__(self, functions: tuple[Callable[..., object], ...], line_count: int) -> None:
        self._code = {function.__code__ for function in functions}
        self._code |= {inner for code in self._code for inner in code.co_consts if iscode(inner)}
        self._line_count = line_count
        self.was_preempted = False

    def run(self, first: Callable[[], Any], second: Callable[[], Any]) -> tuple[Any, Any]:
        """Call `first`, and preempt it once to call `second` on another thread. Return both results."""
        lines: set[tuple[str, int]] = set()
        other: Future[Any] | None = None

        def trace(frame: FrameType, *_: object) -> Any:
            nonlocal other
            if other is not None or frame.f_code not in self._code:
                return None
            lines.add((frame.f_code.co_filename, frame.f_lineno))
            if len(lines) == self._line_count:
                self.was_preempted = True
                other = pool.submit(second)
                wait([other], BLOCKED_S)
            return trace

        with ThreadPoolExecutor(1) as pool:
            previous_trace = sys.gettrace()
            sys.settrace(trace)
            try:
                result = first()
            finally:
                sys.settrace(previous_trace)
            return result, (other or pool.submit(second)).result()


def races(*functions: Callable[..., object]) -> Iterator[Race]:
    """Yield one race for each line of these functions at which the first thread can be preempted.

    This finds windows that are too narrow for a stress test. Create fresh state for each race, then call `Race.run`.
    """
    for line_count in count(1):
        race = Race(functions, line_count)
        yield race
        if not race.was_preempted:
            assert line_count > 1, "the first thread never reached these functions"
            return
