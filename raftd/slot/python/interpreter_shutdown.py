"""Graceful interpreter shutdown: join threads, run atexit handlers and close files, like any Python program."""

from __future__ import annotations

import ctypes
import gc
import io
import os
import signal
import sys
import threading
import time
from contextlib import suppress

from raftd.slot.system import syscalls

HOOK_THREAD = "raftd-exit-hook"


def exit_normally() -> None:
    """Finalize Python and exit. The requester kills this process if that exceeds the grace period."""
    signal.signal(syscalls.EXIT_SIGNAL, signal.SIG_IGN)
    _flush_files()  # flush first, in case a thread or handler hangs
    # Modules are torn down in reverse order, and finalizers in `__main__` still need the others.
    sys.modules["__main__"] = sys.modules.pop("__main__")
    # In a forked interpreter, SystemExit would unwind through the slot's stack frames.
    ctypes.pythonapi.Py_Exit(0)


def wait_for_threads(threads: list[threading.Thread], timeout_s: float) -> None:
    """Let thread pools drain their queues and wait for these threads, as Python does at exit, but not forever."""
    deadline_s = time.monotonic() + timeout_s
    # `concurrent.futures` registers these hooks. Each blocks until its pools have finished.
    hooks = [
        threading.Thread(target=hook, name=HOOK_THREAD, daemon=True)
        for hook in vars(threading)["_threading_atexits"]
    ]
    for hook in hooks:
        hook.start()
    for thread in (*threads, *hooks):
        thread.join(max(deadline_s - time.monotonic(), 0))


def join_threads(threads: list[threading.Thread], timeout_s: float) -> None:
    """Call `wait_for_threads`, and name those that have not finished."""
    wait_for_threads(threads, timeout_s)
    if names := ", ".join(sorted(thread.name for thread in threads if thread.is_alive())):
        text = f"raftd: replacing the interpreter, which kills these threads of finished calls: {names}\n"
        os.write(2, text.encode(errors="replace"))  # the call may have replaced `sys.stderr`


def abandon_leftovers() -> None:
    """Keep ``exit_normally`` from waiting for threads and children, which a failed call may have left running."""
    vars(threading)["_shutdown"] = lambda: None  # Python calls it to join the threads
    getattr(sys.modules.get("multiprocessing.process"), "_children", set()).clear()


def discard_output() -> None:
    """As in an idle interpreter, discard what is printed at exit. It would count as the failed call's output."""
    null = os.open(os.devnull, os.O_WRONLY)
    for fd in (1, 2):
        os.dup2(null, fd)


def final_cleanup() -> None:
    """Run after the tasks' atexit handlers: flush their writes and kill any remaining descendants."""
    _flush_files()
    denied: set[int] = set()
    while syscalls.child_pids() and (
        survivors := syscalls.descendants((os.getpid(),), syscalls.process_table()) - denied
    ):
        denied |= syscalls.send_signal(survivors, signal.SIGKILL)
        time.sleep(syscalls.EXIT_POLL_S)


def _flush_files() -> None:
    """Flush every open file. Python flushes only those that it finalizes, which excludes any held by our caches."""
    for file in gc.get_objects():
        if issubclass(type(file), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            # Usually the file is just closed. Other errors have no attempt left to report them.
            with suppress(ValueError, OSError):
                file.flush()
