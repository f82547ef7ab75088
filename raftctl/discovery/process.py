"""Processes of this machine: whether they run, are paused or have ended, and how to signal them.

A process is identified by its pid and its start time, because the kernel can give the pid of an ended process to a new
one. The functions of this module never signal such a new process. This module does not know about nodes.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cache
from pathlib import Path

from raftctl.base.record import Record

LINUX = sys.platform.startswith("linux")
POLL_S = 0.02

# Positions of fields in /proc/<pid>/stat, counted from 0 after the name of the command. They are 3 less than the
# numbers in the manual page proc(5).
_STATE_FIELD = 0
_FLAGS_FIELD = 6
_THREADS_FIELD = 17
_START_TIME_FIELD = 19
_PENDING_FIELD = 28

_EXIT_FLAGS = 0x4 | 0x400  # PF_EXITING and PF_SIGNALED: the process ends, or a signal has ended it
_KILL_PENDING = 1 << signal.SIGKILL - 1


class ProcessIdentity(Record):
    """The pid of a process and its start time, in a form that differs between systems (see `_read_state`)."""

    pid: int
    started: str


class ProcessState(StrEnum):
    """The state of a process. A zombie counts as gone. Only `ClusterDirectory.state` returns the last two."""

    RUNNING = "running"
    PAUSED = "paused"
    GONE = "gone"
    ELSEWHERE = "elsewhere"
    UNKNOWN = "unknown"  # its host was not asked, or has not answered


def identify(pid: int) -> ProcessIdentity | None:
    """Return the process that has this pid now, or None if there is none."""
    stat = _read_state(pid)
    return None if stat is None else ProcessIdentity(pid, stat[1])


def get_state(identity: ProcessIdentity) -> ProcessState:
    """Return the state of this process; GONE if its pid now belongs to another process."""
    stat = _read_state(identity.pid)
    if stat is None or stat[1] != identity.started:
        return ProcessState.GONE
    letter = stat[0]
    if letter in "ZX":
        return ProcessState.GONE
    return ProcessState.PAUSED if letter == "T" else ProcessState.RUNNING


def is_alive(identity: ProcessIdentity) -> bool:
    """Whether this process runs or is paused."""
    return get_state(identity) is not ProcessState.GONE


def is_from_current_boot(identity: ProcessIdentity) -> bool:
    """Whether the running kernel has certainly started this process, maybe in another container."""
    return LINUX and identity.started.startswith(_boot_id())


def is_exiting(identity: ProcessIdentity) -> bool:
    """Return whether this process was killed or is exiting, but may still use its files and ports.

    The kernel needs some time to end a process, above all if the machine is busy or the process uses much memory.
    """
    return _read_state(identity.pid) == (_EXITING_STATE, identity.started)


def send_signal(identity: ProcessIdentity, signum: int) -> bool:
    """Send a signal to this process. Return False if it has ended.

    On Linux a pidfd is opened before the start time is checked, so that the signal cannot reach a new process with the
    same pid. Raises PermissionError for a process of another user.
    """
    with contextlib.ExitStack() as stack:
        pidfd = _open_pidfd(identity.pid, stack)
        if not is_alive(identity):
            return False
        try:
            if pidfd is None:
                os.kill(identity.pid, signum)
            else:
                signal.pidfd_send_signal(pidfd, signum)
        except ProcessLookupError:
            return False
    return True


def wait_for_exit(identities: Iterable[ProcessIdentity], timeout_s: float) -> tuple[ProcessIdentity, ...]:
    """Wait until all of these processes have ended, at most `timeout_s`. Return those that still run."""
    processes = tuple(identities)
    deadline = time.monotonic() + timeout_s
    while (survivors := tuple(filter(is_alive, processes))) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    for identity in processes:
        if identity not in survivors:
            _reap(identity)
    return survivors


def find_by_marker(variable: str, values: Iterable[str]) -> tuple[ProcessIdentity, ...]:
    """Return the processes of this user that were started with `variable` set to one of the `values`.

    This finds the processes that a node has left behind when it ended. On systems other than Linux, the result is
    empty.
    """
    markers = set(values)
    return tuple(identity for identity, environ in find_by_variable(variable) if environ[variable] in markers)


def find_by_variable(variable: str) -> Iterator[tuple[ProcessIdentity, Mapping[str, str]]]:
    """Yield the processes of this user that were started with this variable, and their environments.

    On systems other than Linux, yield nothing.
    """
    for pid in map(int, filter(str.isdigit, os.listdir("/proc") if LINUX else ())):
        environment = read_environment(pid)
        if variable in environment and (identity := identify(pid)) is not None and is_alive(identity):
            yield identity, environment


def read_environment(pid: int) -> dict[str, str]:
    """Return the variables with which a process was started; none if they cannot be read. Only Linux shows them."""
    try:
        text = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes())
    except OSError:  # the process has ended, or belongs to another user
        return {}
    return dict(entry.split("=", 1) for entry in text.split("\0") if "=" in entry)


_EXITING_STATE = "E"


def _read_state(pid: int) -> tuple[str, str] | None:
    """Return the state and the start time of the process that has this pid now.

    The state is the letter that ``ps`` shows, or _EXITING_STATE for a process that is ending.
    """
    return _read_procfs(pid) if LINUX else _read_ps(pid)


def _read_procfs(pid: int) -> tuple[str, str] | None:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    fields = stat.rpartition(")")[2].split()
    state = fields[_STATE_FIELD]
    if state in "ZX":
        if int(fields[_THREADS_FIELD]) > 1:  # only the main thread has ended
            state = _EXITING_STATE
    elif int(fields[_FLAGS_FIELD]) & _EXIT_FLAGS or int(fields[_PENDING_FIELD]) & _KILL_PENDING:
        state = _EXITING_STATE
    # The start time is counted from the start of the system. So add the id of this start: otherwise, a process from
    # before a reboot could have the same pid and start time as one that runs now.
    return state, f"{_boot_id()}:{fields[_START_TIME_FIELD]}"


@cache
def _boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def _read_ps(pid: int) -> tuple[str, str] | None:
    """Ask ``ps`` on macOS and the BSDs.

    The format of the start time depends on the locale and the time zone. So always use the C locale and UTC.
    """
    fields = subprocess.run(
        ["ps", "-o", "state=,lstart=", "-p", str(pid)],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "LC_ALL": "C", "TZ": "UTC"},
    ).stdout.split(None, 1)
    if len(fields) != 2:
        return None
    letters, started = fields
    return _EXITING_STATE if _EXITING_STATE in letters else letters[0], " ".join(started.split())


def _open_pidfd(pid: int, stack: contextlib.ExitStack) -> int | None:
    if not hasattr(os, "pidfd_open"):
        return None
    try:
        pidfd = os.pidfd_open(pid)
    except OSError:  # the process has ended, or the kernel has no pidfds
        return None
    stack.callback(os.close, pidfd)
    return pidfd


def _reap(identity: ProcessIdentity) -> None:
    """Collect the exit status if the process is our child, so that it does not stay a zombie."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(identity.pid, os.WNOHANG)
