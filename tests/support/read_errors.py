"""Real files whose reads fail on demand."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from io import FileIO
from pathlib import Path

import pytest


def io_error() -> OSError:
    return OSError(errno.EIO, os.strerror(errno.EIO))


class FlakyFile(FileIO):
    """An open file that cannot be read while ``fails`` returns True."""

    def __init__(self, fails: Callable[[], bool], path: Path | str) -> None:
        super().__init__(path)
        self._fails = fails

    def read(self, size: int | None = -1, /) -> bytes:
        if self._fails():
            raise io_error()
        return super().read(size)

    def pread(self, length: int, offset: int) -> bytes:
        self.seek(offset)
        return self.read(length)


def fail_stat(monkeypatch: pytest.MonkeyPatch, name: str, code: int = errno.EIO) -> None:
    """Make ``stat`` and ``lstat`` fail for every file with this name."""

    def failing(real: Callable[..., os.stat_result]) -> Callable[..., os.stat_result]:
        def stat(path: object, **options: object) -> os.stat_result:
            if str(path).endswith(f"/{name}"):
                raise OSError(code, os.strerror(code))
            return real(path, **options)

        return stat

    monkeypatch.setattr(os, "stat", failing(os.stat))
    monkeypatch.setattr(os, "lstat", failing(os.lstat))
