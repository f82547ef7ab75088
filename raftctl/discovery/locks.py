"""Locks: only one command changes a local cluster at a time, and a node locks its data directory while it runs."""

import contextlib
import errno
import fcntl
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from raftctl.discovery.target import state_home
from raftctl.errors import CliError
from raftd.base.filesystem import LockHeld, LocksUnsupported, lock_file
from raftd.errors import ExitCode

POLL_S = 0.05


class LockTimeout(CliError):
    """Another process holds the lock. Exit code 6."""


@contextlib.contextmanager
def lock_cluster(cluster_name: str, timeout_s: float, subject: str = "") -> Iterator[None]:
    """Hold the lock of a cluster, so that only one command changes it at a time.

    The lock file is not in the cluster's directory. Otherwise ``cluster down`` would delete the file while other
    commands wait for the lock. The kernel releases the lock when the process ends.

    Args:
        what: what is locked, for the error; by default the cluster.

    Raises:
        Busy: another process has held the lock for `timeout_s`; the message names it.
    """
    path = state_home() / ".locks" / cluster_name
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise CliError(
            f"local clusters cannot be stored in {state_home()}: {error.strerror}",
            "set XDG_STATE_HOME to a directory that you can write to",
        ) from error
    try:
        _acquire(descriptor, subject or f"cluster {cluster_name!r}", time.monotonic() + timeout_s)
        # Write this command into the lock file. If another command cannot get the lock, its error names this command.
        # Ignore a full disk, because `cluster down` must work even then.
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
                raise LockTimeout(
                    f"{subject} is being changed by {holder}",
                    "wait until it has ended, then run this command again",
                    ExitCode.REJECTED,
                ) from None
            time.sleep(POLL_S)
        except OSError as error:
            raise CliError(
                f"local clusters cannot be stored in {state_home()}: its disk has no file locks ({error.strerror})",
                "set XDG_STATE_HOME to a directory on a local disk",
            ) from error
        else:
            return


@contextlib.contextmanager
def try_lock(path: Path, operation: int) -> Iterator[bool]:
    """Hold the lock of a data directory if that is possible. Yield False if another process holds it.

    Args:
        operation: ``fcntl.LOCK_EX``; or ``fcntl.LOCK_SH`` to look at the lock, which must take only a moment.
    """
    with contextlib.ExitStack() as stack:
        is_free = True
        try:
            flags = os.O_RDWR if operation == fcntl.LOCK_EX else os.O_RDONLY  # NFS needs this
            stack.callback(os.close, lock_file(str(path), flags, operation))
        except LockHeld:
            is_free = False
        except (OSError, LocksUnsupported):
            pass  # the file is missing, or its disk is broken: no node can run without this lock
        yield is_free
