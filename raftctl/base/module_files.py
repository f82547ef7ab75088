"""Finds the Python modules in a directory, to send them to other machines."""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from importlib.machinery import EXTENSION_SUFFIXES, SOURCE_SUFFIXES
from pathlib import Path
from types import ModuleType

from raftctl.base.git_ignore import GitIgnore, Listing
from raftd.base.paths import is_dir, is_file
from raftd.environment.user_modules import OF_PROJECT, module_file, own_modules, own_places
from raftd.files.trees import iter_files

MODULE_SUFFIXES = tuple(SOURCE_SUFFIXES + EXTENSION_SUFFIXES)


def _is_excluded(path: Path) -> bool:
    """Return whether a package entry is hidden (it may contain secrets), a bytecode cache, or unreadable."""
    return path.name.startswith((".", "__pycache__")) or not os.access(path, os.R_OK)


def find_imported_paths(local_modules: Mapping[str, ModuleType] | None = None) -> set[Path]:
    """Return the real paths of the files and directories of the program's imported modules, except installed ones.

    Args:
        local_modules: the result of ``own_modules``, to avoid another scan of ``sys.modules``.
    """
    modules = (own_modules(sys.modules) if local_modules is None else local_modules).values()
    paths = (path for module in modules for path in (*own_places(module), module_file(module)) if path)
    return {Path(os.path.realpath(path)) for path in paths}


def list_modules(
    locations: Iterable[tuple[str, Path]], ignore: GitIgnore | None, imported: set[Path]
) -> Listing:
    """List module files and packages with their data. Skip those that git ignores, unless they are imported.

    Args:
        locations: each file or directory, with its name in the listing.
        ignore: None skips nothing.
        imported: the result of `find_imported_paths`.
    """
    listing = Listing({}, [])
    for name, path in locations:
        if not (is_file(path) or is_dir(path)):
            continue
        if ignore is not None and path.resolve() not in imported and ignore.is_ignored(path):
            listing.ignored.append(f"{name}/" if is_dir(path) else name)
        elif is_file(path):
            listing.files[name] = path
        elif ignore is None:
            listing.files.update(iter_files(path, f"{name}/", _is_excluded))
        else:
            listing.update(ignore.list_tree(path, skip=_is_excluded, imported=imported).prefixed(name))
    return listing


def iter_importable(directory: str) -> Iterator[tuple[str, str]]:
    """Yield ``(name, path)`` for each module and package in a directory."""
    try:
        entries = sorted(os.scandir(directory), key=lambda entry: entry.name)
    except OSError:  # a zip file or a missing directory
        return
    for entry in entries:
        # Lenient: like Python's importer, ignore inaccessible directories.
        if os.path.isfile(os.path.join(entry.path, "__init__.py")):
            name = entry.name
        elif entry.name.endswith(MODULE_SUFFIXES):
            name = entry.name.partition(".")[0]
        else:
            continue
        if name.isidentifier() and name not in OF_PROJECT:
            yield name, entry.path
