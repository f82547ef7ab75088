"""Recognizes *accumulators*: the modules' variables that only the calls' own code adds to, such as a memo or a counter.

A serial run before the pool leaves them different from a fresh import's. In any process pool, their values depend on
which calls a process happens to have run, so that difference is a warning instead of an error.

Sending them would build a state that neither "fork" nor "spawn" has: a set of loaded plugins, without those plugins.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from functools import cache

from raftctl.calls.capture import main_file, writes
from raftctl.calls.capture.modules import MODULE_TRACKER
from raftctl.calls.capture.reach import Reach
from raftd.calls.pickling.module_index import Home, namespace_of, read_variable
from raftd.calls.state.checksums import list_attributes

_IMPLICIT_METHODS = frozenset(("__call__", "__getitem__", "__init__", "__missing__", "__new__"))


def find_accumulators(places: Collection[Home], reach: Reach) -> tuple[str, ...]:
    """Return the dotted names of the accumulators among these variables."""
    if not places:
        return ()
    added: set[str] = set()  # by the calls
    configured: set[str] = set()  # by the rest of the program
    for module in {"__main__", *(module for module, _ in reach.places)}:
        for scope in _read_scopes(module, MODULE_TRACKER.reloads):
            if _is_reached(scope, reach):
                added.update(*scope.filled, *scope.incremented)
            else:
                configured.update(*scope.filled, *scope.assigned)
    names = {place: {place[1], *list_attributes(read_variable(place))} for place in places}
    return tuple(
        ".".join(place) for place in sorted(places) if names[place] & added and not names[place] & configured
    )


def _is_reached(scope: writes.Scope, reach: Reach) -> bool:
    if scope.is_method:  # `Reach` searches all of a class's methods, including its setters
        return scope.name in reach.names or scope.name in _IMPLICIT_METHODS
    return scope.name in reach.functions


@cache
def _read_scopes(module: str, _reloads: int) -> list[writes.Scope]:
    if module == "__main__":
        return writes.list_scopes(writes.parse(main_file.read_source()))
    try:
        source = namespace_of(sys.modules[module])["__loader__"].get_source(module) or ""
    except Exception:  # a loader need not have the source, and then any difference is an error
        return []
    return writes.list_scopes(writes.parse(source))[1:]  # every process runs the top level
