"""Finds the modules' variables that travel: those that the main file imports by name, or assigns to."""

from __future__ import annotations

import ast
import sys
from collections.abc import Mapping
from functools import cache, lru_cache
from traceback import walk_stack
from types import BuiltinFunctionType, ModuleType
from typing import Any

from raftctl.calls.capture import writes
from raftctl.calls.capture.main_file import is_guard
from raftd.calls.pickling import module_index, pickles
from raftd.calls.pickling.generators import is_generator
from raftd.calls.pickling.module_index import read_variable
from raftd.calls.pickling.variable_pickles import has_identity
from raftd.environment.snapshot import Place
from raftd.environment.user_modules import own_places

_PROCESS_MODULES = ("os", "posix", "sys")
"""Their variables, such as ``sys.path``, describe a process."""


class ModuleVariables:
    """The modules' variables that one set of interpreters receives.

    Args:
        inherited: the initial `is_updated`.

    Attributes:
        is_updated: for each, whether its object is updated in place, rather than replaced.
        targets: those that the main file assigns to, or to a part of.
    """

    def __init__(self, inherited: Mapping[Place, bool]) -> None:
        self.is_updated = dict(inherited)
        self.targets: set[Place] = set()
        self._dotted_targets: set[tuple[str, ...]] = set()
        self._sources: list[tuple[str | bytes, bool]] = []
        self._homes: dict[int, Place] = {}  # by id

    def add_source(self, source: str | bytes, *, is_imported: bool = False) -> None:
        """Note the assignments in the main file, which the interpreters may import, or in a notebook cell."""
        self._dotted_targets.update(_list_targets(source))
        self._sources.append((source, is_imported))

    def is_replaced(self, place: Place) -> bool:
        """Return whether the program rebinds a place in code that the interpreters' imports do not run."""
        variables = vars(sys.modules["__main__"])
        frames = walk_stack(None)
        running = {frame.f_code.co_name for frame, _ in frames if frame.f_globals is variables}
        scopes = [scope for source in self._sources for scope in _list_scopes(*source)]
        for first, *names in writes.list_assigned(scopes, running):
            target = _resolve_target(variables.get(first), names)
            if place == (target or ("__main__", first, *names)):
                return True
        return False

    def scan(self, variables: Mapping[str, Any]) -> list[Place]:
        """Look for further ones, given the main file's variables. Return those that were found."""
        self._homes = {}
        for home, value in module_index.iter_own_variables():
            if _may_have_home(value):
                self._homes.setdefault(id(value), home)
        found: dict[Place, bool] = {}
        for value in variables.values():
            if not _may_have_home(value) and not is_generator(value):
                continue
            if library_home := module_index.find_in_libraries(value):
                self._homes[id(value)] = library_home
                if _holds_settings(library_home, value):
                    found[library_home] = True
            elif id(value) in self._homes:
                found[self._homes[id(value)]] = True
        for first, *names in self._dotted_targets:
            if target := _resolve_target(variables.get(first), names):
                place, is_partial = target[:2], len(target) > 2
                self.targets.add(place)
                found[place] = is_partial and found.get(place, True)
        added = [place for place in found if place not in self.is_updated]
        self.is_updated |= found
        return added

    def find_home(self, object_id: int) -> Place | None:
        """Return the module's variable that holds an object, if it did so at the last `scan` too."""
        home = self._homes.get(object_id)
        return home if home and id(read_variable(home)) == object_id else None

    def add_nested(self, home: Place) -> bool:
        """Let an object of the user's modules travel, because a variable holds it. Return whether it is new."""
        is_new = home not in self.is_updated and bool(own_places(sys.modules[home[0]]))
        if is_new:
            self.is_updated[home] = True
        return is_new


def _may_have_home(value: object) -> bool:
    """Exclude the SDK's objects too, so that a program without other objects never indexes its libraries."""
    is_sdk = str(type(value).__module__).startswith("raftctl.")
    return has_identity(value) and not (is_sdk or pickles.is_definition(value))


def _holds_settings(home: Place, value: object) -> bool:
    """Return whether a library's object should travel. Its random generators must differ between processes."""
    has_state = isinstance(value, dict | list | set) or bool(getattr(value, "__dict__", None))
    is_function = callable(value) or type(value) is BuiltinFunctionType
    return has_state and not (is_function or is_generator(value) or home[0] in _PROCESS_MODULES)


def _resolve_target(owner: Any, names: list[str]) -> Place | None:
    """Return the variable of the user's modules that an assignment changes, followed by any names within it."""
    if isinstance(owner, type) and owner.__module__ not in pickles.MAIN_NAMES:
        owner, names = sys.modules.get(owner.__module__), [owner.__qualname__, *names]
    for position, name in enumerate(names):
        if type(owner) is not ModuleType or not own_places(owner) or not name.isidentifier():
            break
        if type(vars(owner).get(name)) is not ModuleType:
            return owner.__name__, *names[position:]
        owner = vars(owner)[name]
    return None


@lru_cache(maxsize=1)
def _list_targets(source: str | bytes) -> list[tuple[str, ...]]:
    """Return the dotted names that the code assigns to. An item counts as a further name."""
    nodes = (node for statement in writes.parse(source) for node in ast.walk(statement))
    stores = (node for node in nodes if isinstance(node, ast.Attribute | ast.Subscript))
    return [
        tuple(ast.unparse(node).replace("[", ".[").split("."))
        for node in stores
        if not isinstance(node.ctx, ast.Load)
    ]


@cache
def _list_scopes(source: str | bytes, is_imported: bool) -> list[writes.Scope]:
    """Return the scopes of the code. The top level omits what the interpreters run themselves."""
    statements = writes.parse(source)
    top_level, *functions = writes.list_scopes(statements)
    return [writes.list_scopes(filter(is_guard, statements))[0] if is_imported else top_level, *functions]
