"""Detects gRPC running at a fork. The child inherits its locks but not its threads, and would hang or crash."""

from __future__ import annotations

import gc
import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from raftd import errors
from raftd.base.paths import list_names

FORK_HINT = (
    "create a client in each child, and do not use one in the parent, or close it before forking; "
    'or use the "spawn" start method, or turn off gunicorn\'s preload option'
)

SHUTDOWN_TIMEOUT_S = 2.0  # gRPC needs about a millisecond, but another library may keep it running
SHUTDOWN_POLL_S = 0.001

_THREADS_DIR = "/proc/self/task"
_NATIVE_THREAD_PREFIXES = b"event_engine", b"lifeguard", b"grpc_"


class _ForkMonitor:
    """Observes gRPC's threads. A list of open clients would miss other libraries, and RPCs that a traceback holds."""

    def __init__(self) -> None:
        self._closing_threads: list[int] = []  # native ids, from `record_close` until the next fork
        self._was_running = False
        self._is_broken = False
        os.register_at_fork(before=self._before_fork, after_in_child=self._after_fork)

    def check(self) -> None:
        """Raise RaftdError if this process cannot use gRPC."""
        if self._is_broken:
            raise errors.RaftdError(
                "cannot create a client: this process was forked while its parent was using gRPC", FORK_HINT
            )

    def record_close(self) -> None:
        """Make the next fork let gRPC shut down first. Call this before dropping the closed channels."""
        self._closing_threads = [threading.get_native_id(), *_find_pollers()]

    def _before_fork(self) -> None:
        closing_threads, self._closing_threads = self._closing_threads, []
        if closing_threads:
            _wait_for_shutdown(closing_threads)
        self._was_running = _is_polling()

    def _after_fork(self) -> None:
        self._is_broken |= self._was_running


def _wait_for_shutdown(closing_threads: list[int]) -> None:
    """Wait for gRPC's threads and a closed client's thread to exit, unless gRPC is still in use."""
    if _is_polling():
        gc.collect()  # gRPC runs until its last RPC is freed, and a failed one is part of a reference cycle
    deadline_s = time.monotonic() + SHUTDOWN_TIMEOUT_S
    while not _is_polling() and (_has_native_threads() or any(map(_is_exiting, closing_threads))):
        if time.monotonic() >= deadline_s:
            return
        time.sleep(SHUTDOWN_POLL_S)


def _is_polling() -> bool:
    """Return whether ``grpc.aio`` is in use, which has no public accessor."""
    return bool(_find_pollers())


def _find_pollers() -> list[int]:
    return [t.native_id or 0 for t in threading.enumerate() if t.name.endswith("(_poll_wrapper)")]


def _has_native_threads() -> bool:
    for native_id in list_names(_THREADS_DIR):
        with suppress(OSError):  # the thread has exited
            if Path(_THREADS_DIR, native_id, "comm").read_bytes().startswith(_NATIVE_THREAD_PREFIXES):
                return True
    return False


def _is_exiting(native_id: int) -> bool:
    """Return whether a thread has left Python but still exists. It takes one of OpenSSL's locks as it exits."""
    is_alive = any(thread.native_id == native_id for thread in threading.enumerate())
    return not is_alive and str(native_id) in list_names(_THREADS_DIR)


FORK_MONITOR = _ForkMonitor()
