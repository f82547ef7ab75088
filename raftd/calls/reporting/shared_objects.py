"""Finds ``multiprocessing`` locks, queues, values and arrays, which calls cannot share.

Forked processes inherit them. On a cluster, each process imports their module again, and so silently creates its own.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from types import ModuleType
from typing import Any

from raftd.calls.reporting.call_warnings import issue_once
from raftd.environment.user_modules import own_modules

HINT = (
    "return values from the calls; on a single machine, create a multiprocessing.Manager() in your main function, and "
    "pass its objects as arguments; "
    "or use limits={'name': 1} instead of a lock"
)

_MODULES = frozenset(
    ("multiprocessing.synchronize", "multiprocessing.queues", "multiprocessing.sharedctypes")
)
_MANAGERS = "multiprocessing.managers"
_NAMESPACE_MODULES = "types", "argparse"  # other libraries' objects use their locks internally
_MAX_ITEMS = 10  # of a container

_WARNING = (
    "{} is a multiprocessing lock, queue, value, array or manager, but each process on the cluster has its own:"
    " calls do not share it with each other or with your program\ntry: {}"
)


def holds_any(value: object) -> bool:
    """Return whether a value is such an object, or has one as an attribute or item."""
    return _is_shared(value) or any(_find("", value, {"__main__", *own_modules(sys.modules)}, depth=2))


def _is_shared(value: object) -> bool:
    """Test only the type, and so run no user code."""
    modules = {str(cls.__module__) for cls in type(value).__mro__}
    is_manager = _MANAGERS in modules and hasattr(type(value), "get_server")  # its proxies can be sent
    # Raw values and arrays are plain ctypes objects, apart from the attribute that owns their memory.
    return (
        is_manager
        or not modules.isdisjoint(_MODULES)
        or ("_ctypes" in modules and "_wrapper" in _attributes(value))
    )


def warn(*, imports_main: bool) -> None:
    """Warn once about each such object in the user's modules.

    Args:
        imports_main: whether to include the main module. Otherwise, pickling its objects fails.
    """
    if sys.modules.keys().isdisjoint({*_MODULES, _MANAGERS}):
        return  # none has been created
    modules = own_modules(sys.modules) | ({"__main__": sys.modules["__main__"]} if imports_main else {})
    for name, module in modules.items():
        for path in _find(name, module, modules, depth=2):
            issue_once(f"shared {path}", _WARNING.format(path, HINT))


def _find(path: str, owner: object, user_modules: Collection[str], depth: int) -> Iterator[str]:
    """Yield the paths of such objects among an owner's contents, and among theirs down to `depth` levels."""
    for suffix, value in _list_contents(owner, user_modules):
        if _is_shared(value):
            yield path + suffix
        elif depth > 1 and not issubclass(type(value), ModuleType):
            yield from islice(_find(path + suffix, value, user_modules, depth - 1), 1)


def _list_contents(owner: Any, user_modules: Collection[str]) -> list[tuple[str, object]]:
    if issubclass(type(owner), list | tuple | dict):
        base: Any = next(base for base in (list, tuple, dict) if issubclass(type(owner), base))
        items = dict.values(owner) if base is dict else base.__iter__(owner)  # a subclass may be lazy
        return [("[...]", item) for item in list(islice(items, _MAX_ITEMS))]
    cls = owner if issubclass(type(owner), type) else type(owner)
    if cls is ModuleType or str(cls.__module__) in user_modules or cls.__module__ in _NAMESPACE_MODULES:
        return [(f".{name}", value) for name, value in list(_attributes(owner).items())]
    return []


def _attributes(value: object) -> Mapping[str, object]:
    try:
        attributes: Mapping[str, object] = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return attributes
