"""Inspects and signals local processes, without any knowledge of nodes.

Processes are identified by pid and start time, so a reused pid is never mistaken for the original process.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cache, lru_cache
from pathlib import Path
from typing import NamedTuple

from raftctl.base.record import Record
from raftd.base.boot import read_boot_id

LINUX = sys.platform.startswith("linux")
POLL_S = 0.02
_PS_CACHE_S = 0.5

_MACHINE_ID_FILE = Path("/etc/machine-id")

# Zero-based field indexes in /proc/<pid>/stat, after the command name. Add 3 for the numbering in proc(5).
_STATE_FIELD = 0
_PARENT_FIELD = 1
_FLAGS_FIELD = 6
_THREADS_FIELD = 17
_START_TIME_FIELD = 19
_PENDING_FIELD = 28

_EXIT_FLAGS = 0x4 | 0x400  # PF_EXITING | PF_SIGNALED
_KILL_PENDING = 1 << signal.SIGKILL - 1

_boot_id = cache(read_boot_id)


class ProcessIdentity(Record):
    """A pid and a platform-specific start time (see `_read_state`)."""

    pid: int
    started: str


class ProcessState(StrEnum):
    """A process state. Zombies count as GONE. Only `NodeProcesses.state` returns ELSEWHERE and UNKNOWN."""

    RUNNING = "running"
    FROZEN = "frozen"
    GONE = "gone"
    ELSEWHERE = "elsewhere"
    UNKNOWN = "unknown"  # the SSH host was not queried or did not respond


class _Stat(NamedTuple):
    """A process's state code (as in ``ps``, or `_EXITING_STATE`), start time and parent."""

    code: str
    started: str
    parent_pid: int


def identify(pid: int) -> ProcessIdentity | None:
    """Return the identity of the process that currently has this pid, if any."""
    stat = _read_state(pid)
    return None if stat is None else ProcessIdentity(pid, stat.started)


def list_ancestry() -> list[ProcessIdentity]:
    """Return this process and its ancestors in the same session, nearest first, and finally the session leader.

    The leader is included even if this process was orphaned, and has no start time if it has exited.
    """
    pid, session, ancestry = os.getpid(), os.getsid(0), []
    with contextlib.suppress(ProcessLookupError, PermissionError):  # an ancestor exited, or is hidden
        while pid not in (0, session) and os.getsid(pid) == session and (stat := _read_state(pid)):
            ancestry.append(ProcessIdentity(pid, stat.started))
            pid = stat.parent_pid
    if session:  # 0 if the leader is outside this container
        ancestry.append(identify(session) or ProcessIdentity(session, ""))
    return ancestry


def get_state(identity: ProcessIdentity) -> ProcessState:
    """Return a process's state, which is GONE if its pid has been reused."""
    stat = _read_state(identity.pid)
    if stat is None or stat.started != identity.started:
        return ProcessState.GONE
    if stat.code in "ZX":
        return ProcessState.GONE
    return ProcessState.FROZEN if stat.code == "T" else ProcessState.RUNNING


def is_alive(identity: ProcessIdentity) -> bool:
    """Return whether a process is running or frozen."""
    return get_state(identity) is not ProcessState.GONE


def is_from_current_boot(identity: ProcessIdentity) -> bool:
    """Return whether a process is known to have started under the running kernel, possibly in another container."""
    return bool(_boot_id()) and identity.started.startswith(_boot_id())


def machine_id() -> str:
    """Return an id that survives reboots and host name changes, or an empty string if this machine has none."""
    try:
        if LINUX:
            match = re.match(rb"([0-9a-f]{32})", _MACHINE_ID_FILE.read_bytes())
        else:
            platform = subprocess.check_output(["/usr/sbin/ioreg", "-rd1", "-c", "IOPlatformExpertDevice"])
            match = re.search(rb'"IOPlatformUUID" = "([\w-]+)"', platform)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return match[1].decode() if match else ""


def is_exiting(identity: ProcessIdentity) -> bool:
    """Return whether a process was killed or is exiting, but may still hold its files and ports.

    Teardown takes time, especially on a busy machine or for a process with a large memory footprint.
    """
    stat = _read_state(identity.pid)
    return stat is not None and (stat.code, stat.started) == (_EXITING_STATE, identity.started)


def send_signal(identity: ProcessIdentity, signum: int) -> bool:
    """Signal a process, returning False if it has exited. Raises PermissionError if another user owns it.

    On Linux, opening a pidfd before checking the start time closes the pid reuse race.
    """
    with contextlib.ExitStack() as stack:
        pidfd = _open_pidfd(identity.pid, stack)
        if not is_alive(identity):
            return False
        try:
            if sys.platform != "linux" or pidfd is None:
                os.kill(identity.pid, signum)
            else:
                signal.pidfd_send_signal(pidfd, signum)
        except ProcessLookupError:
            return False
    _read_ps.cache_clear()
    return True


def wait_for_exit(identities: Iterable[ProcessIdentity], timeout_s: float) -> tuple[ProcessIdentity, ...]:
    """Wait up to `timeout_s` for the processes to exit, and return the survivors."""
    processes = tuple(identities)
    deadline = time.monotonic() + timeout_s
    while (survivors := tuple(filter(is_alive, processes))) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    for identity in processes:
        if identity not in survivors:
            _reap(identity)
    return survivors


def find_by_marker(variable: str, values: Iterable[str]) -> tuple[ProcessIdentity, ...]:
    """Return this user's processes that started with `variable` set to one of `values`.

    This finds a node's orphans. The result is always empty outside Linux.
    """
    markers = set(values)
    return tuple(identity for identity, environ in find_by_variable(variable) if environ[variable] in markers)


def find_by_variable(variable: str) -> Iterator[tuple[ProcessIdentity, Mapping[str, str]]]:
    """Yield this user's processes that started with `variable` set, with their environments. Linux only."""
    for pid in map(int, filter(str.isdigit, os.listdir("/proc") if LINUX else ())):
        environment = read_environment(pid)
        if variable in environment and (identity := identify(pid)) is not None and is_alive(identity):
            yield identity, environment


def read_environment(pid: int) -> dict[str, str]:
    """Return a process's initial environment. It is empty if unreadable, and always outside Linux."""
    try:
        text = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes())
    except OSError:  # the process has exited or belongs to another user
        return {}
    return dict(entry.split("=", 1) for entry in text.split("\0") if "=" in entry)


_EXITING_STATE = "E"


def _read_state(pid: int) -> _Stat | None:
    """Return a pid's status, or None if it is unused."""
    return _read_procfs(pid) if LINUX else _read_ps(pid, time.monotonic() // _PS_CACHE_S)


def _read_procfs(pid: int) -> _Stat | None:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    fields = stat.rpartition(")")[2].split()
    state = fields[_STATE_FIELD]
    if state in "ZX":
        if int(fields[_THREADS_FIELD]) > 1:  # only the main thread has exited
            state = _EXITING_STATE
    elif int(fields[_FLAGS_FIELD]) & _EXIT_FLAGS or int(fields[_PENDING_FIELD]) & _KILL_PENDING:
        state = _EXITING_STATE
    # The start time is relative to boot, so include the boot id, if known, to keep it unique across reboots.
    return _Stat(state, f"{_boot_id()}:{fields[_START_TIME_FIELD]}", int(fields[_PARENT_FIELD]))


@lru_cache
def _read_ps(pid: int, _period: float) -> _Stat | None:
    """Query ``ps`` on macOS and the BSDs, using the C locale and UTC for a stable start time format.

    One ``raftctl status`` reads each node's state nine times, so the result is cached until `_period` changes.
    """
    fields = subprocess.run(
        ["ps", "-o", "state=,ppid=,lstart=", "-p", str(pid)],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "LC_ALL": "C", "TZ": "UTC"},
    ).stdout.split(None, 2)
    if len(fields) != 3:
        return None
    letters, parent, started = fields
    code = _EXITING_STATE if _EXITING_STATE in letters else letters[0]
    return _Stat(code, " ".join(started.split()), int(parent))


def _open_pidfd(pid: int, stack: contextlib.ExitStack) -> int | None:
    if sys.platform == "linux" and hasattr(os, "pidfd_open"):
        with contextlib.suppress(OSError):  # the process has exited, or the kernel does not support pidfds
            pidfd = os.pidfd_open(pid)
            stack.callback(os.close, pidfd)
            return pidfd
    return None


def _reap(identity: ProcessIdentity) -> None:
    """Reap the process if it is our child, so that it does not remain a zombie."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(identity.pid, os.WNOHANG)
