"""The functions that rebuild pickled objects. Pickles refer to them, so their names are frozen."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from raftd.calls import cloudpickle
from raftd.environment.submitted_code import entered
from raftd.tasks.pickled_names import pickled

MEMBERS = "_attributes_of_members"
"""The key for per-member attributes in a pickled enum's state."""

IS_GLOBAL = "is_global"
"""Marks the state of a class that its sender's ``__main__`` has under its own name."""

MAX_KEPT_GENERATORS = 128
"""A process remembers this many of the generators that nested calls bring."""

is_original: WeakKeyDictionary[type, bool] = WeakKeyDictionary()
"""For each class that was pickled or unpickled by value, whether this process owns it."""

global_classes: WeakSet[type] = WeakSet()
"""The classes that arrived with `IS_GLOBAL`. Results refer to them by name."""


@pickled
def set_attributes(cls: type, state: Any) -> None:
    """Restore the state of a class that was pickled by value, unless it has returned to the process that owns it."""
    if is_original.setdefault(cls, False):
        return  # copied methods would be disconnected from their module's globals
    attributes, flags = state
    members = attributes.pop(MEMBERS, {})
    cloudpickle.class_setstate(cls, (attributes, {}))
    for name, values in members.items():
        vars(getattr(cls, name)).update(values)
    if IS_GLOBAL in flags:
        global_classes.add(cls)


@pickled
def cached_function(function: Callable[..., Any], parameters: dict[str, Any], tracker_id: str) -> Any:
    """Reconstruct an ``lru_cache`` wrapper. Calls from 1.x have a `tracker_id`, which selects an earlier one."""
    return cloudpickle.lookup_class_or_track(tracker_id or None, lru_cache(**parameters)(function))


@pickled
def find_sentinel(name: str, cls: type) -> object:
    """Return the main file's sentinel. Return a copy with "spawn", or if a call has given it attributes."""
    program = entered()[1]
    if program is not None and program.setup.snapshot is not None:
        value = getattr(sys.modules["__main__"], name, None)
        if type(value) is cls and object.__getstate__(value) is None:
            return value
    return object.__new__(cls)


@pickled
def keep_generator(token: bytes, generator: object) -> object:
    """Return the first copy of a parent's random generator. Each further one would repeat the same numbers."""
    return _get_generator_cell(token).setdefault(token, generator)


@lru_cache(maxsize=MAX_KEPT_GENERATORS)
def _get_generator_cell(_token: bytes) -> dict[bytes, object]:
    return {}


@pickled
def load_jax_array(factory: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Unpickle a JAX array. JAX itself truncates 64-bit values unless the unpickling thread has enabled them."""
    jax = import_module("jax")
    module = jax if hasattr(jax, "enable_x64") else import_module("jax.experimental")  # before JAX 0.8
    with module.enable_x64(True):
        return factory(*args)
