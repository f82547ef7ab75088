"""Makes modules that the submitter loaded by path importable by name, which is how pickles refer to them.

Examples are ``spec_from_file_location``, ``pytest --import-mode=importlib`` and a temporary ``sys.path`` entry.

Pickling them by value is only the fallback: their globals would have to be picklable, and would not persist.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

from msgspec import Struct

from raftd.environment import tracebacks
from raftd.tasks.pickled_names import pickled


class PathModule(Struct, frozen=True):
    """A module that an import of its name would not find.

    Attributes:
        file: its path on the submitter's machine; empty for a namespace package.
        source: the file's contents.
        search_path: its ``__path__``; None unless it is a package.
    """

    file: str
    source: bytes
    search_path: tuple[str, ...] | None


def search_meta_path(name: str, path: Sequence[str] | None, skip: object) -> ModuleSpec | None:
    """Find a module as a first import would, but without the finder `skip`."""
    finders = [finder for finder in sys.meta_path if finder is not skip and hasattr(finder, "find_spec")]
    return next(filter(None, (finder.find_spec(name, path, None) for finder in finders)), None)


@pickled
class SubmittedSourceLoader(SourceFileLoader):
    """Loads a module from its submitted source."""

    def __init__(self, fullname: str, path: str, source: bytes) -> None:
        super().__init__(fullname, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType | None:
        """Compile the submitted source, and make tracebacks show it."""
        tracebacks.record_source(self.path, self._source)
        return super().get_code(fullname)

    def get_data(self, path: str) -> bytes:
        """Return the submitted source, or the contents of any other file."""
        return self._source if path == self.path else super().get_data(path)

    def path_stats(self, path: str) -> Mapping[str, float]:
        """Raise OSError to bypass the bytecode cache, which may not match the submitted source."""
        raise OSError(f"the source code of {path} is in memory")


class _Finder:
    """An import hook for the submitter's path modules."""

    def __init__(self) -> None:
        self.modules: Mapping[str, PathModule] = {}
        self._has_copies = False

    def install(self, modules: Mapping[str, PathModule], *, has_copies: bool) -> None:
        """Make these modules importable.

        Args:
            has_copies: whether ``sys.path`` has copies of the submitter's files. An identical copy is preferred,
                because it comes with data files and with submodules that the submitter has not imported.
        """
        self.modules, self._has_copies = modules, has_copies
        if modules and self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See ``importlib.abc.MetaPathFinder.find_spec``."""
        if (module := self.modules.get(fullname)) is None:
            return None
        copy = PathFinder.find_spec(fullname, path) if self._has_copies else None
        if copy is not None and module.source == (Path(copy.origin).read_bytes() if copy.origin else b""):
            return copy
        loader = SubmittedSourceLoader(fullname, module.file, module.source) if module.file else None
        spec = ModuleSpec(fullname, loader, origin=module.file or None)
        spec.has_location = bool(module.file)
        spec.submodule_search_locations = None if module.search_path is None else list(module.search_path)
        return spec


FINDER = _Finder()
