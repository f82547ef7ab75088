"""Presentation of SDK values: ``render_*`` returns rich renderables, ``format_*`` strings and ``dump_*`` JSON data.

Submodules load lazily on attribute access, so a command that prints no table does not import rich.
"""

from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING

# ruff: noqa:F401  # imported for type checkers and editors
if TYPE_CHECKING:
    from raftctl.views import (
        canvas,
        data,
        failures,
        nodes,
        preview,
        raft,
        raft_events,
        raft_log,
        result_table,
        result_text,
        status,
        style,
        tasks,
    )


def __getattr__(name: str) -> ModuleType:
    if find_spec(f"{__name__}.{name}") is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
