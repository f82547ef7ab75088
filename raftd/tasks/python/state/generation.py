"""What an interpreter has received from the submitter's ``__main__`` since calls last started over.

Calls may have derived any of it from the value that changed, so starting over replaces the whole `Generation`. Only
what `Generation.start_over` passes on survives. The client's side is ``raftctl.client.program.generations``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import EnumType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from raftd.tasks import cloudpickle
from raftd.tasks.python.state import random_generators
from raftd.tasks.python.state.module_index import has_identity, owner_of

FIRST_GENERATION = ""
"""The generation of a task without ``GLOBALS_VARIABLE``."""

NO_STAMP = "no stamp"
"""Stands in for the stamp of a variable that the next call must assign, whatever its value."""

ENUM_INTERNALS = frozenset(("_value_", "_name_", "_sort_order_", "_inverted_", "__objclass__"))
"""The attributes that Python gives an enum member."""


class _ClassAttributes(NamedTuple):
    """The attribute names that Python or a metaclass has given a class, and those that the submitter has sent."""

    implicit: set[str]
    received: set[str]


class Generation:
    """The state of an interpreter's ``__main__``.

    Attributes:
        name: its tasks' ``GLOBALS_VARIABLE``.
        stamps: the latest stamp received for each global and class attribute.
        shared: the functions, classes and loaded definitions that have the same name in the submitter's ``__main__``.
        unnamed: the instances that variables from different calls may share, by a key that the submitter chose.
        loaded: the globals whose values come from definitions, and not from a call.
        assigned_ids: those of the mutable objects that the current call has assigned to variables.
        cached_functions: the ``lru_cache`` wrappers, with cloudpickle's ids for them.
        received_classes: those that no longer have any attributes from earlier generations.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.stamps: dict[str, str] = {}
        self.shared: dict[str, object] = {}
        self.unnamed: dict[str, object] = {}
        self.loaded: set[str] = set()
        self.assigned_ids: set[int] = set()
        self.cached_functions: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        self._classes: WeakKeyDictionary[type, _ClassAttributes] = WeakKeyDictionary()
        self.received_classes: WeakSet[type] = WeakSet()

    def start_over(self, name: str, variables: dict[str, Any]) -> Generation:
        """Undo what calls have added to the globals, which are `variables`, and return the next generation.

        The caller must load the definitions in `loaded` again, because no call may carry them.
        """
        successor = Generation(name)
        # Random generators continue, or their numbers would repeat.
        generators = {
            key: stamp
            for key, stamp in self.stamps.items()
            if stamp.startswith(random_generators.STAMP_PREFIX)
        }
        # Received variables stay bound until a call assigns them again, since threads and modules may still use them.
        successor.stamps = dict.fromkeys({*self.stamps, *self.shared} - self.loaded, NO_STAMP) | generators
        for key in variables.keys() - successor.stamps.keys():
            if not (key.startswith("__") and key.endswith("__")):
                del variables[key]
        # Classes keep their identity, since modules may hold their instances.
        successor.shared = {key: value for key, value in self.shared.items() if issubclass(type(value), type)}
        successor._classes = self._classes
        for cls, attributes in list(self._classes.items()):
            _delete_attributes(cls, keep=attributes.implicit | attributes.received)
        # Calls get new cached functions, but a module may still hold an old one.
        successor.cached_functions = self.cached_functions
        for function, tracker_id in list(self.cached_functions.items()):
            function.cache_clear()
            cloudpickle.DYNAMIC_CLASS_TRACKER_BY_ID.pop(tracker_id, None)
        return successor

    def update_stamp(self, name: str, stamp: str) -> bool:
        """Record a stamp and return whether it changed."""
        if stamp != NO_STAMP and self.stamps.get(name) == stamp:
            return False
        self.stamps[name] = stamp
        self.loaded.discard(name)
        return True

    def select_changed(
        self,
        values: Mapping[str, Any],
        stamps: Mapping[str, str],
        namespace: Mapping[str, Any],
        prefix: str = "",
    ) -> dict[str, Any]:
        """Return the variables to assign: those that the submitter changed or that are missing from `namespace`."""
        changed = {}
        for name, value in values.items():
            stamp = stamps.get(name, NO_STAMP)
            if self.update_stamp(prefix + name, stamp) or name not in namespace:
                changed[name] = value
                random_generators.adopt_id(owner_of(value), stamp)
                if has_identity(value):
                    self.assigned_ids.add(id(value))
        return changed

    @contextmanager
    def receive_class(self, cls: type, names: Iterable[str]) -> Iterator[None]:
        """Wrap the assignment of a class's attributes. `names` are all that the submitter has sent."""
        if cls not in self.received_classes:
            # The submitter may have deleted an attribute, or set it to the inherited value, which cloudpickle omits.
            implicit = self._classes[cls].implicit if cls in self._classes else set(vars(cls))
            self._classes[cls] = _ClassAttributes(implicit, set())
            self.received_classes.add(cls)
            _delete_attributes(cls, keep=implicit.union(names))
            _clear_members(cls)
        attributes, previous = self._classes[cls], set(vars(cls))
        attributes.received.update(names)
        yield
        attributes.implicit.update(vars(cls).keys() - previous - attributes.received)


def _delete_attributes(cls: type, keep: set[str]) -> None:
    for name in vars(cls).keys() - keep:
        type.__delattr__(cls, name)


def _clear_members(cls: Any) -> None:
    """Delete the attributes of an enum's members, which are as permanent as their class."""
    members: Mapping[str, object] = cls.__members__ if isinstance(cls, EnumType) else {}
    for member in members.values():
        for name in vars(member).keys() - ENUM_INTERNALS:
            del vars(member)[name]
