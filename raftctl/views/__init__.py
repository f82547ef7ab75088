"""Converts values of the SDK to what commands print: tables for people (rich), and plain values for JSON (`data`).

Commands write ``views.tasks.job(...)``. This imports the module at its first use, so a command that prints no table
does not import rich.
"""

from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING

# ruff: noqa:F401  # type checkers and editors find the modules through this import
if TYPE_CHECKING:
    from raftctl.views import data, failures, nodes, raft, raft_events, raft_log, status, style, tasks


def __getattr__(name: str) -> ModuleType:
    if find_spec(f"{__name__}.{name}") is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
