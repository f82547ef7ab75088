"""The limits of one attempt: their values, how they are enforced, and how an error names them.

``UsageMonitor`` measures processes from their slot: the memory of all attempts, and everything else for programs and
isolated kinds, which have processes of their own. Most Python tasks share an interpreter with others: ``ProcessLimits``
limits its CPU time and its files during one attempt. raftd itself limits the output.

The limits protect a node from mistakes, not from attacks: a task runs as raftd's user and can do everything that this
user can do.
"""

from __future__ import annotations

import errno
import math
import os
import re
import resource
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

import msgspec

from raftd.slot.syscalls import descendants, is_alive, parse_stat, read_stats

_TICK_MS = 1000 // os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")

USAGE_CHECK_MS = 200
"""How often the slot checks what an attempt uses, if it has a limit."""

_LIMIT_SHARE, _PEAK_SHARE = 0.2, 0.01
"""At most this share of one CPU is spent to enforce a memory limit, and to find the peak below it. Counting the pages
of a process takes about 30 ms for each GiB."""

CPU_GRACE_S = 1
"""After the CPU limit, a task gets an exception. If it continues for this much more CPU time, the kernel kills it."""


class ResourceLimits(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The limits of one attempt; 0 means no limit. A node's settings have the same names, with ``task_`` before them.

    Programs and isolated kinds of task have their own processes. Other attempts share an interpreter.

    Attributes:
        cpu_ms: how much CPU time the attempt may use.
        memory_bytes: how much memory its processes may use together.
        file_bytes: the size of each file that the attempt writes.
        processes: how many processes run at once, for an attempt with its own processes.
    """

    cpu_ms: int = 0
    memory_bytes: int = 0
    file_bytes: int = 0
    processes: int = 0

    def __bool__(self) -> bool:
        return self != NO_LIMITS

    def cpu_error(self) -> str:
        """Return the error text for the CPU limit."""
        return limit_error(self.cpu_ms, "ms of CPU time", "task_cpu_ms")

    def memory_error(self) -> str:
        """Return the error text for the memory limit."""
        return limit_error(self.memory_bytes, "bytes of memory", "task_memory_bytes")

    def file_error(self) -> str:
        """Return the error text for the file size limit."""
        return limit_error(self.file_bytes, "bytes in one file", "task_file_bytes")

    def process_count_error(self) -> str:
        """Return the error text for the process limit."""
        return limit_error(self.processes, "processes at once", "task_processes")

    def error_for_exception(self, error: BaseException) -> str:
        """Return the error text of the limit that caused this exception, also indirectly; empty if none did."""
        seen: set[int] = set()
        cause: BaseException | None = error
        while cause is not None and id(cause) not in seen:
            seen.add(id(cause))
            if self.file_bytes and isinstance(cause, OSError) and cause.errno == errno.EFBIG:
                return self.file_error()
            cause = cause.__cause__ or cause.__context__
        return ""

    def error_for_signal(self, signum: int) -> str:
        """Return the error text of the limit that explains why this signal killed a process; empty if none does."""
        if self.cpu_ms and signum == signal.SIGXCPU:
            return self.cpu_error()
        if self.file_bytes and signum == signal.SIGXFSZ:
            return self.file_error()
        return ""

    def error_for_status(self, status: int) -> str:
        """Return the error text of the limit that explains this wait status; empty if none does.

        A shell exits with status 128 + N if signal N has killed its program.
        """
        signum = status & 0x7F
        exit_status = status >> 8
        if not signum and exit_status > 128:
            signum = exit_status - 128
        return self.error_for_signal(signum) if signum else ""


NO_LIMITS = ResourceLimits()


def limit_error(limit: int, unit: str, setting: str) -> str:
    """Return the error text for an attempt that exceeded a limit."""
    return f"over this node's limit of {limit} {unit} ({setting})"


def memory_request_error(used_bytes: int, requested_bytes: int) -> str:
    """Return the error text for an attempt that used more memory than its task has asked for."""
    from raftd.scheduler.state.resources import MIB, format_memory, rounded_up  # slow to import

    used, requested = format_memory(used_bytes / MIB), format_memory(requested_bytes / MIB)
    suggested = format_memory(rounded_up(math.ceil(1.25 * used_bytes / MIB)))
    used = f"more than {used}" if used == requested else used
    return f"used {used}, asked for {requested}, and may need more; try --mem {suggested}"


def describe_status(status: int | None, limits: ResourceLimits = NO_LIMITS) -> str:
    """Describe a wait status, with the limit that explains it; return an empty string for success.

    None means that the status is unknown.
    """
    if status is None:
        return "ended with an unknown status, because something else has reaped the process"
    code = os.waitstatus_to_exitcode(status)
    if not code:
        return ""
    text = f"exit status {code}"
    if code < 0:
        try:
            name = f" ({signal.Signals(-code).name})"
        except ValueError:
            name = ""
        text = f"killed by signal {-code}{name}"
    violation = limits.error_for_status(status)
    return f"{text}: {violation}" if violation else text


def is_sigkill(status: int | None) -> bool:
    """Return whether a wait status says that SIGKILL has ended the process, or the program that a shell ran."""
    return shell_status(status) == 128 + signal.SIGKILL


def shell_status(status: int | None) -> int | None:
    """Return a wait status as a shell shows it: 128 + N if signal N has killed the program; None if it is unknown."""
    if status is None:
        return None
    code = os.waitstatus_to_exitcode(status)
    return 128 - code if code < 0 else code


class ProcessLimits:
    """Applies the limits of one attempt to the current process, and removes them after the attempt.

    It changes only soft resource limits, because hard limits can never be raised again. Programs that the attempt
    starts inherit the limits; the kernel applies them to each program separately.

    Args:
        limits: the limits of the attempt.
        on_cpu: is called in the main thread when the CPU limit is reached; may raise.
    """

    def __init__(self, limits: ResourceLimits, on_cpu: Callable[[int, FrameType | None], None]) -> None:
        self._limits = limits
        self._on_cpu = on_cpu
        self._saved: dict[int, tuple[int, int]] = {}

    def apply(self) -> None:
        """Apply the limits."""
        limits = self._limits
        if limits.file_bytes:
            self._lower(resource.RLIMIT_FSIZE, limits.file_bytes)
        if limits.cpu_ms:
            used = resource.getrusage(resource.RUSAGE_SELF)
            end_s = used.ru_utime + used.ru_stime + limits.cpu_ms / 1000
            # The timer interrupts the task exactly when its CPU time is used up. A task that stays in native code, or
            # that catches the exception, is killed by RLIMIT_CPU, which counts in whole seconds.
            self._lower(resource.RLIMIT_CPU, math.ceil(end_s) + CPU_GRACE_S)
            signal.signal(signal.SIGPROF, self._on_cpu)
            signal.setitimer(signal.ITIMER_PROF, limits.cpu_ms / 1000)

    def remove(self) -> None:
        """Remove the limits."""
        if self._limits.cpu_ms:
            signal.setitimer(signal.ITIMER_PROF, 0)
            signal.signal(signal.SIGPROF, signal.SIG_IGN)
        for rlimit in list(self._saved):
            self._restore(rlimit)

    @contextmanager
    def without_file_limit(self) -> Iterator[None]:
        """Suspend the file size limit while the slot itself writes a file."""
        saved = self._saved.get(resource.RLIMIT_FSIZE)
        if saved is None:
            yield
            return
        self._restore(resource.RLIMIT_FSIZE)
        try:
            yield
        finally:
            self._lower(resource.RLIMIT_FSIZE, self._limits.file_bytes)

    def _lower(self, rlimit: int, soft: int) -> None:
        old_soft, hard = self._saved[rlimit] = resource.getrlimit(rlimit)
        bounds = [bound for bound in (old_soft, hard) if bound != resource.RLIM_INFINITY]
        resource.setrlimit(rlimit, (min([soft, *bounds]), hard))

    def _restore(self, rlimit: int) -> None:
        resource.setrlimit(rlimit, self._saved.pop(rlimit))


@dataclass(frozen=True, slots=True)
class _Process:
    parent: int
    alive: bool  # False for a zombie
    cpu_ms: int  # includes ended children that the process has waited for
    memory_bytes: int


class UsageMonitor:
    """Compares what the processes of an attempt use with its limits.

    The kernel cannot limit the sum of a process tree for an ordinary user, so the slot checks it several times a
    second. An interpreter has one monitor for all its attempts, because each may be too short for a check.

    Args:
        limits: the limits of the node.
        requested_bytes: the memory that the task has asked for, or 0.
        find_roots: returns the first process of each tree that belongs to the attempt. It gets the process table.
        reaped_ms: returns the CPU time of processes that have ended and that no process in these trees has reaped.

    Attributes:
        peak_bytes: the most memory that a check has found.
    """

    def __init__(
        self,
        limits: ResourceLimits,
        requested_bytes: int,
        find_roots: Callable[[Mapping[int, int]], set[int]],
        reaped_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        self.peak_bytes = 0
        self._limits = limits
        self._requested_bytes = requested_bytes
        self._max_bytes = min(requested_bytes or math.inf, limits.memory_bytes or math.inf)
        self._find_roots = find_roots
        self._reaped_ms = reaped_ms
        self._cpu_ms = self._reported_ms = 0
        self._due_s = self._peak_due_s = time.monotonic() + USAGE_CHECK_MS / 1000

    def exceeded(self) -> str:
        """Return the error text of the limit that the processes exceed; empty if none, or if no check is due."""
        now_s, limits = time.monotonic(), self._limits
        if now_s < self._due_s:
            return ""
        self._due_s = now_s + USAGE_CHECK_MS / 1000
        table = _read_processes()
        parents = {pid: proc.parent for pid, proc in table.items()}
        roots = self._find_roots(parents) & table.keys()
        tree = {pid: table[pid] for pid in roots | descendants(roots, parents)}
        self._cpu_ms = sum(proc.cpu_ms for proc in tree.values()) + self._reaped_ms()
        if limits.processes and sum(proc.alive for proc in tree.values()) > limits.processes:
            return limits.process_count_error()
        if (used_bytes := self._memory_bytes(tree)) > self._max_bytes:
            by_request = self._max_bytes == self._requested_bytes
            return (
                memory_request_error(used_bytes, self._requested_bytes)
                if by_request
                else limits.memory_error()
            )
        return limits.cpu_error() if limits.cpu_ms and self._cpu_ms > limits.cpu_ms else ""

    def _memory_bytes(self, tree: Mapping[int, _Process]) -> int:
        """Return how much memory these processes use; 0 if that is within the limit and was not counted."""
        now_s, cpu_s = time.monotonic(), time.process_time()
        # This sum is quick to get and never too low, but it counts a page once for each process that shares it.
        may_exceed = sum(proc.memory_bytes for proc in tree.values()) > self._max_bytes
        if not may_exceed and now_s < self._peak_due_s:
            return 0
        used_bytes = sum(map(_pss_bytes, tree))
        if used_bytes > self._max_bytes:
            # If processes end during the count, the later ones have a larger share of pages that were counted already.
            used_bytes = min(used_bytes, sum(map(_pss_bytes, tree)))
        cost_s = time.process_time() - cpu_s
        if may_exceed:
            self._due_s = max(self._due_s, now_s + cost_s / _LIMIT_SHARE)
        self._peak_due_s = now_s + cost_s / _PEAK_SHARE
        self.peak_bytes = max(self.peak_bytes, used_bytes)
        return used_bytes

    def finish_call(self, pid: int) -> tuple[str, tuple[int, int]]:
        """End the measurement of an attempt in the interpreter with this process id, and begin the next one.

        Returns:
            What ``exceeded`` returns, and the peak memory and the CPU time of the attempt.
        """
        with suppress(OSError, KeyError):  # the interpreter has died, or a sandbox hides these files
            self._cpu_ms = max(self._cpu_ms, _parse(Path(f"/proc/{pid}/stat").read_bytes()).cpu_ms)
            sizes = _read_sizes(pid, "status")
            self.peak_bytes = max(self.peak_bytes, sizes[b"VmHWM"] - sizes[b"RssFile"])
            if sizes[b"VmRSS"] - sizes[b"RssFile"] > self._max_bytes:
                self._due_s = 0
            Path(f"/proc/{pid}/clear_refs").write_bytes(b"5")  # this resets VmHWM, the peak (proc(5))
        violation = self.exceeded() if not self._due_s else ""
        usage = self.peak_bytes, max(0, self._cpu_ms - self._reported_ms)
        self.peak_bytes, self._reported_ms = 0, self._cpu_ms
        return violation, usage


def _pss_bytes(pid: int) -> int:
    """Return the memory of a process, with its share of the pages that it has in common with others (PSS).

    Mapped files do not count, because the kernel drops their pages when it needs the memory.
    """
    with suppress(OSError, KeyError):
        sizes = _read_sizes(pid, "smaps_rollup")
        return sizes[b"Pss"] - sizes.get(b"Pss_File", 0)
    with suppress(OSError, KeyError):  # everybody may read this file, also if the process hides its pages
        sizes = _read_sizes(pid, "status")
        return sizes[b"VmRSS"] - sizes.get(b"RssFile", 0)
    return 0  # it has ended


def _read_sizes(pid: int, name: str) -> dict[bytes, int]:
    """Return the sizes in a file of ``/proc/PID``, in bytes."""
    matches = re.findall(rb"(?m)^(\w+):\s+(\d+) kB$", Path(f"/proc/{pid}/{name}").read_bytes())
    return {key: 1024 * int(kib) for key, kib in matches}


def sleeping_trees_cpu_ms(roots: Iterable[int]) -> dict[int, int]:
    """Return the CPU time of each process tree in which all threads wait.

    A tree is left out if any of its threads runs, is ready to run, waits for a disk, or is stopped by a signal: such a
    tree has not stalled.

    Args:
        roots: the first process of each tree.
    """
    table = _read_processes()
    parents = {pid: process.parent for pid, process in table.items()}
    trees = {root: {root, *descendants((root,), parents)} for root in roots if root in table}
    return {
        root: sum(table[pid].cpu_ms for pid in tree)
        for root, tree in trees.items()
        if all(_is_sleeping(pid) for pid in tree)
    }


def _is_sleeping(pid: int) -> bool:
    try:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with open(f"/proc/{pid}/task/{thread}/stat", "rb", buffering=0) as file:
                if parse_stat(file.read(1024))[0] in (b"R", b"D", b"T", b"t"):
                    return False
    except OSError:  # it has ended meanwhile, so it has not stalled
        return False
    return True


def _read_processes() -> dict[int, _Process]:
    return {pid: _parse(stat) for pid, stat in read_stats().items()}


def _parse(stat: bytes) -> _Process:
    fields = parse_stat(stat)
    ticks = sum(int(field) for field in fields[11:15])
    return _Process(int(fields[1]), is_alive(fields), ticks * _TICK_MS, int(fields[21]) * _PAGE_BYTES)
