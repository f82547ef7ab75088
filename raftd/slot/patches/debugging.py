"""The interpreter's side of stack dumps. ``raftd.executor.stack_dumps`` reads them.

Each interpreter shares an anonymous *dump file* with raftd. Its memory-mapped header identifies the running attempt and
item, and the stacks are appended to it. Both outlive the interpreter.

Stacks are normally read with ``sys._current_frames()``, under the GIL. faulthandler needs no GIL, but can crash on a
thread that is running Python code, so it reads only a main thread that does not respond or is about to be killed.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # no type stubs
import contextlib
import faulthandler
import gc
import mmap
import os
import signal
import struct
import sys
import threading
import traceback
from _thread import _count, allocate_lock, get_ident, get_native_id, start_new_thread
from collections.abc import Callable
from functools import wraps
from itertools import islice
from typing import Any, NoReturn

from raftd.base import locations
from raftd.slot.system import fds, syscalls

# Both signals are ignored by default, so they cannot kill a task that has reset its handlers or called ``exec``.
REQUEST_SIGNAL = signal.SIGWINCH
FAULTHANDLER_SIGNAL = signal.SIGURG

DUMP_WAIT_S = 0.05
"""Ample time to write a dump, which has no end marker."""

HEADER = struct.Struct(f"<QQ{locations.TAG_BYTES}s")
"""The task id, attempt number and item tag."""

THREAD_ID = struct.Struct("<I")
READER_OFFSET = HEADER.size  # the native id of the `_ReaderThread`, or 0
REQUEST_OFFSET = READER_OFFSET + THREAD_ID.size  # one byte, set while raftd waits for an answer
STACKS_OFFSET = REQUEST_OFFSET + 1

_MAX_FRAMES = 100  # per thread, as in faulthandler


class _Dumper:
    """Writes stacks to the dump file, in faulthandler's format."""

    def __init__(self) -> None:
        self.fd = fds.move_to_high_fd(_open_anonymous_file())
        os.write(self.fd, bytes(STACKS_OFFSET))
        self.header = mmap.mmap(self.fd, STACKS_OFFSET)
        self.reader = _ReaderThread(self.header)
        self._main_thread = get_ident()

    def answer_request(self) -> None:
        if self.header[REQUEST_OFFSET]:
            stacks = _format_stacks(self._main_thread)
            if self.header[REQUEST_OFFSET]:  # another thread may have answered meanwhile
                self.header[REQUEST_OFFSET] = 0
                os.write(self.fd, stacks)


class _ReaderThread:
    """Answers requests in an interpreter whose tasks use threads.

    A signal handler is not enough there: it cannot run while the main thread is in native code, and other threads may
    be busy meanwhile. Single-threaded tasks stay single-threaded, because Python warns about forks with threads.
    """

    def __init__(self, header: mmap.mmap) -> None:
        self._header = header
        self._claimed = allocate_lock()  # held from `start` until `stop_if_alone`
        self._ident = self._native_id = 0

    def start(self) -> None:
        """Start the thread unless it is running. ``threading.enumerate`` does not list it."""
        if self._claimed.acquire(blocking=False):
            ready = allocate_lock()
            ready.acquire()
            start_new_thread(self._serve, (ready.release,))
            ready.acquire()

    def stop_if_alone(self) -> None:
        """Stop the thread if the tasks' threads have all finished, and wait until the kernel has removed it."""
        if self._ident and _count() == 1:
            ident, self._ident = self._ident, 0
            THREAD_ID.pack_into(self._header, READER_OFFSET, 0)
            signal.pthread_kill(ident, REQUEST_SIGNAL)
            # Lenient: /proc has no I/O errors.
            while os.path.exists(f"/proc/self/task/{self._native_id}"):
                os.sched_yield()
            self._claimed.release()

    def _serve(self, on_ready: Callable[[], None]) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are meant for the task
        self._ident, self._native_id = get_ident(), get_native_id()
        THREAD_ID.pack_into(self._header, READER_OFFSET, self._native_id)
        on_ready()
        # `signal.sigwait` would add a frame that is not ours, and so list this thread in dumps.
        while _signal.sigwait([REQUEST_SIGNAL]) and self._ident:
            answer_request()


_dumper: _Dumper | None = None  # set only in the interpreter itself, not in its forked children


def install_hooks() -> tuple[int, mmap.mmap]:
    """Dump on request, fatal signals and ``os._exit``. Return the dump file's descriptor and header."""
    global _dumper  # noqa: PLW0603  # the hooks are process-wide
    _dumper = dumper = _Dumper()
    locations.running_item = memoryview(dumper.header)[: HEADER.size][-locations.TAG_BYTES :]
    real_exit, real_start = os._exit, threading.Thread.start

    def dump_and_exit(status: int) -> NoReturn:
        try:
            if _dumper is not None:
                os.write(_dumper.fd, _format_stacks(get_ident()))
        finally:
            real_exit(status)

    @wraps(real_start)
    def start_with_reader(self: threading.Thread) -> None:
        if _dumper is not None and syscalls.LINUX:  # elsewhere, raftd cannot signal a single thread
            _dumper.reader.start()
        real_start(self)

    def uninstall() -> None:
        global _dumper  # noqa: PLW0603  # the hooks are process-wide
        _dumper = None
        faulthandler.unregister(FAULTHANDLER_SIGNAL)
        faulthandler.enable(2)

    faulthandler.enable(dumper.fd)
    faulthandler.register(FAULTHANDLER_SIGNAL, dumper.fd, all_threads=False)
    signal.signal(REQUEST_SIGNAL, answer_request)
    signal.siginterrupt(REQUEST_SIGNAL, False)  # native code may not expect EINTR
    os.register_at_fork(before=stop_idle_reader, after_in_child=uninstall)
    os._exit, sys.breakpointhook = dump_and_exit, _explain_breakpoint
    threading.Thread.start = start_with_reader  # type: ignore[method-assign]  # Python has no thread start hook
    return dumper.fd, dumper.header


def answer_request(*_: object) -> None:
    """Dump all stacks if raftd is waiting for them."""
    if _dumper is not None:
        # As a signal handler, this must not raise into the task. raftd reports the missing dump.
        with contextlib.suppress(OSError, RecursionError, MemoryError):
            _dumper.answer_request()


def stop_idle_reader() -> None:
    """Make the interpreter single-threaded again if the tasks' threads have all finished."""
    if _dumper is not None:
        _dumper.reader.stop_if_alone()


def _format_stacks(current_thread: int) -> bytes:
    was_gc_enabled = gc.isenabled()
    gc.disable()  # on Python 3.11, a collection inside `_current_frames` can deadlock (gh-106883)
    try:
        frames = sys._current_frames()
    finally:
        if was_gc_enabled:
            gc.enable()
    lines = []
    for ident in list(frames):
        title = "Current thread" if ident == current_thread else "Thread"
        lines.append(f"{title} {ident:#018x} (most recent call first):\n")
        # `frames` contains this very frame, and the cycle would keep the task's variables alive.
        lines += [
            f'  File "{frame.f_code.co_filename}", line {line} in {frame.f_code.co_name}\n'
            for frame, line in islice(traceback.walk_stack(frames.pop(ident)), _MAX_FRAMES)
            if frame.f_globals is not globals()
        ]
    return "".join(lines).encode("ascii", "backslashreplace")


def _open_anonymous_file() -> int:
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        return os.memfd_create("raftd-stacks")
    import tempfile  # lazy: slow to import

    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _explain_breakpoint(*args: Any, **kwargs: Any) -> Any:
    if os.environ.get("PYTHONBREAKPOINT"):  # disabled, or a remote debugger
        return sys.__breakpointhook__(*args, **kwargs)  # noqa: T100  # the default hook
    raise RuntimeError(
        "breakpoint() needs a terminal, which a task does not have\n"
        "try: call the function directly with this input, or set PYTHONBREAKPOINT=0 to skip breakpoints"
    )
