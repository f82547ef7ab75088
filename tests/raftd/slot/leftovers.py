"""Functions that leak resources in their interpreter. Avoids importing pytest, which takes a second."""

import multiprocessing
import os
import signal
import subprocess
import threading
from multiprocessing.shared_memory import SharedMemory
from typing import Any

LIVE_OBJECTS: list[object] = []  # keeps objects alive in the interpreter


def leak_thread_and_daemon() -> set[int]:
    """Leak a thread and a daemon. Return the pids of the interpreter and the daemon."""
    threading.Thread(target=signal.pause).start()
    daemon = subprocess.check_output(["sh", "-c", "sleep 1000 >/dev/null & echo $!"], start_new_session=True)
    return {os.getpid(), int(daemon)}


def use_shared_memory(prefix: str) -> str:
    """Create and open shared memory in several ways. Return a new semaphore's file name."""
    SharedMemory(f"{prefix}returned", create=True, size=1).close()
    LIVE_OBJECTS.append(SharedMemory(f"{prefix}submitter"))
    LIVE_OBJECTS.extend(
        SharedMemory(prefix + name, create=True, size=1) for name in ("own", "used", "replaced")
    )
    lock: Any = multiprocessing.get_context("spawn").Lock()
    LIVE_OBJECTS.append(lock)
    return f"sem.{lock._semlock.name[1:]}"
