"""Preserves the identity of objects that belong to an importable module, such as ``from config import CFG``.

A process pool never pickles a function's globals, so they are the module's own objects. Calls do carry copies, along
with a *table* of each copy's home (``module_index``). The interpreter gives its own object the client's state,
and then uses that object in place of the copy.

This happens once per process: if the client changes the object, it starts new processes. Only nested calls
routinely send a second state.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from importlib import import_module
from operator import is_not
from types import MethodType
from typing import Any, NamedTuple, TypeAlias

from raftd.tasks import cloudpickle
from raftd.tasks.environment.import_hooks import when_imported
from raftd.tasks.environment.runtime_env import MISMATCHED_PACKAGES
from raftd.tasks.python.reporting import call_warnings
from raftd.tasks.python.state import object_state, random_generators
from raftd.tasks.python.state.module_index import METHOD_TYPES, has_identity, iter_attributes, owner_of
from raftd.tasks.python.state.object_state import CONTENTS, SCALAR_TYPES, Digest, read_fields, write_fields
from raftd.tasks.python.state.stamps import Home

Table: TypeAlias = Sequence[tuple[Home, Any, str | None]]
"""The home, copy and stamp of each object. The stamp is None if each process keeps its own state."""

TABLE = ""
"""The table's key among a function's or class's stamps, which are otherwise keyed by variable name."""

STATELESS = "stateless"
"""The stamp of an instance without attributes. It may be a sentinel, so it is pickled by reference."""

NESTED = "@"
"""Separates a variable's stamp from the homes of the objects within it."""

Originals: TypeAlias = dict[int, Any]
"""This process's own objects, by the ids of their copies."""

_MAX_SHARED_ITEMS = 1000  # `_add_fields` skips larger dicts
_MAX_SHARED_DEPTH = 5

_originals: dict[Home, Any] = {}  # this process's objects
_stamps: dict[Home, str] = {}  # the latest stamp received for each
_baselines: dict[int, tuple[Digest, ...]] = {}
"""The digests of each object's state before this process changed it, by the id of its `owner_of`."""

_REPLACED_WARNING = (
    "a call's copy of {} has replaced the changes that earlier calls or the initializer made to it in this process\n"
    "try: pass what changes as an argument, or reach the object only through its module"
)


def adopt(table: Table, *, is_current: bool = True) -> Originals:
    """Update this process's objects from the client's copies, and return them.

    Args:
        is_current: False if the copies may be older than those received so far.

    Raises:
        Exception: an object's own ``__setstate__`` failed. The next call tries again.
    """
    originals: Originals = {}
    changed = []
    for home, copy, stamp in table:
        if stamp is not None and not accepts_state(home[0]):
            continue
        if home not in _originals:
            _originals[home] = _import(home, copy)
        original, previous = _originals[home], _stamps.get(home)
        is_same_type = type(owner_of(original)) is type(owner_of(copy))
        if stamp not in (None, previous) and (is_current or previous is None):
            changed.append((home, object.__new__(type(copy)) if stamp == STATELESS else copy, stamp))
            original = original if is_same_type else _replace(home, copy)
        if stamp is not None or is_same_type:  # a redirected ``sys.stdout`` stays a copy
            originals.update({id(copy): original, id(owner_of(copy)): owner_of(original)})
    # Replace objects before others are linked to them.
    for home, copy, stamp in sorted(changed, key=lambda entry: _can_assign(_originals[entry[0]], entry[1])):
        _update(home, copy, originals)
        random_generators.adopt_id(owner_of(_originals[home]), stamp)
        _stamps[home] = stamp if is_current else ""  # an outdated generator has the current stamp
    return originals


def accepts_state(module: str) -> bool:
    """Another version's state could corrupt a library. The caller is warned of the mismatch, and calls use copies."""
    return not any(f"{module}.".startswith(f"{name}.") for name in MISMATCHED_PACKAGES)


def has_received(value: object) -> bool:
    """Return whether this is an object that has been given the client's state."""
    return any(_originals[home] is value for home in list(_stamps))


def record_state(home: Home) -> None:
    """Note an object's state after its import, so that the client's first copy does not undo later changes."""
    original = getattr(sys.modules[home[0]], home[1], None)
    if home not in _originals and has_identity(original) and not _is_alias(home):
        _originals[home] = original
        _baselines.setdefault(id(owner_of(original)), (_digest(owner_of(original)),))


def _import(home: Home, copy: Any) -> Any:
    """Return the object at `home`. If the client's program has added or rebound it, do the same with the copy."""
    module, name = home
    try:
        import_module(module)
    except (Exception, SystemExit):
        # The module may need a file or package that only the client has. No code here can see its object, so the copy
        # is as good. Should a later import succeed, the module gets the copy too.
        when_imported(module, lambda: setattr(sys.modules[module], name, _originals[home]))
        return copy
    if not hasattr(sys.modules[module], name) or _is_alias(home):
        setattr(sys.modules[module], name, copy)
    return getattr(sys.modules[module], name)


def _is_alias(home: Home) -> bool:
    """Return whether an earlier attribute has the same value, as after ``ACTIVE = SMALL``. A home never has."""
    namespace = vars(sys.modules[home[0]]).copy()
    names = (
        name for name, value in namespace.items() if value is namespace.get(home[1]) and name[:2] != "__"
    )
    return home[1] in namespace and next(names) != home[1]


def _replace(home: Home, copy: Any) -> Any:
    """Bind the copy in place of the original, in every module that has imported that. Return the copy."""
    original = _originals[home]
    _warn_if_changed(home)
    aliases = [alias for alias, _ in iter_attributes({id(original)})] if has_identity(original) else []
    for module, name in (home, *aliases):
        if module in sys.modules:
            setattr(sys.modules[module], name, copy)
    _originals[home] = copy
    return copy


def _update(home: Home, copy: Any, originals: Originals) -> None:
    """Give an object the copy's state, unless that is the state that it has or started with."""
    original = _originals[home]
    target, source = owner_of(original), owner_of(copy)
    _relink_contents(source, originals, {})
    state = _digest(source)
    if target is not source:
        if state in _baselines.get(id(target), ()) or state == _digest(target):
            _baselines.setdefault(id(target), (state,))
            return
        if home not in _stamps and random_generators.is_generator(target) and _has_changed(target):
            return  # this process has seeded it or drawn from it, and continues
        if _can_assign(original, copy):
            _warn_if_changed(home)
            object_state.assign(target, source, _homes_by_id())
        else:
            target = owner_of(_replace(home, copy))
            originals.update({id(copy): copy, id(source): source})
    _baselines[id(target)] = state, _digest(target)


def _warn_if_changed(home: Home) -> None:
    """Drop the baseline of an object that is about to be overwritten, and warn if this process has changed it."""
    target, name = owner_of(_originals[home]), ".".join(home)
    if _has_changed(target):
        call_warnings.print_and_warn_once(f"replacement of {name}", _REPLACED_WARNING.format(name))
    _baselines.pop(id(target), None)


def _has_changed(target: Any) -> bool:
    return id(target) in _baselines and _digest(target) not in _baselines[id(target)]


def _can_assign(original: Any, copy: Any) -> bool:
    target, source = owner_of(original), owner_of(copy)
    is_same_method = target is original or original.__name__ == getattr(copy, "__name__", None)
    return type(target) is type(source) and is_same_method and read_fields(target) is not None


def _digest(value: Any) -> Digest:
    return object_state.digest(value, _homes_by_id())


def _homes_by_id() -> dict[int, Home]:
    return {id(owner_of(original)): home for home, original in _originals.items() if has_identity(original)}


# --- replacing copies -------------------------------------------------------------------------------------------------


class Link(NamedTuple):
    """A function or class that was unpickled with copies of module objects.

    Attributes:
        stamps: those of the globals or class attributes that were assigned.
        is_new: whether a function's defaults and closure were assigned too.
    """

    table: Table
    owner: Any
    stamps: Mapping[str, str]
    is_new: bool = False

    def apply(self, *, is_current: bool) -> None:
        """Adopt the table, and replace the copies in the variables. See `adopt` for the argument and errors."""
        owner, originals = self.owner, adopt(self.table, is_current=is_current)
        is_class = isinstance(owner, type)
        namespace = vars(owner) if is_class else owner.__globals__
        assign = partial(setattr, owner) if is_class else namespace.__setitem__
        variables = {name: namespace[name] for name in self.stamps if name in namespace}
        copies: list[Any] = []
        if any(has_identity(value) and id(value) not in originals for value in variables.values()):
            for _, copy, _ in self.table:
                _add_fields(copy, originals, copies)
        for name, value in variables.items():
            is_nested = NESTED in self.stamps[name]  # the others may be large
            linked = relink(value, originals, {}) if is_nested else _original_of(value, originals)
            if linked is not value:
                assign(name, linked)
        if self.is_new:
            _relink_function(owner, originals)


def _relink_function(function: Any, originals: Originals) -> None:
    if defaults := function.__defaults__:
        function.__defaults__ = tuple(_original_of(value, originals) for value in defaults)
    if keywords := function.__kwdefaults__:
        function.__kwdefaults__ = {name: _original_of(value, originals) for name, value in keywords.items()}
    for cell in function.__closure__ or ():
        value = cloudpickle.get_cell_contents(cell)
        if (original := _original_of(value, originals)) is not value:
            cell.cell_contents = original


def _add_fields(copy: Any, originals: Originals, copies: list[Any], depth: int = 0) -> None:
    """Also map a copy's fields to those of its original, for variables such as ``DB = CFG["db"]``.

    Args:
        copies: keeps the fields alive, and so their ids unique. ``__getstate__`` may have just created them.
    """
    original = originals.get(id(copy), copy)
    if (
        original is copy
        or depth == _MAX_SHARED_DEPTH
        or (type(copy) is dict and len(copy) > _MAX_SHARED_ITEMS)
    ):
        return
    current = read_fields(original) or {}
    for key, item in (read_fields(copy) or {}).items():
        if has_identity(item) and type(current.get(key)) is type(item) and id(item) not in originals:
            originals[id(item)] = current[key]
            copies.append(item)
            _add_fields(item, originals, copies, depth + 1)


def _original_of(value: Any, originals: Originals) -> Any:
    """Return the object to use in place of a newly unpickled one."""
    if id(value) not in originals and type(value) in METHOD_TYPES and id(value.__self__) in originals:
        owner = originals[id(value.__self__)]
        if type(value) is MethodType:
            return MethodType(value.__func__, owner)
        return getattr(owner, value.__name__)
    return originals.get(id(value), value)


def relink(value: Any, originals: Originals, seen: dict[int, Any]) -> Any:
    """Like `_original_of`, but also replace the copies within the value. Mutable containers change in place."""
    if (original := _original_of(value, originals)) is not value or id(value) in originals:
        return original
    if isinstance(value, tuple | frozenset):
        items = [relink(item, originals, seen) for item in value]
        if not any(map(is_not, items, value)):
            return value
        base: Any = tuple if isinstance(value, tuple) else frozenset
        return base.__new__(type(value), items)
    if type(value) not in SCALAR_TYPES and id(value) not in seen:
        seen[id(value)] = value
        _relink_contents(value, originals, seen)
    return value


def _relink_contents(value: Any, originals: Originals, seen: dict[int, Any]) -> None:
    def link(item: Any) -> Any:
        return item if type(item) in SCALAR_TYPES else relink(item, originals, seen)

    if type(value) is partial:
        state = link(value.func), link(value.args), link(value.keywords), vars(value)
        value.__setstate__(state)  # type: ignore[attr-defined]  # missing from the stubs
    elif type(value) in METHOD_TYPES:
        link(value.__self__)
    elif type(value) in object_state.COLLECTION_TYPES:
        if any(map(is_not, items := [link(item) for item in value], value)):
            write_fields(value, {CONTENTS: items})
    elif (fields := read_fields(value)) is not None:
        linked = {(kind, link(key)): link(item) for (kind, key), item in fields.items()}
        is_changed = any(key not in fields or item is not fields[key] for key, item in linked.items())
        if is_changed or CONTENTS in fields:
            write_fields(value, linked)
