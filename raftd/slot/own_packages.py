"""Lets raftd and a Python project use different versions of the same package in one interpreter.

The interpreter of a project runs the code of raftd, too. Both may need msgspec, for example, and the project may need
an old version. So this module first imports what raftd needs, with the packages that raftd was installed with. Then it
removes these packages from ``sys.modules``, so that the project imports its own. Modules of raftd that are imported
later get the packages of raftd again.

This module must not import any of these packages itself. It also works for other programs whose packages are not those
of raftd.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

_RAFTD = ("raftd", "raftctl")


def import_node_sdk() -> None:
    """Import the raftctl that was installed with this raftd, before a task can import its submitter's version.

    raftctl imports internal modules of raftd, so their versions must match. This loads only the small ``__init__.py``,
    which determines where the submodules come from.
    """
    sys.path.insert(0, str(Path(__file__).parents[2]))
    try:
        import_module("raftctl")
    finally:
        del sys.path[0]


def import_first(name: str, path: Sequence[str], project_path: Sequence[str], keep_path: bool) -> ModuleType:
    """Import a module of raftd, and then make the packages of this interpreter importable again.

    Call this before anything else is imported from the project.

    Args:
        name: the module.
        path: ``sys.path`` of raftd.
        project_path: the directories with the project's own modules. If there are none, the caller must call
            ``hide_node_packages`` later.
        keep_path: whether ``path`` stays at the end of ``sys.path``.
    """
    original_path = sys.path[:]
    # Packages must come from `path`, but the standard library from this interpreter, which may be another one.
    sys.path[:] = [entry for entry in original_path if not entry.endswith("-packages")] + list(path)
    module = import_module(name)
    import_node_sdk()
    import_module("raftd.tasks.pickles")  # it finds cloudpickle
    import_module("raftd.tasks.cipher")  # it finds cryptography
    sys.path[:] = [*project_path, *original_path, *(path if keep_path else ())]
    if project_path:
        hide_node_packages()
    return module


def hide_node_packages() -> None:
    """Let the next imports find packages in ``sys.path``, even if raftd has loaded the same packages from elsewhere.

    Call this at most once, after ``sys.path`` was changed to that of the user's program.
    """
    loaded = {_package(module) for module in sys.modules}.difference(_RAFTD, sys.stdlib_module_names)
    shadowed = {package for package in loaded if _is_shadowed(package)}
    if shadowed:
        sys.meta_path.insert(0, _Finder(shadowed))


def _package(module: str) -> str:
    return module.partition(".")[0]


def _is_shadowed(package: str) -> bool:
    """Return whether another version of a package comes first in ``sys.path``."""
    spec = PathFinder.find_spec(package)
    return spec is not None and spec.origin != getattr(sys.modules[package], "__file__", None)


class _Finder:  # not a MetaPathFinder: importlib.abc takes 0.7 MB
    """Keeps packages of raftd out of ``sys.modules``, except while further modules of raftd are imported."""

    def __init__(self, packages: set[str]) -> None:
        self._packages = packages
        self._node_modules = self._pop_modules()
        self._is_importing = False

    def _pop_modules(self) -> dict[str, ModuleType]:
        """Remove the packages from ``sys.modules``, and return their modules."""
        return {name: sys.modules.pop(name) for name in [*sys.modules] if _package(name) in self._packages}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See ``importlib.abc.MetaPathFinder.find_spec``."""
        spec = PathFinder.find_spec(fullname, path, target) if _package(fullname) in _RAFTD else None
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(fullname, spec.origin, self)
        return spec

    @contextmanager
    def use_node_packages(self) -> Iterator[None]:
        """Make imports find the packages of raftd instead of those of the project."""
        if self._is_importing:  # a module of raftd imports another one
            yield
            return
        project_modules = self._pop_modules()
        sys.modules.update(self._node_modules)
        self._is_importing = True
        try:
            yield
        finally:
            self._is_importing = False
            self._node_modules = self._pop_modules()
            sys.modules.update(project_modules)


class _Loader(SourceFileLoader):
    """Executes a module of raftd."""

    def __init__(self, fullname: str, path: str, finder: _Finder) -> None:
        super().__init__(fullname, path)
        self._finder = finder

    def exec_module(self, module: ModuleType) -> None:
        """See ``importlib.abc.Loader.exec_module``."""
        with self._finder.use_node_packages():
            super().exec_module(module)
