"""A private instance of the cloudpickle that was installed with raftd.

Pickles refer to cloudpickle's reconstructors by module name, and a user's project may pin a version that cannot read
ours. raftd's pickles therefore refer to this module, leaving ``import cloudpickle`` to the user's version.

In a project's interpreter, import this module before the project's packages become visible.
"""

import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

import cloudpickle.cloudpickle as _installed

from raftd.tasks.runtime_env import own_places

if TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        """Tell type checkers that this module exposes cloudpickle's attributes."""


_shared = {
    name: getattr(_installed, name)
    for name in (
        "_DYNAMIC_CLASS_TRACKER_BY_CLASS",
        "_DYNAMIC_CLASS_TRACKER_BY_ID",
        "_DYNAMIC_CLASS_TRACKER_LOCK",
    )
}
"""Shared with the original module, which user code may also use, so that both resolve an id to the same class."""

exec(_installed.__spec__.loader.get_code(_installed.__name__), globals())
globals().update(_shared)

_is_registered_by_user = globals()["_is_registered_pickle_by_value"]


def _is_registered_pickle_by_value(module: ModuleType) -> bool:
    """Also pickle a user's module by value if its name belongs to another module, or its package does not exist."""
    name = module.__name__
    has_valid_name = sys.modules.get(name) is module and name.partition(".")[0] in sys.modules
    return bool(_is_registered_by_user(module) or (not has_valid_name and own_places(module)))
