"""File locks that serialize changes to a local cluster and detect data directories in use."""

import contextlib
import fcntl
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from raftctl.base.failures import is_disk_full
from raftctl.discovery.target import state_home
from raftd.base.durability import make_directories
from raftd.base.filesystem import LockHeld, LocksUnsupported, lock_file
from raftd.errors import LockTimeout, RaftdError

POLL_S = 0.05


@contextlib.contextmanager
def lock_cluster(cluster_name: str, timeout_s: float, subject: str = "") -> Iterator[None]:
    """Hold a cluster's exclusive lock. The kernel releases it if the process dies.

    The lock file lives outside the cluster directory, so that ``cluster down`` cannot delete it from under other
    waiters.

    Args:
        subject: describes the locked resource in errors. Defaults to the cluster.

    Raises:
        LockTimeout: the lock was not acquired within `timeout_s`. The message identifies the holder.
    """
    path = state_home() / ".locks" / cluster_name
    try:
        make_directories(path.parent, 0o700)  # this may create the parent of all cluster directories
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if is_disk_full(error):
            raise
        raise RaftdError(
            f"cannot store clusters in {state_home()}: {error.strerror}",
            "set XDG_STATE_HOME to a writable directory",
        ) from error
    try:
        _acquire(descriptor, subject or f"cluster {cluster_name!r}", time.monotonic() + timeout_s)
        # Record the holder for other commands' timeout errors. This is best effort, because `cluster down` must work on
        # a full disk.
        with contextlib.suppress(OSError):
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, f"pid {os.getpid()} (raftctl {' '.join(sys.argv[1:4])})".encode(), 0)
        yield
    finally:
        os.close(descriptor)  # releases the lock


def _acquire(descriptor: int, subject: str, deadline: float) -> None:
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                holder = os.pread(descriptor, 200, 0).decode(errors="replace") or "another process"
                raise LockTimeout(f"{subject} is locked by {holder}", "retry when it has finished") from None
            time.sleep(POLL_S)
        except OSError as error:
            raise RaftdError(
                f"cannot store clusters in {state_home()}: file locks are unsupported ({error.strerror})",
                "set XDG_STATE_HOME to a directory on a local disk",
            ) from error
        else:
            return


@contextlib.contextmanager
def try_lock(path: Path, operation: int) -> Iterator[bool]:
    """Try to lock a data directory, yielding False if another process holds the lock.

    Args:
        operation: ``fcntl.LOCK_EX``, or ``fcntl.LOCK_SH`` for a probe, which must be released promptly.
    """
    with contextlib.ExitStack() as stack:
        is_free = True
        try:
            flags = os.O_RDWR if operation == fcntl.LOCK_EX else os.O_RDONLY  # required by NFS
            stack.callback(os.close, lock_file(str(path), flags, operation))
        except LockHeld:
            is_free = False
        except (OSError, LocksUnsupported):
            pass  # missing file or broken disk, so no node can be holding the lock
        yield is_free
