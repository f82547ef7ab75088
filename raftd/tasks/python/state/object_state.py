"""Compares and updates the state of a live object, which keeps its identity. See ``module_objects``.

An object's state is what pickle would store, so whatever its ``__getstate__`` omits, such as a lock, is left alone.
"""

from __future__ import annotations

import copyreg
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from functools import cache
from pickle import PickleBuffer, dumps
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

from raftd.tasks import cloudpickle
from raftd.tasks.python.state.module_index import METHOD_TYPES, has_identity
from raftd.tasks.python.state.stamps import Home

Fields: TypeAlias = dict[tuple[str, Any], Any]
"""An object's state, keyed by ``("item", key)``, ``("attribute", name)``, ``("slot", name)``, or one of these:"""

CONTENTS = "contents", None  # all items of a collection
_STATE = "state", None  # an argument for ``__setstate__`` that is not a dict

CACHED_FUNCTION_TYPE = type(cache(len))
SCALAR_TYPES = frozenset((int, float, complex, bool, str, bytes, type(None)))
COLLECTION_TYPES = list, set, deque, bytearray
_STANDARD_TYPES = OrderedDict, defaultdict, Counter, SimpleNamespace  # these have a custom ``__reduce__``
_NEW_OBJECT = vars(copyreg)["__newobj__"]  # the default constructor in a pickle

_MAX_COMPARED_BYTES = 4 * 1024 * 1024
"""`assign` stops looking for equal parts after hashing this much. In a graph, each part's pickle holds all others."""


def is_stateless(value: Any) -> bool:
    """Return whether a value is an ``object()``, or an empty instance of a class that has only special methods."""
    cls: Any = type(value)
    return cls is object or (
        cls.__init__ is object.__init__
        and cls.__new__ is object.__new__
        and cls.__reduce__ is object.__reduce__
        and cls.__base__ is object
        and all(name.startswith("__") for name in vars(cls))
        and object.__getstate__(value) is None
    )


def read_fields(value: Any) -> Fields | None:
    """Return the state that pickle would store, or None if it cannot be written back into a live object."""
    cls = type(value)
    if cls is dict:
        return {("item", key): item for key, item in value.items()}
    if cls in COLLECTION_TYPES:
        return {CONTENTS: value}
    if not has_identity(value) or cls in METHOD_TYPES:
        return None
    setter = getattr(cls, "__setstate__", None)
    if cls in _STANDARD_TYPES:
        state = getattr(value, "__dict__", None)
    elif cls in copyreg.dispatch_table or not (setter is None or isinstance(setter, FunctionType)):
        return None  # ``ndarray.__setstate__``, for example, frees memory that views still use
    else:
        try:
            reduced = value.__reduce_ex__(4)
        except Exception:  # unpicklable or in need of a custom reducer, so it is opaque
            return None
        if reduced[:2] not in ((_NEW_OBJECT, (cls,)), (cls, ())):
            return None  # the constructor receives some of the state
        state = reduced[2] if len(reduced) > 2 else None
    fields: Fields = {}
    if isinstance(value, dict):
        fields = {("item", key): item for key, item in _dict_class(value).items(value)}
    elif isinstance(value, COLLECTION_TYPES):
        fields = {CONTENTS: list(value)}
    if setter is not None and state is not None and type(state) is not dict:
        return fields | {_STATE: state}
    attributes, slots = state if type(state) is tuple else (state, None)
    fields |= {("attribute", name): item for name, item in (attributes or {}).items()}
    return fields | {("slot", name): item for name, item in (slots or {}).items()}


def write_fields(target: Any, fields: Fields) -> None:
    """The inverse of `read_fields`. It bypasses validation in subclasses, which the client's values have passed."""
    removed = (read_fields(target) or {}).keys() - fields.keys()
    attributes = {name: item for (kind, name), item in fields.items() if kind == "attribute"}
    if isinstance(target, dict):
        _dict_class(target).clear(target)
    for kind, name in removed:
        if kind == "slot" or (kind == "attribute" and name in getattr(target, "__dict__", ())):
            object.__delattr__(target, name)
    for (kind, key), item in fields.items():
        if kind == "item":
            _dict_class(target).__setitem__(target, key, item)
        elif kind == "slot":
            object.__setattr__(target, key, item)
        elif kind == "contents" and item is not target:
            _write_contents(target, item)
    if hasattr(type(target), "__setstate__") and (attributes or _STATE in fields):
        target.__setstate__(fields.get(_STATE, attributes))
    elif attributes:
        vars(target).update(attributes)


def _dict_class(value: dict[Any, Any]) -> Any:
    """Return the base class that stores the items. ``dict`` methods would corrupt an ``OrderedDict``."""
    return OrderedDict if isinstance(value, OrderedDict) else dict


def _write_contents(target: Any, items: Iterable[Any]) -> None:
    cls: Any = next(cls for cls in COLLECTION_TYPES if isinstance(target, cls))
    cls.clear(target)
    (set.update if cls is set else cls.extend)(target, items)


def held_values(function: FunctionType) -> list[Any]:
    """Return a function's defaults and the contents of its closure."""
    cells = map(cloudpickle.get_cell_contents, function.__closure__ or ())
    return [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values(), *cells]


class _StatePickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle is untyped
    """Pickles for hashing only, without what differs between an object and its copy from another process."""

    def __init__(self, file: Any, homes: Mapping[int, Home]) -> None:
        super().__init__(file)
        self._homes = homes
        self._is_root = True

    def persistent_id(self, value: Any) -> Any:
        is_root, self._is_root = self._is_root, False
        if id(value) in self._homes and not is_root:
            return list(self._homes[id(value)])
        if type(value) is str:  # pickle's memo would reveal which strings are interned
            return hash(value)
        if type(value) is set or type(value) is frozenset:  # their order depends on the hash seed
            return type(value), sorted(value, key=repr)
        return None

    def reducer_override(self, value: Any) -> Any:
        if type(value) is FunctionType:  # a module's lambda must equal its copy, which has other globals
            state = held_values(value), {**vars(value)}
            return str, (value.__module__, value.__qualname__, value.__code__), state
        if type(value) is CodeType:  # its file has another path on a remote node
            return str, (value.co_code.hex(), [*value.co_names], [*value.co_consts])
        return super().reducer_override(value)


class Digest(NamedTuple):
    """Summarizes a state within one process. Equal digests mean equal states, but not always the reverse."""

    size_bytes: int
    value: object


def digest(value: Any, homes: Mapping[int, Home]) -> Digest:
    """Hash a value's pickle, without keeping that in memory.

    Args:
        homes: those of the module objects, by id. Within `value`, their identities count instead of their states.
    """
    if type(value) in SCALAR_TYPES:
        return Digest(0, dumps(value))  # much faster than creating a pickler
    from hashlib import sha256  # lazy: slow to import

    sizes, hasher = [], sha256()

    def write(data: Any) -> None:
        view = PickleBuffer(data).raw()
        sizes.append(len(view))
        hasher.update(view)

    try:
        _StatePickler(SimpleNamespace(write=write), homes).dump(value)
    except Exception:  # it holds a lock or connection, so it equals nothing that a client can send
        return Digest(sum(sizes), object())
    return Digest(sum(sizes), hasher.digest())


def assign(target: Any, source: Any, homes: Mapping[int, Home]) -> None:
    """Give `target` the whole state of `source`, a new copy.

    Parts of `target` that already equal the copy's stay, because its module may refer to them elsewhere. The others are
    replaced rather than updated, for the same reason.

    Args:
        homes: see `digest`.
    """
    pending, seen, budget_bytes = deque([(target, source)]), {id(source)}, _MAX_COMPARED_BYTES
    writes = []
    while pending:
        original, copy = pending.popleft()
        current, fields = read_fields(original) or {}, read_fields(copy) or {}
        equal: Fields = {}
        for key, item in fields.items():
            if budget_bytes < 0 or type(current.get(key)) is not type(item):
                continue
            if item is None or id(item) in homes or id(current[key]) in homes:
                continue
            old, new = digest(current[key], homes), digest(item, homes)
            budget_bytes -= old.size_bytes + new.size_bytes
            if old == new:
                equal[key] = current[key]
            elif id(item) not in seen:
                seen.add(id(item))
                pending.append((current[key], item))
        if equal or copy is source:
            writes.append((target if copy is source else copy, fields | equal))
    for value, fields in reversed(writes):  # a ``__setstate__`` may read its parts
        write_fields(value, fields)
