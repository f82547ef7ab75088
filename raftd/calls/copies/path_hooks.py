"""Wraps Python's file functions, so that a `PathObserver` sees their paths and can replace them."""

from __future__ import annotations

import builtins
import functools
import io
import os
import pkgutil
import subprocess
from collections.abc import Callable, Iterator
from typing import IO, Any, Protocol, Self

from raftd.calls.sharing.entries import Entry

_ONE_PATH = (
    "access", "chdir", "chmod", "chown", "getxattr", "listdir", "listxattr", "lstat", "mkdir", "mkfifo", "open",
    "readlink", "remove", "rmdir", "scandir", "setxattr", "stat", "statvfs", "truncate", "unlink", "utime",
)  # fmt: skip
_PATH_PARAMETERS: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(_ONE_PATH, ("path",)),
    **dict.fromkeys(("link", "rename", "replace", "symlink"), ("src", "dst")),
}

_CAPABILITIES = os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks, os.supports_effective_ids


class PathObserver(Protocol):
    """Receives the paths that a call uses."""

    def resolve(self, path: str, operation: str) -> str:
        """Return the path to use instead.

        Args:
            operation: the function's name or, for opening a file, "read", "write" or "append".
        """

    def on_opened(self, path: str, file: IO[Any]) -> None:
        """Note a file object that was opened for writing."""

    def check_command(self, text: str) -> None:
        """Inspect a program's arguments before it starts."""

    def find_stub(self, path: str) -> Entry | None:
        """Return the entry of a path that is a stub."""


class _Builtin:
    """Like a built-in function, this is not bound as a method, and is pickled by name."""

    def __init__(self, function: Callable[..., Any], original: Callable[..., Any], name: str) -> None:
        functools.update_wrapper(self, original)
        self._hook, self._hook_name = function, name

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._hook(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._hook_name,)


def install(observer: PathObserver) -> None:
    """Patch this process for good."""
    builtins.open = io.open = _wrap(observer, io.open, "io:open", ("file",))
    for name, parameters in _PATH_PARAMETERS.items():
        if (function := getattr(os, name, None)) is not None:
            setattr(os, name, wrapper := _wrap(observer, function, f"os:{name}", parameters))
            for supported in _CAPABILITIES:
                if function in supported:
                    supported.add(wrapper)
    _wrap_programs(observer)


def _wrap(
    observer: PathObserver, function: Callable[..., Any], name: str, parameters: tuple[str, ...]
) -> Any:
    operation = name.partition(":")[2]

    def resolve(path: Any, use: str) -> Any:
        if not isinstance(path, str | bytes | os.PathLike):
            return path
        text = os.fsdecode(raw := os.fspath(path))
        if (resolved := observer.resolve(text, use)) is text:
            return path
        return resolved if isinstance(raw, str) else os.fsencode(resolved)

    def call(*args: Any, **kwargs: Any) -> Any:
        if kwargs and any(value is not None and key.endswith("dir_fd") for key, value in kwargs.items()):
            return function(*args, **kwargs)
        use = operation
        if operation == "open":
            use = _classify(args[1] if len(args) > 1 else kwargs.get("flags", kwargs.get("mode", "r")))
        elif operation == "stat" and not kwargs.get("follow_symlinks", True):
            use = "lstat"
        arguments = list(args)
        for index, parameter in enumerate(parameters):
            role = "target" if (operation, index) == ("symlink", 0) else use
            if index < len(args):
                arguments[index] = resolve(args[index], role)
            elif parameter in kwargs:
                kwargs[parameter] = resolve(kwargs[parameter], role)
        result = function(*arguments, **kwargs)
        if name == "io:open" and use != "read" and isinstance(result.name, str | bytes | os.PathLike):
            observer.on_opened(os.fsdecode(result.name), result)
        return _Listing(result, observer) if operation == "scandir" else result

    return _Builtin(call, function, name)


def _classify(mode: object) -> str:
    """Return the operation for the mode of ``open``, or the flags of ``os.open``."""
    if isinstance(mode, int):
        access = mode & os.O_ACCMODE
        mode = "r" if access == os.O_RDONLY else "a" if access == os.O_WRONLY and mode & os.O_APPEND else "w"
    letters = set(str(mode)) - {"b", "t"}
    return "read" if letters == {"r"} else "append" if letters == {"a"} else "write"


def _wrap_programs(observer: PathObserver) -> None:
    system, start = os.system, subprocess.Popen.__init__

    def run_shell(command: Any) -> int:
        observer.check_command(os.fsdecode(command))
        return system(command)

    @functools.wraps(start)
    def start_process(self: Any, args: Any, *rest: Any, **kwargs: Any) -> None:
        if not isinstance(args, str | bytes | os.PathLike):
            args = list(args)
        observer.check_command(" ".join(map(str, args)) if isinstance(args, list) else str(args))
        if kwargs.get("cwd") is not None:
            kwargs["cwd"] = observer.resolve(os.fsdecode(kwargs["cwd"]), "chdir")
        start(self, args, *rest, **kwargs)

    os.system = _Builtin(run_shell, system, "os:system")
    subprocess.Popen.__init__ = start_process  # type: ignore[method-assign]  # subclasses must inherit it


class _Listing:
    """The result of ``os.scandir``. ``glob`` asks for the type of every entry, which must not count as using it."""

    def __init__(self, entries: Any, observer: PathObserver) -> None:
        self._entries, self._observer = entries, observer
        self.close = entries.close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        entry = next(self._entries)
        # Lenient: a directory entry knows its type.
        stub = self._observer.find_stub(os.fsdecode(entry.path)) if entry.is_symlink() else None
        return entry if stub is None else _StubEntry(entry, stub)


class _StubEntry:
    """An ``os.DirEntry`` with the type that a name has on the client."""

    def __init__(self, entry: Any, stub: Entry) -> None:
        self.name, self.path, self.inode = entry.name, entry.path, entry.inode
        self._is_directory = stub.is_directory

    def __fspath__(self) -> Any:
        return self.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._is_directory

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return not self._is_directory

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path)
