"""Makes commands start faster: finds and loads ordinary modules in fewer steps than Python does.

A short command imports hundreds of modules. For each of them, Python checks again whether the directories have
changed, and computes the same paths several times. Without this work, ``raftctl status`` was 7 % faster in a trial.

This module handles only the usual case: a source file in a directory, with bytecode that is up to date. It leaves all
other cases to Python. Only the ``raftctl`` command calls `install`.
"""

from __future__ import annotations

import marshal
import os
import sys
from collections.abc import Sequence
from functools import cache
from importlib.machinery import SOURCE_SUFFIXES, ModuleSpec, PathFinder, SourceFileLoader, all_suffixes
from importlib.util import MAGIC_NUMBER
from io import FileIO
from stat import S_ISREG
from types import CodeType

_OTHER_SUFFIXES = [suffix for suffix in all_suffixes() if suffix not in SOURCE_SUFFIXES]
"""The suffixes of extension modules, and of bytecode without a source file."""


@cache
def _names_in(directory: str) -> frozenset[str] | None:
    """Return the names in a directory of the search path. Return None if it is something else, such as a zip file."""
    # A relative path depends on the working directory. After a final slash, file names would differ from Python's.
    if not directory.startswith("/") or directory.endswith("/"):
        return None
    try:
        return frozenset(os.listdir(directory))
    except FileNotFoundError:
        return frozenset()
    except OSError:
        return None


def _has_other_file(names: frozenset[str], stem: str) -> bool:
    return not names.isdisjoint([stem + suffix for suffix in _OTHER_SUFFIXES])


class _Loader(SourceFileLoader):
    """Loads a source file from its cached bytecode.

    Args:
        name: the full name of the module.
        path: the source file.
        source: what ``os.stat`` returns for the source file.
        cached: the file with the bytecode.
    """

    def __init__(self, name: str, path: str, source: os.stat_result, cached: str) -> None:
        super().__init__(name, path)
        self._cached = cached
        # Valid bytecode begins with the magic number, flags (0: no hash), and the time and size of the source file.
        fields = (0, int(source.st_mtime), source.st_size)
        self._header = MAGIC_NUMBER + b"".join(
            [(field & 0xFFFFFFFF).to_bytes(4, "little") for field in fields]
        )

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the cached bytecode if it is up to date (PEP 552). Otherwise, let Python load the module."""
        try:
            with FileIO(self._cached) as file:
                data = file.readall()
        except OSError:
            return super().get_code(fullname)
        if data.startswith(self._header):
            code = marshal.loads(memoryview(data)[len(self._header) :])
            if isinstance(code, CodeType) and code.co_filename == self.path:  # otherwise the file was moved
                return code
        return super().get_code(fullname)


class Finder:
    """Finds source files and packages where ``importlib.machinery.PathFinder`` would find them."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """Return how to import a module. Return None in all unusual cases, so that Python looks for the module."""
        stem = name.rpartition(".")[2]
        for directory in sys.path if path is None else path:
            names = _names_in(directory)
            if names is None or _has_other_file(names, stem):
                return None
            if stem in names:
                package = f"{directory}/{stem}"
                names = _names_in(package)
                if names is None or "__init__.py" not in names or _has_other_file(names, "__init__"):
                    return None
                return _spec(name, package, "__init__", [package])
            if f"{stem}.py" in names:
                return _spec(name, directory, stem, None)
        return None

    @staticmethod
    def invalidate_caches() -> None:
        """Read the directories again. ``importlib.invalidate_caches`` calls this."""
        _names_in.cache_clear()


def _spec(name: str, directory: str, stem: str, package_path: list[str] | None) -> ModuleSpec | None:
    """Return how to import a module from the file `stem`.py in `directory`; None if this is not a regular file."""
    path, cached = (
        f"{directory}/{stem}.py",
        f"{directory}/__pycache__/{stem}.{sys.implementation.cache_tag}.pyc",
    )
    try:
        source = os.stat(path)
    except OSError:
        return None
    if not S_ISREG(source.st_mode):
        return None
    spec = ModuleSpec(name, _Loader(name, path, source, cached), origin=path)
    spec.has_location, spec.cached, spec.submodule_search_locations = True, cached, package_path
    return spec


def install() -> None:
    """Use `Finder` for the modules that are imported from now on, unless Python keeps its bytecode in other files."""
    if not sys.flags.optimize and sys.pycache_prefix is None and PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), Finder)
