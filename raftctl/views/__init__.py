"""Converts values of the SDK to what commands print: tables for people (rich), and plain values for JSON (`data`).

Commands write ``views.tasks.job(...)``. This imports the module at its first use, so a command that prints no table
does not import rich.
"""

import importlib
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftctl.views import (
        data,
        failures,
        nodes,
        raft,
        raft_events,
        raft_log,
        reasons,
        status,
        style,
        tasks,
    )

__all__ = [
    "data",
    "failures",
    "nodes",
    "raft",
    "raft_events",
    "raft_log",
    "reasons",
    "status",
    "style",
    "tasks",
]


def __getattr__(name: str) -> ModuleType:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return importlib.import_module(f"{__name__}.{name}")
