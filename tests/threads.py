"""Support for tests of real threads. The simulator cannot find races, because it runs ``to_thread`` inline."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def frequent_thread_switches() -> Iterator[None]:
    """Make the interpreter switch threads every microsecond instead of every 5 ms, so that races show up quickly."""
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        yield
    finally:
        sys.setswitchinterval(interval_s)
