"""The identity of this process: the name of its program, and whether it is a fork of the one that created a client."""

from __future__ import annotations

import os

from raftctl.client import errors
from raftd.tasks import surroundings


def new_name() -> str:
    """Return a new name for a program; see `program_name`."""
    return f"{os.urandom(8).hex()}.{os.getpid()}"


def program_name() -> str:
    """Return the name of this program, which all of its tasks contain.

    It is a random text, and the id of this process after a dot. A fork has another name. But functions that a function
    submits belong to the program that has submitted the function.
    """
    return surroundings.entered()[0] or HomeProcess.program_name


class HomeProcess:
    """The process that a client was created in.

    A client does not work after a fork: its threads exist only in the parent, and a call in the child would never
    return.
    """

    _fork_count = 0
    """How often this process and its ancestors were forked.

    A client stores this number when it is created. If the number is different later, the process is a fork. Comparing
    the numbers is faster than calling ``os.getpid``.
    """

    program_name = new_name()
    """See the function `program_name`."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._created_at = HomeProcess._fork_count

    @classmethod
    def note_fork(cls) -> None:
        """Count a fork, and choose a new name. Python calls this in each new child process."""
        cls._fork_count += 1
        cls.program_name = new_name()

    @property
    def is_here(self) -> bool:
        """Whether this process created the client."""
        return HomeProcess._fork_count == self._created_at

    def check(self) -> None:
        """Raise RaftdError if this process is a fork of the process that created the client."""
        if not self.is_here:
            raise errors.RaftdError(
                f"a client cannot be used after fork(): this client was created in process {self._pid}",
                "create a client in the child process",
            )


os.register_at_fork(after_in_child=HomeProcess.note_fork)
