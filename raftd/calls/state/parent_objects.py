"""Lends a nested call the modules' objects that its parent has changed."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from typing import Any

from raftd.calls.pickling.module_index import UNBOUND, Home, read_variable
from raftd.calls.state.imported_objects import ImportedObjects


class ParentObjects:
    """Applies ``Setup.parent_objects`` in one interpreter, until a call arrives without them.

    Args:
        load: unpickles with the interpreter's error handling.
    """

    def __init__(self, load: Callable[[bytes], Any]) -> None:
        self._load = load
        self._applied: dict[Home, tuple[bytes, Any]] = {}  # each pickle, and the state that it has replaced

    def revert(self, kept: Mapping[Home, bytes]) -> None:
        """Give all other objects this process's own state again."""
        for home, (data, own) in list(self._applied.items()):
            if kept.get(home) != data:
                ImportedObjects().update(home, own)
                del self._applied[home]

    def apply(self, pickles: Mapping[Home, bytes]) -> None:
        """Update the objects that `revert` has not kept. Raises like unpickling."""
        for home, data in pickles.items():
            if home not in self._applied:
                _module, value = self._load(data)
                original = read_variable(home)
                own = copy(original)  # shallow, because an update replaces only the items and attributes
                ImportedObjects().update(home, value)
                if original is not UNBOUND:
                    self._applied[home] = data, own if read_variable(home) is original else original
