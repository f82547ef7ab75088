"""The frozen module names that pickles use for functions and classes whose files have moved.

Each alias is a placeholder in ``sys.modules`` that loads the real module on first use. Importing an alias loads
nothing, so only pickles may name one. See "Pickles" in docs/internals/formats.md.
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import TypeVar

T = TypeVar("T")

ALIASES = {
    "raftd.tasks.call_parts": (
        "raftd.tasks.python.runners.call_parts",
        ["FutureValue", "call_in_parts", "call_with_values", "load_steps"],
    ),
    "raftd.tasks.chunks": (
        "raftd.tasks.python.runners.chunks",
        ["EachItem", "EachRow", "ItemsFailed", "dask_task", "run_chunk", "run_single"],
    ),
    "raftd.tasks.coroutines": ("raftd.tasks.python.coroutines", ["invoke"]),
    "raftd.tasks.dask_values": ("raftd.tasks.python.runners.dask_values", ["StoredValue", "dask_tasks"]),
    "raftd.tasks.library_settings": ("raftd.tasks.python.state.library_settings", ["load_jax_array"]),
    "raftd.tasks.main_program": (
        "raftd.tasks.python.state.main_program",
        [
            "attribute",
            "cached_function",
            "define",
            "sentinel",
            "set_attributes",
            "set_class",
            "set_defined_function",
            "set_function",
            "set_max_tasks_per_child",
            "variables",
        ],
    ),
    "raftd.tasks.map_input": ("raftd.tasks.python.runners.map_input", ["run_row"]),
    "raftd.tasks.memmaps": (
        "raftd.tasks.python.runners.memmaps",
        ["_open", "_set_read_only", "joblib_batch"],
    ),
    "raftd.tasks.path_modules": ("raftd.tasks.environment.path_modules", ["SubmittedSourceLoader"]),
    "raftd.tasks.type_hints": (
        "raftd.tasks.python.type_hints",
        ["annotate", "make_alias", "make_parameter", "set_alias_value"],
    ),
}
"""Each alias's real module and names. Other names load nothing, because libraries probe all of ``sys.modules``."""

_ALIAS_BY_MODULE = {module: alias for alias, (module, _) in ALIASES.items()}


def pickled(value: T) -> T:
    """Make a function or class pickle under its module's alias, which other versions can import."""
    value.__module__ = _ALIAS_BY_MODULE[value.__module__]
    return value


class _Alias(ModuleType):
    def __getattr__(self, name: str) -> object:
        module, names = ALIASES[self.__name__]
        if name not in names:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return vars(self).setdefault(name, getattr(import_module(module), name))


sys.modules.update({alias: _Alias(alias) for alias in ALIASES})
