"""Measures cost in function calls, which does not depend on machine load."""

import cProfile
from collections.abc import Callable


def count_calls(work: Callable[[], object]) -> int:
    """Return the number of function calls that `work` makes."""
    with cProfile.Profile() as profile:
        work()
    return sum(entry.callcount for entry in profile.getstats())
