"""Measures cost in function calls, which does not depend on machine load."""

import cProfile
from collections.abc import Callable


def count_calls(work: Callable[[], object]) -> int:
    """Return how many calls of functions the work makes. Unlike its time, this is the same on a busy machine."""
    with cProfile.Profile() as profile:
        work()
    return sum(entry.callcount for entry in profile.getstats())
