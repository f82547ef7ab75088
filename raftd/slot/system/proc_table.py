"""Reads the process table, from /proc or else from ps.

Slots must keep their imports cheap, so this does not use psutil.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

from raftd.slot.system.conventions import SLOT_MODULE, SLOT_NAME
from raftd.slot.system.syscalls import LINUX, waitid


def process_name(pid: int) -> str:
    """Return a process's name (comm), or "" if it has exited. Outside Linux, always return "a process"."""
    if not LINUX:
        return "a process"
    try:
        with open(f"/proc/{pid}/comm", errors="replace") as file:
            return file.read().strip()
    except OSError:
        return ""


def count_slots() -> int:
    """Count the slots on this machine, across all nodes, clusters and users."""
    if not LINUX:
        return sum(f" {SLOT_MODULE} " in line for line in _ps("command"))
    comm = f" ({SLOT_NAME}) ".encode()
    return sum(comm in stat for stat in read_stats().values())


ProcessTable = dict[int, int]
"""Maps pid to parent pid for every process except zombies."""


def process_table() -> ProcessTable:
    """Return all processes visible to this user."""
    table: ProcessTable = {}
    for pid, stat in read_stats().items():
        fields = parse_stat(stat)
        if is_alive(fields):
            table[pid] = int(fields[1])
    return table or _table_from_ps()


def read_stats(directory: str = "/proc") -> dict[int, bytes]:
    """Read ``stat`` (proc(5)) for every process, or for every thread if ``directory`` is ``/proc/PID/task``.

    The result is empty without /proc (macOS), or if that process has exited.
    """
    stats: dict[int, bytes] = {}
    try:
        names = os.listdir(directory)
    except (FileNotFoundError, ProcessLookupError):
        return stats
    for name in names:
        if name.isdigit():
            try:
                with open(f"{directory}/{name}/stat", "rb", buffering=0) as file:
                    stats[int(name)] = file.read(1024)
            except OSError:  # it just exited
                continue
    return stats


ProcessId = tuple[int, int]
"""A pid and its start time, which together are safe against pid reuse."""


def process_id(pid: int) -> ProcessId:
    """Return a process's identity. The start time is 0 if it has exited or there is no /proc."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            fields = parse_stat(file.read(1024))
    except (FileNotFoundError, ProcessLookupError):
        return pid, 0
    return pid, int(fields[19]) if is_alive(fields) else 0


def is_running(process: ProcessId) -> bool:
    """Return whether a process is still running. Always False without /proc."""
    try:
        return bool(process[1]) and process_id(process[0]) == process
    except OSError:  # out of descriptors, so the start time cannot be compared
        return os.access(f"/proc/{process[0]}", os.F_OK)


def parse_stat(stat: bytes) -> list[bytes]:
    """Split ``/proc/PID/stat`` (proc(5)) into fields, starting with the third, the state."""
    # In "pid (comm) state ppid ...", comm may itself contain spaces and parentheses.
    return stat[stat.rindex(b")") + 2 :].split()


def is_alive(fields: list[bytes]) -> bool:
    """Return whether a process is alive. One whose main thread has exited shows as a zombie but has other threads."""
    return fields[0] not in (b"Z", b"X") or int(fields[17]) > 1


def get_session(pid: int) -> int | None:
    """Return a process's session id, or None if it has exited or a security policy hides it."""
    try:
        return os.getsid(pid)
    except (ProcessLookupError, PermissionError):
        return None


def _table_from_ps() -> ProcessTable:
    """Return the process table from ps, for systems without /proc (macOS).

    These have no subreapers either, so the table imitates them. An orphan is listed under the leader of its process
    group (a program or an interpreter), or else of its session (a slot, even a dead one).
    """
    table: ProcessTable = {}
    groups: dict[int, int] = {}
    for line in _ps("ppid", "pgid", "state"):
        *numbers, state = line.split()
        pid, parent, group = map(int, numbers)
        if not state.startswith("Z"):
            table[pid], groups[pid] = parent, group
    sessions = {pid: get_session(pid) for pid in table if pid}  # for getsid, the kernel's pid 0 means "us"
    for pid, session in sessions.items():
        if session and session not in (pid, sessions.get(table[pid])):  # adopted from outside its session
            group = groups[pid]
            table[pid] = group if group != pid and sessions.get(group) else session
    return table


def _ps(*columns: str) -> list[str]:
    """Return a line with the pid and these columns for every process except ps, which would look like a leftover."""
    import subprocess  # lazy: the supervisor needs it only on macOS

    command = ["ps", "-A", *(f"-o{column}=" for column in ("pid", *columns))]
    # Our environment may be a task's, with any PATH or COLUMNS.
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={"PATH": os.defpath}) as process:
        lines = process.communicate()[0].splitlines()
    if process.returncode:
        raise OSError(f"cannot list processes: ps exited with status {process.returncode}")
    return [os.fsdecode(line) for line in lines if int(line.split()[0]) != process.pid]


def descendants(roots: Iterable[int], table: Mapping[int, int]) -> set[int]:
    """Return all descendants of ``roots``, excluding the roots themselves."""
    return set(descendants_in_order(roots, table))


def descendants_in_order(roots: Iterable[int], table: Mapping[int, int]) -> list[int]:
    """Like ``descendants``, but ordered with parents before their children."""
    children: dict[int, list[int]] = {}
    for pid, parent in table.items():
        children.setdefault(parent, []).append(pid)
    result: list[int] = []
    queue = list(roots)
    while queue:
        pids = children.pop(queue.pop(), [])
        result += pids
        queue += pids
    return result


def children(parent: int, table: Mapping[int, int]) -> set[int]:
    """Return the direct children of a process."""
    return {pid for pid, ppid in table.items() if ppid == parent}


def child_pids(thread_ids: Iterable[int] = ()) -> set[int]:
    """Return the children of this process's main thread and of these other threads, including zombies.

    This is much faster than scanning the process table.
    """
    try:
        waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        if LINUX or os.getsid(0) != os.getpid():  # otherwise a slot, whose orphans only ps can find
            return set()  # the common case after a program exits
    pid = os.getpid()
    pids: set[int] = set()
    # The main thread comes last, because it inherits the children of a thread that exits meanwhile.
    for thread_id in (*(set(thread_ids) - {pid}), pid):
        try:
            with open(f"/proc/{pid}/task/{thread_id}/children", "rb", buffering=0) as file:
                pids.update(map(int, file.read().split()))
        except (FileNotFoundError, ProcessLookupError):
            if thread_id == pid:  # macOS, or a Linux kernel without this file
                return children(pid, process_table())
    return pids


def main_thread_children(pid: int) -> set[int]:
    """Return the children of a process's main thread without a scan, or nothing if the kernel does not list them."""
    try:
        with open(f"/proc/{pid}/task/{pid}/children", "rb", buffering=0) as file:
            return set(map(int, file.read().split()))
    except OSError:
        return set()
