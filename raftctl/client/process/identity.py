"""The identity of this process: the name of its program, and whether it is a fork of the one that created a client."""

from __future__ import annotations

import os
import socket
import threading

from raftctl.client import errors
from raftd.tasks import surroundings

_program_ids: dict[int, str] = {}  # by process id, so that a fork gets its own name


def new_program_id() -> str:
    """Return a new name for a program; see `current_program_id`."""
    return f"{os.urandom(8).hex()}.{os.getpid()}"


def current_program_id() -> str:
    """Return the name of this program, which all of its tasks contain.

    It is a random text, and the id of this process after a dot. A fork has another name. But functions that a function
    submits belong to the program that has submitted the function.
    """
    pid = os.getpid()
    # Unlike `functools.cache`, `setdefault` gives concurrent first callers the same value.
    return (
        surroundings.entered()[0] or _program_ids.get(pid) or _program_ids.setdefault(pid, new_program_id())
    )


class ForkGuard:
    """The process that a client was created in.

    A client does not work after a fork: its threads exist only in the parent, and a call in the child would never
    return. It would also hang after gevent's monkey patching, so the constructor then raises RaftdError.
    """

    def __init__(self) -> None:
        for primitive in (threading.get_ident, socket.socket):
            if (package := primitive.__module__.partition(".")[0]) in ("gevent", "eventlet"):
                raise errors.RaftdError(
                    f"a client needs the threads and sockets of Python, but {package} has replaced them",
                    f"submit from a process that {package} has not patched",
                )
        self._pid = os.getpid()

    @property
    def is_owner(self) -> bool:
        """Whether this process created the client."""
        return os.getpid() == self._pid

    def check(self) -> None:
        """Raise RaftdError if this process is a fork of the process that created the client."""
        if os.getpid() != self._pid:
            raise errors.RaftdError(
                f"a client cannot be used after fork(): this client was created in process {self._pid}",
                "create a client in the child process",
            )
