"""Compares and updates the state of a live object, which keeps its identity. See ``module_objects``.

An object's state is what pickle would store, so whatever its ``__getstate__`` omits, such as a lock, is left alone. An
update is a three-way merge that writes only what the client has changed. This preserves an initializer's changes,
and the references that a library holds to the object's other parts.
"""

from __future__ import annotations

import copyreg
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from pickle import PickleBuffer
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, TypeAlias

from raftd.tasks import cloudpickle
from raftd.tasks.module_index import METHOD_TYPES, Home, has_identity

Fields: TypeAlias = dict[tuple[str, Any], Any]
"""An object's state, keyed by ``("item", key)``, ``("attribute", name)``, ``("slot", name)``, or one of these:"""

CONTENTS = "contents", None  # all items of a collection
_STATE = "state", None  # an argument for ``__setstate__`` that is not a dict

SCALAR_TYPES = frozenset((int, float, complex, bool, str, bytes, type(None)))
COLLECTION_TYPES = list, set, deque, bytearray
_STANDARD_TYPES = OrderedDict, defaultdict, Counter, SimpleNamespace  # these have a custom ``__reduce__``
_NEW_OBJECT = vars(copyreg)["__newobj__"]  # the default constructor in a pickle

MAX_DEPTH = 5
"""Parts that are nested more deeply are compared and replaced as a whole."""

_MAX_MERGE_BYTES = 1024 * 1024
"""So are objects with a larger pickle, because a fingerprint takes several times as much memory."""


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
    cells = map(cloudpickle._get_cell_contents, function.__closure__ or ())
    return [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values(), *cells]


def fingerprint(value: Any, homes: Mapping[int, Home]) -> Any:
    """Return a snapshot of an object's state for `merge`. Equal snapshots mean equal states.

    Args:
        homes: those of the module objects, by id. They are merged separately, so their states do not count.
    """
    size_bytes, digest = _measure(value)
    return (type(value), digest) if size_bytes > _MAX_MERGE_BYTES else _fingerprint(value, homes, ())


def _fingerprint(value: Any, homes: Mapping[int, Home], parents: tuple[int, ...]) -> Any:
    """If the value has fields, the result is a dict of their fingerprints."""
    cls, path = type(value), (*parents, id(value))
    if cls in SCALAR_TYPES or issubclass(cls, type | ModuleType):
        return repr(value) if cls is float else (cls, value)  # NaN is not equal to itself
    if parents and id(value) in homes:
        return homes[id(value)]
    if id(value) in parents:
        return parents.index(id(value))
    if cls in METHOD_TYPES and has_identity(value):
        return value.__name__, _fingerprint(value.__self__, homes, path)
    if len(parents) < MAX_DEPTH:
        if cls is FunctionType:  # a module's lambda must equal its copy, which has other globals
            return value.__module__, value.__code__, _fingerprint(held_values(value), homes, path)
        if cls in (set, frozenset):  # their order differs between processes
            return cls, sorted(repr(_fingerprint(item, homes, path)) for item in value)
        if cls in (list, tuple, deque):
            return cls, [_fingerprint(item, homes, path) for item in value]
        if cls is not bytearray and (fields := read_fields(value)) is not None:
            if not all(_equals_its_copy(key, homes) for _, key in fields):
                parts = (part for (_, key), item in fields.items() for part in (key, item))
                return cls, [_fingerprint(part, homes, path) for part in parts]
            return {key: _fingerprint(item, homes, path) for key, item in fields.items()} | {None: cls}
    return cls, _measure(value)


def _equals_its_copy(key: Any, homes: Mapping[int, Home]) -> bool:
    """Return whether a dict key matches the client's. If not, the dict is compared and replaced as a whole."""
    if isinstance(key, tuple | frozenset):
        return all(_equals_its_copy(part, homes) for part in key)
    return type(key) in SCALAR_TYPES or id(key) in homes or not has_identity(key)


class _StatePickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle is untyped
    """Pickles for hashing only. A function's globals are not part of the state, and may be large."""

    def reducer_override(self, value: Any) -> Any:
        if type(value) is FunctionType:
            return str, (value.__qualname__, value.__code__.co_code)
        return super().reducer_override(value)


def _measure(value: Any) -> tuple[int, bytes]:
    """Return the size and digest of a value's pickle, without keeping that in memory."""
    from hashlib import sha256  # lazy: slow to import

    sizes, digest = [], sha256()

    def write(data: Any) -> None:
        view = PickleBuffer(data).raw()
        sizes.append(len(view))
        digest.update(view)

    try:
        _StatePickler(SimpleNamespace(write=write)).dump(value)
    except Exception:  # a lock or connection. The client cannot send one, so only its presence can differ.
        return 0, b""
    return sum(sizes), digest.digest()


def merge(target: Any, source: Any, old: Any, new: Any) -> None:
    """Apply the changes from the fingerprint `old` to `new`, which is that of `source`, to `target` in place."""
    write_fields(target, _merge_fields(target, source, old, new))


def _merge_fields(target: Any, source: Any, old: Any, new: Any) -> Fields:
    fields = read_fields(source) or {}
    if type(old) is not dict or type(new) is not dict:
        return fields
    current = read_fields(target) or {}
    merged: Fields = {}
    for key, item in fields.items():
        before, after = old.get(key), new.get(key)
        if before == after:
            if key in current:
                merged[key] = current[key]
            continue
        merged[key] = item
        if type(before) is type(after) is dict and type(current.get(key)) is type(item):
            # Merge into the copy. The client may have replaced a nested object that is still in use elsewhere.
            write_fields(item, _merge_fields(current[key], item, before, after))
    return merged | {key: item for key, item in current.items() if key not in old and key not in fields}
