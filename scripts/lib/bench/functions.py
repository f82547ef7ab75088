"""Functions that the systems under test run in their workers."""

import importlib
import os
import time
from collections.abc import Callable
from typing import Any

MB = 1_000_000


def square(number: int) -> int:
    """Do negligible work, so that a call measures only overhead."""
    return number * number


def new_array(size_bytes: int) -> Any:
    """Return a unique numpy array. For speed, it repeats one random block."""
    import numpy as np  # not installed for every system

    return np.tile(np.frombuffer(os.urandom(MB), np.uint8), size_bytes // MB)


def get_length(array: Any) -> int:
    """Return the length of an array. Ray cannot call a built-in function such as `len`."""
    return len(array)


def invert(array: Any) -> Any:
    """Return a different array of the same size."""
    return ~array


def checksum(array: Any) -> int:
    """Read every byte of an array."""
    return int(array.view("u8").sum())


def overwrite(array: Any) -> int:
    """Modify every byte in place. The result reveals whether another call's changes are visible."""
    array += 1
    return int(array[-1])


def overwrite_copy(array: Any) -> int:
    """Overwrite a private copy of an array."""
    return overwrite(array.copy())


def call_with_imports(modules: list[str], function: Callable[[Any], Any], value: Any) -> Any:
    """Import modules to warm up a worker, then call `function`."""
    for module in modules:
        importlib.import_module(module)
    return function(value)


def spin(duration_ms: float) -> None:
    """Burn CPU time."""
    end_s = time.thread_time() + duration_ms / 1000
    while time.thread_time() < end_s:
        pass


def warm_up_worker(pause_s: float) -> int:
    """Import numpy, sleep so that other workers receive calls too, and return the pid."""
    new_array(0)
    time.sleep(pause_s)
    return os.getpid()
