"""Ends an interpreter as a Python program ends: it joins threads, runs exit handlers, and closes files."""

from __future__ import annotations

import ctypes
import gc
import io
import os
import signal
import sys
import time
from contextlib import suppress

from raftd.slot import syscalls


def exit_normally() -> None:
    """End this process. The process that has asked for it kills it if this takes too long."""
    signal.signal(syscalls.EXIT_SIGNAL, signal.SIG_IGN)
    _flush_files()  # now, because a thread or a handler may never end
    # Python clears the last module first, and destructors of the program's variables need the other modules.
    sys.modules["__main__"] = sys.modules.pop("__main__")
    # In a fork, SystemExit would pass through the functions of the slot.
    ctypes.pythonapi.Py_Exit(0)


def final_cleanup() -> None:
    """Flush what the exit handlers of tasks have written, and kill the processes that they have left."""
    _flush_files()
    denied: set[int] = set()
    while syscalls.own_children() and (
        survivors := syscalls.descendants((os.getpid(),), syscalls.process_table()) - denied
    ):
        denied |= syscalls.send_signal(survivors, signal.SIGKILL)
        time.sleep(syscalls.EXIT_POLL_S)


def _flush_files() -> None:
    """Flush all files. Python itself flushes only those that it deletes, and not those in our caches, for example."""
    for file in gc.get_objects():
        if issubclass(type(file), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            # Most errors say that the file is closed. No attempt is left that could report the others.
            with suppress(ValueError, OSError):
                file.flush()
