"""The interpreter's side of stack dumps. ``raftd.executor.stack_dumps`` reads them.

Each interpreter shares an anonymous *dump file* with raftd. Its memory-mapped header identifies the running attempt and
item, and faulthandler appends the stacks. Neither needs the GIL, and both outlive the interpreter.
"""

from __future__ import annotations

import faulthandler
import mmap
import os
import signal
import struct
import sys
from typing import Any, NoReturn

from raftd.slot import syscalls
from raftd.tasks import locations

DUMP_SIGNAL = signal.SIGURG
"""Ignored by default, so it cannot kill a task that has reset its handlers or called ``exec``."""

DUMP_WAIT_S = 0.05
"""Ample time to write a dump, which has no end marker."""

HEADER = struct.Struct(f"<QQ{locations.TAG_BYTES}s")
"""The task id, attempt number and item tag."""


def install_hooks() -> tuple[int, mmap.mmap]:
    """Dump on `DUMP_SIGNAL`, fatal signals and ``os._exit``. Return the dump file's descriptor and header."""
    fd = syscalls.move_to_high_fd(_open_anonymous_file())
    os.write(fd, bytes(HEADER.size))
    header = mmap.mmap(fd, HEADER.size)
    locations.running_item = memoryview(header)[-locations.TAG_BYTES :]
    real_exit = os._exit

    def dump_and_exit(status: int) -> NoReturn:
        signal.raise_signal(DUMP_SIGNAL)
        real_exit(status)

    def uninstall() -> None:
        faulthandler.unregister(DUMP_SIGNAL)
        faulthandler.enable(2)

    faulthandler.enable(fd)
    faulthandler.register(DUMP_SIGNAL, fd)
    os.register_at_fork(after_in_child=uninstall)
    os._exit, sys.breakpointhook = dump_and_exit, _explain_breakpoint
    return fd, header


def _open_anonymous_file() -> int:
    if hasattr(os, "memfd_create"):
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
