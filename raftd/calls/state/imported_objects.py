"""Gives a module's object the state of the submitter's copy, so that it keeps its identity.

A separate copy would, for example, give every call the same random number. Pickling the object by reference would lose
``cfg.lr = 0.1``.
"""

from __future__ import annotations

import pickle
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection
from contextlib import suppress
from random import Random
from types import BuiltinFunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any

from raftd.calls.pickling.generators import is_generator
from raftd.calls.pickling.module_index import SCALAR_TYPES, Home, namespace_of, read_variable
from raftd.calls.pickling.variable_pickles import VariablePickler, has_identity
from raftd.environment.setup_status import MISMATCHED_PACKAGES

_TRANSPARENT_TYPES = object, SimpleNamespace, dict, OrderedDict, defaultdict, list, deque, bytearray, set
_HEAP_TYPE = 1 << 9  # the flag of a class that is not built in


class _StateHasher(VariablePickler):
    """Hashes a value, without what differs between an object and its copy from another process.

    Args:
        shared_ids: the objects whose identity counts instead of their state.
    """

    def __init__(self, value: object, shared_ids: Collection[int] = ()) -> None:
        self._hashes: list[int] = []
        super().__init__(SimpleNamespace(write=self._write), root=value, is_lenient=True)
        self._shared_ids = shared_ids
        self.digest = object()  # equals no other
        with suppress(Exception):  # custom pickling code can raise anything
            self.dump(value)
            self.digest = self._hashes

    def _write(self, data: Any) -> None:
        self._hashes.append(hash(bytes(pickle.PickleBuffer(data).raw())))

    def persistent_id(self, value: Any) -> object:
        if type(value) is str:  # pickle's memo would reveal which strings are interned
            return hash(value)
        if id(value) in self._shared_ids:
            return id(value)
        if type(value) in (set, frozenset) and SCALAR_TYPES.issuperset(map(type, value)):
            return type(value), sorted(map(repr, value))  # their order depends on the hash seed
        return None


class ImportedObjects:
    """Updates the objects in one interpreter's modules.

    Attributes:
        originals: by a copy's id, that copy and the object of this process that stands for it.
    """

    def __init__(self) -> None:
        self.originals: dict[int, tuple[Any, Any]] = {}
        self._baselines: dict[Home, object] = {}

    def resolve(self, copy: Any) -> Any:
        """Return the object to use in place of an unpickled one."""
        return self.originals.get(id(copy), (None, copy))[1]

    def record_baseline(self, home: Home, *, has_initializer: bool) -> None:
        """Note the imported state of an object that may arrive later, if this process is likely to change it."""
        value = read_variable(home)
        if has_identity(value) and (has_initializer or is_generator(value)):
            self._baselines.setdefault(home, _StateHasher(value).digest)

    def update(self, home: Home, copy: Any, shared_ids: Collection[int] = ()) -> None:
        """Give a module's variable the state of its copy.

        Args:
            shared_ids: the objects within the copy that belong to this process already.
        """
        variables = namespace_of(sys.modules[home[0]])
        original = variables.setdefault(home[1], copy)
        if original is copy or is_mismatched(home[0]):
            return
        first_name = next(name for name, value in variables.copy().items() if value is original)
        if not has_identity(original) or first_name != home[1]:
            variables[home[1]] = copy  # the submitter has rebound it, as after ``ACTIVE = SMALL`` or ``None``
        elif self._keeps_own_state(home, original, copy):
            self.originals[id(copy)] = copy, original
        elif type(copy) is type(original) and _is_transparent(original):
            self.originals[id(copy)] = copy, original
            self._assign(original, copy, shared_ids)
        else:
            _rebind_everywhere(original, copy)

    def _keeps_own_state(self, home: Home, original: object, copy: object) -> bool:
        """Return whether a late copy would only undo this process's changes, or rewind its generator."""
        if (baseline := self._baselines.pop(home, None)) is None:
            return False
        is_used_generator = is_generator(original) and _StateHasher(original).digest != baseline
        return is_used_generator or _StateHasher(copy).digest == baseline

    def _assign(self, original: Any, copy: Any, shared_ids: Collection[int]) -> None:
        cls: Any = type(original)
        base = _native_base(original)
        if isinstance(original, Random):
            original.setstate(copy.getstate())
        elif base in (list, deque, bytearray, set):
            base.clear(original)
            (set.update if base is set else base.extend)(original, copy)
        elif issubclass(base, dict):
            self._assign_items(base, original, copy, shared_ids)
        if hasattr(original, "__dict__"):
            # What ``__getstate__`` omits, such as a lock, is left alone.
            omitted = {} if cls.__getstate__ is object.__getstate__ else vars(original)
            self._assign_items(dict, vars(original), omitted | vars(copy), shared_ids)
        for slot in (item for owner in cls.__mro__ for item in vars(owner).values()):
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError):  # unset or read-only
                    slot.__delete__(original)
                with suppress(AttributeError):
                    slot.__set__(original, slot.__get__(copy))

    def _assign_items(self, base: Any, original: Any, copy: Any, shared_ids: Collection[int]) -> None:
        """Replace a dict's items, but keep each value that is equal, because other modules may refer to it."""
        old, new = dict(base.items(original)), dict(base.items(copy))
        base.clear(original)
        for key, value in new.items():
            is_kept = key in old and self._pair_if_equal(old[key], value, shared_ids)
            base.__setitem__(original, key, old[key] if is_kept else self.resolve(value))

    def _pair_if_equal(self, original: object, copy: object, shared_ids: Collection[int]) -> bool:
        """Return whether two values are equal. If so, let the original's objects stand for the copy's."""
        if type(copy) in SCALAR_TYPES or id(copy) in shared_ids or original is copy:
            return False
        old, new = _StateHasher(original, shared_ids), _StateHasher(copy, shared_ids)
        if old.digest != new.digest:
            return False
        by_index = dict(old.memo.copy().values())
        self.originals |= {key: (item, by_index[index]) for key, (index, item) in new.memo.copy().items()}
        return True


def is_mismatched(module: str) -> bool:
    """Return whether the node has another version of a library, which the submitter's state could corrupt."""
    return any(f"{module}.".startswith(f"{name}.") for name in MISMATCHED_PACKAGES)


def _native_base(value: object) -> Any:
    """Return the class that determines a value's memory layout."""
    return next(
        cls
        for cls in type(value).__mro__
        if not cls.__flags__ & _HEAP_TYPE or type(vars(cls).get("__new__")) is BuiltinFunctionType
    )


def _is_transparent(value: object) -> bool:
    """Return whether a live object can take another state, unlike a NumPy array."""
    return isinstance(value, Random) or _native_base(value) in _TRANSPARENT_TYPES


def _rebind_everywhere(original: object, copy: object) -> None:
    for variables in map(namespace_of, sys.modules.copy().values()):
        if id(original) in map(id, list(variables.values())):
            variables.update({name: copy for name, value in variables.copy().items() if value is original})
