"""Makes commands start faster: modules that are often imported but rarely used are executed at their first use.

The nodes answer a short command in a few milliseconds, and nearly all the rest of its time goes to imports. Libraries
import modules that such a command never uses. For example, protobuf imports its implementation in Python, although it
uses the one in C. After `install`, ``import ssl`` only creates an empty module, and ``ssl.SSLContext`` executes it.

Only the ``raftctl`` command calls `install`. A program that uses the SDK imports everything as usual. The reasons and
the alternatives are in docs/decisions/commands.md.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from threading import RLock
from types import ModuleType
from typing import Any

DEFERRED: Mapping[str, tuple[str, ...]] = {
    # Imported by the standard library.
    "asyncio.sslproto": (),
    "base64": (),
    "bz2": (),
    "ipaddress": (),
    "linecache": (),
    "locale": (),
    "lzma": (),
    "textwrap": (),
    "tokenize": (),
    # Imported by gRPC, msgspec, protobuf, rich and typer.
    "calendar": (),
    "difflib": ("get_close_matches",),
    "gettext": ("gettext",),
    "google.protobuf.internal.python_message": (),
    "msgspec.inspect": (),
    "pickle": ("dumps", "loads"),
    "pkgutil": (),
    "rich.markup": ("render",),
    "typer.completion": ("get_completion_inspect_parameters",),
    # Imported by raftctl.
    "csv": (),
    "glob": (),
    "raftctl.client.pickling": (),
    "random": (),
    "ssl": (),
    "tempfile": (),
}
"""The modules, each with those of its functions that are imported by name: ``from difflib import get_close_matches``.

Such a function executes its module when it is called. Every other name executes the module when it is imported. So if a
new version of a library imports other names, a command only becomes slower.

Add a module only if its import changes nothing outside of it. For example, it must not register a codec.
"""

_lock = RLock()


class _DeferredModule(ModuleType):
    """A module whose code has not been executed yet."""

    def __getattr__(self, name: str) -> Any:
        """Execute the module and return its attribute. Python calls this only for attributes that are missing."""
        if name != "__path__":  # `from ... import` asks for it. A package has it without being executed.
            _execute(self)
        return ModuleType.__getattribute__(self, name)


class _ExecutingModule(ModuleType):
    """A module that one thread is executing. Other threads wait, as they do during an ordinary import."""

    def __getattribute__(self, name: str) -> Any:
        with _lock:
            return ModuleType.__getattribute__(self, name)


def _execute(module: ModuleType) -> None:
    """Execute a deferred module, unless that has been done. After an error, the next use tries again."""
    with _lock:
        if type(module) is _DeferredModule:
            _change_class(module, _ExecutingModule)
            try:
                SourceFileLoader.exec_module(vars(module)["__loader__"], module)
            except BaseException:
                _change_class(module, _DeferredModule)
                raise
            _change_class(module, ModuleType)


def _change_class(module: ModuleType, new: type[ModuleType]) -> None:
    module.__class__ = new


def _deferred_function(module: ModuleType, name: str) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        _execute(module)
        function = getattr(module, name)
        if function is call:
            raise AttributeError(f"module {module.__name__!r} has no function {name!r}")
        return function(*args, **kwargs)

    return call


class _DeferringLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        for name in DEFERRED[self.name]:
            setattr(module, name, _deferred_function(module, name))
        _change_class(module, _DeferredModule)


class _DeferringFinder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """Return how to import a module of `DEFERRED`. Return None for other modules, so that Python looks for them."""
        is_deferred = name in DEFERRED and target is None  # `importlib.reload` gives a target
        spec = PathFinder.find_spec(name, path) if is_deferred else None
        if spec is None or type(spec.loader) is not SourceFileLoader:
            return None
        spec.loader = _DeferringLoader(name, spec.loader.path)
        return spec


def install() -> None:
    """Defer the modules of `DEFERRED` that are imported from now on, and import asyncio without ``ssl``.

    asyncio would use ``ssl`` for each connection, to check that it is not encrypted already. Encrypted connections work
    without this: gRPC and ``raftd.transport.tls`` encrypt them, and not asyncio.
    """
    sys.meta_path.insert(0, _DeferringFinder)
    if "ssl" not in sys.modules:
        sys.modules["ssl"] = None  # type: ignore[assignment]  # Python's way to say that a module is missing
        try:
            __import__("asyncio")
        finally:
            del sys.modules["ssl"]
