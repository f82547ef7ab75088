"""Makes commands start faster: modules that are often imported but rarely used are executed at their first use.

The nodes answer a short command in a few milliseconds, and nearly all the rest of its time goes to imports. Libraries
import modules that such a command never uses. For example, protobuf imports its implementation in Python, although it
uses the one in C. After `install`, ``import ssl`` only creates a placeholder, and ``ssl.SSLContext`` executes
the module.

Only the ``raftctl`` command calls `install`. A program that uses the SDK imports everything as usual. The reasons and
the alternatives are in docs/decisions/commands.md.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from threading import Lock
from types import ModuleType
from typing import Any, NotRequired, Required, Self, TypeGuard

from raftctl import quick_imports

DEFERRED: Mapping[str, tuple[str, ...]] = {
    # Imported by the standard library.
    "asyncio.sslproto": (),
    "base64": (),
    "bz2": (),
    "linecache": (),
    "locale": (),
    "lzma": (),
    "ntpath": (),
    "subprocess": (),
    "textwrap": (),
    "tokenize": (),
    "urllib.parse": ("quote", "quote_from_bytes"),
    # Imported by gRPC, msgspec, protobuf, rich and typer.
    "calendar": (),
    "difflib": ("get_close_matches",),
    "gettext": ("gettext",),
    "google.protobuf.descriptor_database": (),
    "google.protobuf.descriptor_pb2": (),
    "google.protobuf.internal.python_message": (),
    "google.protobuf.text_encoding": (),
    "grpc._runtime_protos": ("protos", "protos_and_services", "services"),
    "grpc.aio._server": ("server",),
    "msgspec.inspect": (),
    "msgspec.json": (),
    "pickle": ("dumps", "loads"),
    "pkgutil": (),
    "platform": (),
    "rich.markup": ("render",),
    "shutil": ("get_terminal_size",),
    "typer.completion": ("get_completion_inspect_parameters",),
    "typing_extensions": ("get_type_hints",),
    # Imported by raftctl.
    "csv": (),
    "glob": (),
    "raftctl.client.pickling": (),
    "random": (),
    "tempfile": (),
}
"""The modules to defer. Each value lists the functions that other modules import with ``from ... import``.

Such a function executes its module when it is called. ``from module import x`` with an unlisted ``x`` executes the
module at once. So if a new version of a library imports other names, a command only becomes slower.

Add a module only if no other code depends on a side effect of its import, such as registering a codec.
"""

KNOWN: Mapping[str, Mapping[str, object]] = {
    "platform": {"system": lambda: os.uname().sysname},
    "subprocess": {"PIPE": -1, "STDOUT": -2, "DEVNULL": -3},
    # Before Python 3.13, `typing` has no `TypeIs`. gRPC uses it only in an annotation, so `TypeGuard` can replace it.
    "typing_extensions": {
        "NotRequired": NotRequired,
        "Required": Required,
        "Self": Self,
        "TypeIs": TypeGuard,
    },
}
"""Values that the placeholder of a deferred module has, so that reading them does not execute the module.

For example, the import of asyncio reads ``subprocess.PIPE``.
"""

_used: set[str] = set()
"""The modules of `DEFERRED` that are no longer deferred, because they have been used."""

_lock = Lock()


class _Placeholder(ModuleType):
    """What ``import`` returns for a deferred module. It passes each use on to the real module."""

    def __getattr__(self, name: str) -> Any:
        if name == "__path__":  # `from x import y` reads it, which must not execute the module
            raise AttributeError(name)
        return getattr(_real(self), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_real(self), name, value)


def _real(placeholder: ModuleType) -> ModuleType:
    """Import and return the real module. Raises what its import raises."""
    name = placeholder.__name__
    # Import outside of this lock. Python has its own locks for imports, and detects deadlocks only among these.
    with _lock:
        _used.add(name)
        if sys.modules.get(name) is placeholder:
            del sys.modules[name]
    # `importlib.import_module` would raise an error if two threads import modules that need each other.
    return __import__(name, fromlist=["__name__"])


def _deferred_function(placeholder: ModuleType, name: str) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        return getattr(_real(placeholder), name)(*args, **kwargs)

    return call


class _DeferringLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        for name in DEFERRED[self.name]:
            setattr(module, name, _deferred_function(module, name))
        vars(module).update(KNOWN.get(self.name, {}))
        module.__class__ = _Placeholder


class _DeferringFinder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """Return how to import a module of `DEFERRED`. Return None for other modules, so that Python looks for them."""
        if name not in DEFERRED or name in _used:
            return None
        spec = quick_imports.Finder.find_spec(name, path) or PathFinder.find_spec(name, path)
        # A package cannot be deferred: its placeholder would not have the modules that are imported into it.
        if spec is None or not isinstance(spec.loader, SourceFileLoader) or spec.loader.is_package(name):
            return None
        spec.loader = _DeferringLoader(name, spec.loader.path)
        return spec


def install() -> None:
    """Defer the modules of `DEFERRED` that are imported from now on, and import asyncio without ``ssl``.

    Otherwise asyncio would execute ``ssl`` for its first connection, only to check the type of the socket. The
    encryption of asyncio is then unavailable. gRPC does not need it.
    """
    sys.meta_path.insert(0, _DeferringFinder)
    if "ssl" not in sys.modules:
        sys.modules["ssl"] = None  # type: ignore[assignment]  # Python's way to say that a module is missing
        try:
            __import__("asyncio")
        finally:
            del sys.modules["ssl"]
