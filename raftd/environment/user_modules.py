"""Tells the user's own modules from installed ones."""

from __future__ import annotations

import os
import site
from collections.abc import Mapping
from functools import cache
from importlib.machinery import ModuleSpec
from types import ModuleType


@cache
def _install_dirs() -> tuple[str, ...]:
    """Return the directories that hold installed modules and scripts."""
    import sysconfig  # lazy: many slots never need it

    libraries = {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "scripts")}
    libraries.update(site.getsitepackages(), (site.getusersitepackages(),))
    return tuple(os.path.join(path, "") for path in libraries)


def is_installed(path: str) -> bool:
    """Return whether a path is part of the Python installation rather than the user's program."""
    path = os.path.join(path, "")
    return path.startswith(_install_dirs()) or "/site-packages/" in path or "/dist-packages/" in path


OF_PROJECT = ("raftd", "raftctl", "__main__", "__mp_main__")
"""Top-level names that never count as user modules."""


def own_modules(modules: Mapping[str, ModuleType]) -> dict[str, ModuleType]:
    """Return the user's modules by name, excluding installed packages and `OF_PROJECT`."""
    return {
        name: module
        for name, module in list(modules.items())
        if name.partition(".")[0] not in OF_PROJECT and own_places(module)
    }


def own_places(module: ModuleType) -> list[str]:
    """Return a user module's file, or a package's directories. The list is empty for installed modules."""
    path = getattr(module, "__dict__", {}).get("__path__") or [module_file(module)]
    return [location for location in path if isinstance(location, str) and not is_installed(location)]


def module_file(module: ModuleType) -> str | None:
    """Return the file that a module was loaded from. ``__file__`` can be wrong: in ``tlz``, it points to ``toolz``."""
    # Bypass `__getattr__`: some entries in `sys.modules`, such as `torch.classes`, resolve any name.
    attributes = getattr(module, "__dict__", {})
    spec = attributes.get("__spec__")
    file = spec.origin if isinstance(spec, ModuleSpec) and spec.has_location else attributes.get("__file__")
    return file if isinstance(file, str) else None
