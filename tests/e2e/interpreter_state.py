"""Describes the patchable state of an interpreter, so that two interpreters can be compared.

It uses only the standard library. As a script, it imports the modules in its arguments and prints the state as JSON.
"""

import faulthandler
import json
import logging
import signal
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any


def list_modules() -> list[str]:
    """Return the standard library modules that are loaded under their own names."""
    return [
        name
        for name, module in sys.modules.copy().items()
        if name.partition(".")[0] in sys.stdlib_module_names and getattr(module, "__name__", "") == name
    ]


def read_state(modules: list[str]) -> dict[str, str]:
    """Describe the attributes of these modules and their classes, the import hooks and the signal handlers."""
    state = {}
    for module in modules:
        for name, value in _list_attributes(module, sys.modules[module]):
            state[name] = _describe(value)
            if isinstance(value, type) and value.__module__ == module:
                state.update((key, _describe(member)) for key, member in _list_attributes(name, value))
    for hook in (*sys.meta_path, *sys.path_hooks, *logging.root.handlers):
        state[_describe(hook)] = _describe(hook)
    for number in signal.Signals:
        state[number.name] = _describe(signal.getsignal(number))
    state["faulthandler"] = str(faulthandler.is_enabled())
    return state


def _list_attributes(prefix: str, owner: object) -> Iterator[tuple[str, object]]:
    return ((f"{prefix}.{name}", value) for name, value in vars(owner).copy().items())


def _describe(value: Any) -> str:
    """Identify a function or class by its definition, and any other value by its class."""
    if type(value) is type(_describe):  # `functools.wraps` copies the names, but not the code
        return f"{value.__globals__['__name__']}.{value.__code__.co_qualname}"
    if isinstance(value, signal.Handlers):
        return value.name
    definition = value if isinstance(value, type | type(len)) else type(value)
    return f"{definition.__module__}.{definition.__qualname__}"


if __name__ == "__main__":
    for module_name in sys.argv[1:]:
        import_module(module_name)
    print(json.dumps(read_state(sys.argv[1:])))
