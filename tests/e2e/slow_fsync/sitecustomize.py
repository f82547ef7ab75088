"""Delays each fsync below a directory by the number of seconds in that directory's ``fsync-delay`` file."""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path


def _delay(sync: Callable[[int], None], fd: int) -> None:
    for directory in Path(f"/proc/self/fd/{fd}").readlink().parents:
        with suppress(FileNotFoundError):
            threading.Event().wait(float((directory / "fsync-delay").read_text() or 0))
    sync(fd)


for _name in ("fsync", "fdatasync"):
    setattr(os, _name, partial(_delay, getattr(os, _name)))
