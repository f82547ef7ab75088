"""Identifies random number generators, whose state changes with every draw.

Sending that state again would rewind a process's generator, so a generator's stamp depends only on its identity.
"""

from __future__ import annotations

import atexit
import os
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

STAMP_PREFIX = "generator:"
"""Starts a generator's id. A variable's stamp continues with a space, and the name of its bound method, if any."""

_CLASSES = {"random.Random", "numpy.RandomState", "numpy.Generator", "numpy.BitGenerator", "torch.Generator"}
"""By top-level package and class name."""

_CLASS_NAMES = {name.partition(".")[2] for name in _CLASSES}


def is_generator(value: Any) -> bool:
    """Return whether a value is a random number generator, without importing any library."""
    for cls in type(value).__mro__:
        if cls.__name__ in _CLASS_NAMES and f"{cls.__module__.partition('.')[0]}.{cls.__name__}" in _CLASSES:
            return value.__hash__ is not None  # a dataclass counts as an ordinary object
    return False


def get_id(generator: Any) -> str:
    """Return an id that no other generator has had. A loop that rebinds a variable would reuse ``id()``."""
    return str(_get_record(generator).id)


def adopt_id(value: Any, stamp: str) -> None:
    """Give a received generator its original's id, so that nested calls do not mistake it for a new one."""
    if stamp.startswith(STAMP_PREFIX):
        _get_record(value).id = stamp.partition(" ")[0]


@lru_cache(maxsize=1024)  # NumPy's generators do not support weak references
def _get_record(_generator: Any) -> SimpleNamespace:
    return SimpleNamespace(id=STAMP_PREFIX + os.urandom(8).hex())


# A subclass would keep the program's globals alive too long for Python to close the files among them.
atexit.register(_get_record.cache_clear)
