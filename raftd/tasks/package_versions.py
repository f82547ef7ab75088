"""Finds the versions of the packages that a program has imported, and compares them with those of an interpreter.

Both sides read only the metadata of installed packages, so a comparison imports none of them.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from functools import lru_cache
from importlib.machinery import PathFinder
from importlib.metadata import Distribution, distributions
from types import FunctionType, ModuleType

from raftd.tasks import call_warnings
from raftd.tasks.surroundings import OF_PROJECT, own_modules

_SDK_DEPENDENCIES = {
    "blake3",
    "cloudpickle",
    "cryptography",
    "google.protobuf",
    "grpc",
    "grpc_health",
    "grpc_reflection",
    "grpc_tools",
    "msgspec",
    "typing_extensions",
}
"""The SDK imports these in each program. They count only if a global variable of the program refers to them."""

_MODULE = re.compile(r"^((?:\w+/){0,2}?\w+)(?:/__init__)?(?:\.py|\.[\w.-]*so),", re.MULTILINE)
"""A module in the file RECORD. It can be in a namespace that several packages share, as google/cloud/storage is."""

_imported: dict[str, tuple[str, str]] = {}  # an upgrade does not change a module that is imported already
_compared: set[str] = set()


def imported() -> dict[str, tuple[str, str]]:
    """Return the names and versions of the packages that this program has imported, each by one of its modules."""
    loaded, ignored = set(sys.modules), _SDK_DEPENDENCIES.difference(_used_by_program()).union(OF_PROJECT)
    for directory in filter(os.path.isdir, map(_absolute, sys.path)):
        for package, modules in _packages_in(directory, os.stat(directory).st_mtime_ns):
            module = min(modules & loaded, default="")
            is_new = module and module not in _imported and ignored.isdisjoint(modules)
            if is_new and _is_provided_by(module, package) and (version := _field(package, "Version")):
                _imported[module] = _field(package, "Name"), version
    return dict(_imported)


def compare(packages: Mapping[str, tuple[str, str]], node: str, *, in_project: bool) -> None:
    """Warn the caller about each of its `imported` packages that has another version here. Compare each only once."""
    for module in sorted(packages.keys() - _compared):
        _compared.add(module)
        name, version = packages[module]
        local = [
            _field(dist, "Version") for dist in distributions(name=name) if _is_provided_by(module, dist)
        ]
        if any(local) and version not in local:
            hint = f"install {name}=={version} there, or send your versions with RaftExecutor(project='.')"
            if in_project:
                hint = f"put {name}=={version} into the project's packages, or run this program with those"
            text = f"{name} is {version} in this program, but {local[0]} on the node {node}, so results may differ"
            call_warnings.warn_once(f"{name} {local[0]}", f"{text}\ntry: {hint}")


@lru_cache(maxsize=64)
def _packages_in(directory: str, _mtime_ns: int) -> list[tuple[Distribution, set[str]]]:
    """Return the packages in a directory with their modules. They are read again if the directory has changed."""
    packages = []
    for package in distributions(path=[directory]):
        # Debian's packages have no RECORD.
        names = _MODULE.findall(_read(package, "RECORD")) or _read(package, "top_level.txt").split()
        names = names or [_field(package, "Name").lower().replace("-", "_")]
        # Python imports private modules such as _distutils_hack at each start.
        packages.append((package, {name.replace("/", ".") for name in names if not name.startswith("_")}))
    return packages


def _absolute(path: str) -> str:
    try:
        return os.path.abspath(path)
    except FileNotFoundError:  # the current directory was deleted, so it has no packages
        return ""


def _read(package: Distribution, file: str) -> str:
    try:
        return package.read_text(file) or ""
    except (OSError, ValueError):  # damaged metadata of any installed package must not fail a call
        return ""


def _field(package: Distribution, name: str) -> str:
    match = re.search(
        rf"^{name}: *(\S+)", _read(package, "METADATA") or _read(package, "PKG-INFO"), re.MULTILINE
    )
    return match[1] if match else ""


def _is_provided_by(module: str, package: Distribution) -> bool:
    """Return whether an import finds the module of this package, and not one that is earlier in ``sys.path``."""
    top, directory = module.partition(".")[0], _absolute(str(package.locate_file("")))
    first, own = PathFinder.find_spec(top), PathFinder.find_spec(top, [directory])
    return bool(first and own and _absolute(first.origin or "") == _absolute(own.origin or ""))


def _used_by_program() -> set[str]:
    """Return those of `_SDK_DEPENDENCIES` whose modules, classes or functions are in global variables of the program."""
    names = {
        f"{object.__getattribute__(value, '__dict__').get('__name__')}."  # `value.__name__` would load a lazy module
        if issubclass(type(value), ModuleType)
        else f"{getattr(value, '__module__', '')}."
        for module in (sys.modules["__main__"], *own_modules(sys.modules).values())
        for value in list(vars(module).values())
        if issubclass(type(value), ModuleType | FunctionType | type)
    }
    return {package for package in _SDK_DEPENDENCIES if any(name.startswith(f"{package}.") for name in names)}
