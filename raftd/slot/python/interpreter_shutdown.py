"""Graceful interpreter shutdown: join threads, run atexit handlers and close files, like any Python program."""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from subprocess import Popen

from raftd.slot.protocol.frames import KILLED_CHILDREN, LOST_FILES
from raftd.slot.system import conventions, killing, proc_table, syscalls
from raftd.slot.system.stdio import stderr_backup

HOOK_THREAD = "raftd-exit-hook"

CHILDREN_GRACE_FRACTION = 0.8
"""Children may run for this part of the grace period. Python needs the rest to finalize objects such as gzip files."""

UNATTENDED_JOIN_S = 600
"""How long threads may delay the exit while no client is waiting for it. Some never finish."""

_POLL_S = 0.05

_POOL_HELPERS = {
    "multiprocessing.forkserver": "_forkserver._forkserver_pid",
    "multiprocessing.resource_tracker": "_resource_tracker._pid",
    "loky.backend.resource_tracker": "_resource_tracker._pid",
    "joblib.externals.loky.backend.resource_tracker": "_resource_tracker._pid",
}
"""Where these modules keep the pid of a process that does no work, and exits only after its parent."""

Warn = Callable[[str], None]
"""Prints a diagnostic: ``Runner.print_diagnostic``."""


def exit_normally(on_joined: Callable[[], None] | None) -> None:
    """Finalize Python and exit. The requester kills this process if that exceeds the grace period.

    Args:
        on_joined: if given, the requester may wait for non-daemon threads, and this is called once they have finished.
    """
    signal.signal(conventions.EXIT_SIGNAL, signal.SIG_IGN)
    threads = set(threading.enumerate()) - {threading.main_thread()}
    if on_joined is not None and not all(thread.daemon for thread in threads):
        _announce_joining(on_joined)
    _flush_files()  # flush first, in case a thread or handler hangs
    # Modules are torn down in reverse order, and finalizers in `__main__` still need the others.
    sys.modules["__main__"] = sys.modules.pop("__main__")
    # In a forked interpreter, SystemExit would unwind through the slot's stack frames.
    ctypes.pythonapi.Py_Exit(0)


def _announce_joining(on_joined: Callable[[], None]) -> None:
    """Make ``killing.is_joining_threads`` true until Python has joined the threads, or nobody is waiting any more."""
    name = proc_table.process_name(os.getpid())

    def finish() -> None:
        signal.signal(conventions.EXIT_SIGNAL, signal.SIG_IGN)
        signal.alarm(0)
        syscalls.set_process_name(name)
        on_joined()

    def give_up(*_: object) -> None:
        signal.signal(conventions.EXIT_SIGNAL, signal.SIG_IGN)
        syscalls.set_process_name(name)

    atexit.register(finish)  # the first handler to run
    signal.signal(signal.SIGALRM, give_up)
    signal.signal(conventions.EXIT_SIGNAL, lambda *_: signal.alarm(UNATTENDED_JOIN_S))
    signal.alarm(UNATTENDED_JOIN_S)
    syscalls.set_process_name(conventions.JOINING_NAME)


def wait_for_threads(threads: list[threading.Thread], timeout_s: float) -> None:
    """Let thread pools drain their queues and wait for these threads, as Python does at exit, but with a timeout."""
    deadline_s = time.monotonic() + timeout_s
    # `concurrent.futures` registers these hooks. Each blocks until its pools have finished.
    hooks = [
        threading.Thread(target=hook, name=HOOK_THREAD, daemon=True)
        for hook in vars(threading)["_threading_atexits"]
    ]
    for hook in hooks:
        hook.start()
    for thread in (*threads, *hooks):
        thread.join(min(max(deadline_s - time.monotonic(), 0), threading.TIMEOUT_MAX))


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


def wait_for_children(pids: set[int], deadline_s: float, warn: Warn) -> None:
    """Wait for these processes and their descendants, except pool helpers, until a ``time.monotonic`` deadline."""
    while pids and time.monotonic() < deadline_s:
        table = _read_process_table(warn)
        if pids := ((pids | proc_table.descendants(pids, table)) & table.keys()) - _list_pool_helpers():
            time.sleep(_POLL_S)


def describe_children(warn: Warn) -> list[str]:
    """Return the name and pid of each descendant, except pool helpers."""
    return [f"{proc_table.process_name(pid)} (pid {pid})" for pid in sorted(_list_descendants(warn))]


def _list_descendants(warn: Warn) -> set[int]:
    return proc_table.descendants((os.getpid(),), _read_process_table(warn)) - _list_pool_helpers()


def _list_pool_helpers() -> set[int]:
    pids = set()
    for module, attribute in _POOL_HELPERS.items():
        with suppress(AttributeError):  # the module is not imported
            pids.add(attrgetter(attribute)(sys.modules.get(module)))
    return pids


def _read_process_table(warn: Warn) -> proc_table.ProcessTable:
    try:
        return proc_table.process_table()
    except OSError as error:  # the job used up the descriptors
        warn(f"raftd: cannot list child processes, so any are killed: {error}\n")
        return {}


def _let_children_finish(deadline_s: float, warn: Warn) -> None:
    """Wait for all descendants, and name those that remain."""
    for process in gc.get_objects():
        # A filter such as gzip finishes at the end of its input, which this process's exit would otherwise cause.
        if issubclass(type(process), Popen) and (stdin := getattr(process, "stdin", None)):
            with suppress(ValueError, OSError):  # it is detached, or the child has exited
                stdin.close()
    while _list_descendants(warn) and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
    if names := ", ".join(describe_children(warn)):
        os.write(stderr_backup().fd, KILLED_CHILDREN + f"{names}\n".encode(errors="replace"))


def final_cleanup(
    children_deadline_s: float | None, warn: Warn, list_lost_files: Callable[[], list[str]] = list
) -> None:
    """Run after the tasks' atexit handlers: flush their writes and kill any remaining descendants.

    Args:
        children_deadline_s: the ``time.monotonic`` until which they may finish, or None to kill them immediately.
        list_lost_files: returns the files whose changes end with this process.
    """
    _flush_files()
    if children_deadline_s is not None and proc_table.child_pids():
        _let_children_finish(children_deadline_s, warn)
    denied: set[int] = set()
    while proc_table.child_pids() and (
        survivors := proc_table.descendants((os.getpid(),), proc_table.process_table()) - denied
    ):
        denied |= killing.send_signal(survivors, signal.SIGKILL)
        time.sleep(killing.EXIT_POLL_S)
    if names := list_lost_files():
        os.write(stderr_backup().fd, LOST_FILES + f"{', '.join(map(ascii, names[:10]))}\n".encode())


def _flush_files() -> None:
    """Flush every open file. Python flushes only those that it finalizes, which excludes any held by our caches."""
    for file in gc.get_objects():
        if issubclass(type(file), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            # Usually the file is just closed. Other errors have no attempt left to report them.
            with suppress(ValueError, OSError):
                file.flush()
