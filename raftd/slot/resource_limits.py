"""Per-attempt resource limits: definitions, enforcement and error messages.

``UsageMonitor`` polls from the slot. It enforces memory limits for all attempts, and CPU and process limits for
programs and isolated kinds, which have their own process trees. Inside a shared interpreter, ``ProcessLimits`` caps CPU
time and file size for the duration of one attempt. raftd enforces the output limit itself.

These limits guard against accidents and are not a security boundary: a task has all the privileges of raftd's user.
"""

from __future__ import annotations

import errno
import gc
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

USAGE_POLL_MS = 200
"""The polling interval for attempts that have a limit."""

_LIMIT_CPU_BUDGET, _PEAK_CPU_BUDGET = 0.2, 0.01
"""The CPU budgets, as fractions of a core, for enforcing a memory limit and for sampling the peak below it.

Counting a process's pages costs about 30 ms per GiB.
"""

CPU_GRACE_S = 1
"""The CPU time that a task may use after ``LimitExceeded`` before the kernel kills it."""


class ResourceLimits(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An attempt's limits; 0 means unlimited. The node settings have the same names, prefixed with ``task_``.

    Attributes:
        cpu_ms: total CPU time.
        memory_bytes: combined memory of all its processes.
        file_bytes: size of any file that it writes.
        processes: concurrent processes. Applies only to programs and isolated kinds, which share no interpreter.
    """

    cpu_ms: int = 0
    memory_bytes: int = 0
    file_bytes: int = 0
    processes: int = 0

    def __bool__(self) -> bool:
        return self != NO_LIMITS

    def cpu_error(self) -> str:
        """Return the error message for the CPU limit."""
        return limit_error(self.cpu_ms, "ms of CPU time", "task_cpu_ms")

    def memory_error(self) -> str:
        """Return the error message for the memory limit."""
        return limit_error(self.memory_bytes, "bytes of memory", "task_memory_bytes")

    def file_error(self) -> str:
        """Return the error message for the file size limit."""
        return limit_error(self.file_bytes, "bytes per file", "task_file_bytes")

    def process_count_error(self) -> str:
        """Return the error message for the process limit."""
        return limit_error(self.processes, "concurrent processes", "task_processes")

    def error_for_exception(self, error: BaseException) -> str:
        """Return the message for the limit behind this exception chain, or "" if there is none."""
        seen: set[int] = set()
        cause: BaseException | None = error
        while cause is not None and id(cause) not in seen:
            seen.add(id(cause))
            if self.file_bytes and isinstance(cause, OSError) and cause.errno == errno.EFBIG:
                return self.file_error()
            cause = cause.__cause__ or cause.__context__
        return ""

    def error_for_signal(self, signum: int) -> str:
        """Return the message for the limit behind this fatal signal, or "" if there is none."""
        if self.cpu_ms and signum == signal.SIGXCPU:
            return self.cpu_error()
        if self.file_bytes and signum == signal.SIGXFSZ:
            return self.file_error()
        return ""

    def error_for_status(self, status: int) -> str:
        """Return the message for the limit behind this wait status, or "" if there is none.

        Shells report death by signal N as exit status 128 + N.
        """
        signum = status & 0x7F
        exit_status = status >> 8
        if not signum and exit_status > 128:
            signum = exit_status - 128
        return self.error_for_signal(signum) if signum else ""


NO_LIMITS = ResourceLimits()


def limit_error(limit: int, unit: str, setting: str) -> str:
    """Return the error message for an exceeded node limit."""
    return f"exceeded this node's limit of {limit} {unit} ({setting})"


def memory_request_error(used_bytes: int, requested_bytes: int) -> str:
    """Return the error message for an attempt that exceeded its memory request."""
    from raftd.scheduler.state.resources import MIB, format_memory, rounded_up  # slow to import

    used, requested = format_memory(used_bytes / MIB), format_memory(requested_bytes / MIB)
    suggested = format_memory(rounded_up(math.ceil(1.25 * used_bytes / MIB)))
    used = f"more than {used}" if used == requested else used
    return f"used {used}, requested {requested}, and may need more; try --mem {suggested}"


def describe_status(status: int | None, limits: ResourceLimits = NO_LIMITS) -> str:
    """Describe a wait status (None if unknown) and any limit that explains it. Return "" for success."""
    if status is None:
        return "unknown exit status: the process was reaped elsewhere"
    code = os.waitstatus_to_exitcode(status)
    if not code:
        return ""
    description = f"exit status {code}"
    if code < 0:
        try:
            name = f" ({signal.Signals(-code).name})"
        except ValueError:
            name = ""
        description = f"killed by signal {-code}{name}"
    violation = limits.error_for_status(status)
    return f"{description}: {violation}" if violation else description


def is_sigkill(status: int | None) -> bool:
    """Return whether the process, or the program that its shell ran, was killed by SIGKILL."""
    return shell_status(status) == 128 + signal.SIGKILL


def shell_status(status: int | None) -> int | None:
    """Convert a wait status to a shell-style exit status: 128 + N for signal N, or None if unknown."""
    if status is None:
        return None
    code = os.waitstatus_to_exitcode(status)
    return 128 - code if code < 0 else code


class ProcessLimits:
    """Applies an attempt's limits to the current process temporarily.

    Only soft rlimits are changed, because lowering a hard limit is irreversible. Child processes inherit the limits,
    and the kernel enforces them per process.

    Args:
        on_cpu: called in the main thread when the CPU limit is reached. It may raise.
    """

    def __init__(self, limits: ResourceLimits, on_cpu: Callable[[int, FrameType | None], None]) -> None:
        self._limits = limits
        self._on_cpu = on_cpu
        self._saved_rlimits: dict[int, tuple[int, int]] = {}

    def apply(self) -> None:
        """Lower the rlimits and arm the CPU timer."""
        limits = self._limits
        if limits.file_bytes:
            self._lower_rlimit(resource.RLIMIT_FSIZE, limits.file_bytes)
        if limits.cpu_ms:
            usage = resource.getrusage(resource.RUSAGE_SELF)
            cpu_limit_s = usage.ru_utime + usage.ru_stime + limits.cpu_ms / 1000
            # The timer interrupts the task right at the limit. RLIMIT_CPU, with its one-second resolution, is the
            # backstop for tasks that are stuck in native code or swallow the exception.
            self._lower_rlimit(resource.RLIMIT_CPU, math.ceil(cpu_limit_s) + CPU_GRACE_S)
            signal.signal(signal.SIGPROF, self._on_cpu)
            signal.setitimer(signal.ITIMER_PROF, limits.cpu_ms / 1000)

    def remove(self) -> None:
        """Disarm the CPU timer and restore the rlimits."""
        if self._limits.cpu_ms:
            signal.setitimer(signal.ITIMER_PROF, 0)
            signal.signal(signal.SIGPROF, signal.SIG_IGN)
        for rlimit in list(self._saved_rlimits):
            self._restore_rlimit(rlimit)

    @contextmanager
    def without_file_limit(self) -> Iterator[None]:
        """Suspend the file size limit for our own writes."""
        saved = self._saved_rlimits.get(resource.RLIMIT_FSIZE)
        if saved is None:
            yield
            return
        self._restore_rlimit(resource.RLIMIT_FSIZE)
        try:
            yield
        finally:
            self._lower_rlimit(resource.RLIMIT_FSIZE, self._limits.file_bytes)

    def _lower_rlimit(self, rlimit: int, soft: int) -> None:
        old_soft, hard = self._saved_rlimits[rlimit] = resource.getrlimit(rlimit)
        bounds = [bound for bound in (old_soft, hard) if bound != resource.RLIM_INFINITY]
        resource.setrlimit(rlimit, (min([soft, *bounds]), hard))

    def _restore_rlimit(self, rlimit: int) -> None:
        resource.setrlimit(rlimit, self._saved_rlimits.pop(rlimit))


class GarbageCollector:
    """Frees cyclic garbage between calls, so that it does not count against a later call's memory limit.

    Python triggers collections by object count, not size. A full collection costs far more than a short call, so one
    runs only after memory usage has grown by 2% of the limit.
    """

    def __init__(self) -> None:
        self._baseline_bytes = 0

    def collect_if_grown(self, limit_bytes: int) -> None:
        """Collect garbage if this process has grown since the last collection."""
        with suppress(OSError, KeyError):  # without /proc, the limit is not enforced either
            used_bytes = _read_sizes(os.getpid(), "status")[b"VmRSS"]
            self._baseline_bytes = min(self._baseline_bytes, used_bytes)
            if used_bytes - self._baseline_bytes > limit_bytes // 50:
                gc.collect()
                self._baseline_bytes = _read_sizes(os.getpid(), "status")[b"VmRSS"]


@dataclass(frozen=True, slots=True)
class _Process:
    parent: int
    alive: bool  # False for a zombie
    cpu_ms: int  # includes reaped children
    memory_bytes: int


class UsageMonitor:
    """Polls an attempt's process trees and checks their usage against its limits.

    The kernel offers unprivileged users no aggregate limit for a process tree, so the slot polls several times per
    second. An interpreter uses one monitor across attempts, since each may be shorter than the polling interval.

    Args:
        limits: the node's limits.
        requested_bytes: the task's memory request, or 0.
        find_roots: given the parent pids, returns the roots of the attempt's process trees.
        reaped_ms: returns the CPU time of processes that were reaped outside those trees.

    Attributes:
        peak_bytes: the highest memory usage sampled.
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
        self._next_check_s = self._next_sample_s = time.monotonic() + USAGE_POLL_MS / 1000

    def check_limits(self) -> str:
        """Return the error message for an exceeded limit, or "" if there is none or no check is due."""
        now_s, limits = time.monotonic(), self._limits
        if now_s < self._next_check_s:
            return ""
        self._next_check_s = now_s + USAGE_POLL_MS / 1000
        table = _read_processes()
        parents = {pid: proc.parent for pid, proc in table.items()}
        roots = self._find_roots(parents) & table.keys()
        tree = {pid: table[pid] for pid in roots | descendants(roots, parents)}
        self._cpu_ms = sum(proc.cpu_ms for proc in tree.values()) + self._reaped_ms()
        if limits.processes and sum(proc.alive for proc in tree.values()) > limits.processes:
            return limits.process_count_error()
        if (used := self._memory_bytes(tree)) > self._max_bytes:
            is_request = self._max_bytes == self._requested_bytes
            return memory_request_error(used, self._requested_bytes) if is_request else limits.memory_error()
        return limits.cpu_error() if limits.cpu_ms and self._cpu_ms > limits.cpu_ms else ""

    def _memory_bytes(self, tree: Mapping[int, _Process]) -> int:
        """Return the tree's memory usage, or 0 if it is within the limit and no sample is due."""
        now_s, cpu_s = time.monotonic(), time.process_time()
        # Total RSS is a cheap upper bound: it counts shared pages once per process.
        may_exceed = sum(proc.memory_bytes for proc in tree.values()) > self._max_bytes
        if not may_exceed and now_s < self._next_sample_s:
            return 0
        used_bytes = sum(map(_pss_bytes, tree))
        if used_bytes > self._max_bytes:
            # Confirm first: if processes exit mid-scan, the survivors' shares grow and pages are counted twice.
            used_bytes = min(used_bytes, sum(map(_pss_bytes, tree)))
        cost_s = time.process_time() - cpu_s
        if may_exceed:
            self._next_check_s = max(self._next_check_s, now_s + cost_s / _LIMIT_CPU_BUDGET)
        self._next_sample_s = now_s + cost_s / _PEAK_CPU_BUDGET
        self.peak_bytes = max(self.peak_bytes, used_bytes)
        return used_bytes

    def finish_call(self, pid: int) -> tuple[str, tuple[int, int]]:
        """Close the accounting period for an attempt in interpreter ``pid``, and start the next.

        Returns:
            The error message for an exceeded limit, if any, and the usage as ``(peak_bytes, cpu_ms)``.
        """
        with suppress(OSError, KeyError):  # the interpreter died, or a sandbox hides these files
            self._cpu_ms = max(self._cpu_ms, _parse_process(Path(f"/proc/{pid}/stat").read_bytes()).cpu_ms)
            sizes = _read_sizes(pid, "status")
            self.peak_bytes = max(self.peak_bytes, sizes[b"VmHWM"] - sizes[b"RssFile"])
            if sizes[b"VmRSS"] - sizes[b"RssFile"] > self._max_bytes:
                self._next_check_s = 0
            Path(f"/proc/{pid}/clear_refs").write_bytes(b"5")  # resets the peak, VmHWM (proc(5))
        violation = self.check_limits() if not self._next_check_s else ""
        usage = self.peak_bytes, max(0, self._cpu_ms - self._reported_ms)
        self.peak_bytes, self._reported_ms = 0, self._cpu_ms
        return violation, usage


def _pss_bytes(pid: int) -> int:
    """Return a process's proportional set size (PSS).

    File-backed pages are excluded, because the kernel can reclaim them under memory pressure.
    """
    with suppress(OSError, KeyError):
        sizes = _read_sizes(pid, "smaps_rollup")
        return sizes[b"Pss"] - sizes.get(b"Pss_File", 0)
    with suppress(OSError, KeyError):  # fall back to RSS, which is always world-readable
        sizes = _read_sizes(pid, "status")
        return sizes[b"VmRSS"] - sizes.get(b"RssFile", 0)
    return 0  # the process has exited


def _read_sizes(pid: int, name: str) -> dict[bytes, int]:
    """Parse the size fields of ``/proc/PID/NAME``, in bytes."""
    matches = re.findall(rb"(?m)^(\w+):\s+(\d+) kB$", Path(f"/proc/{pid}/{name}").read_bytes())
    return {key: 1024 * int(kib) for key, kib in matches}


def sleeping_trees_cpu_ms(roots: Iterable[int]) -> dict[int, int]:
    """Return the CPU time of each process tree whose threads are all sleeping, by root pid.

    A tree with a thread that is runnable, in disk wait or stopped by a signal is omitted, since it has not stalled.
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
    except OSError:  # it just exited, so it has not stalled
        return False
    return True


def _read_processes() -> dict[int, _Process]:
    return {pid: _parse_process(stat) for pid, stat in read_stats().items()}


def _parse_process(stat: bytes) -> _Process:
    fields = parse_stat(stat)
    ticks = sum(int(field) for field in fields[11:15])
    return _Process(int(fields[1]), is_alive(fields), ticks * _TICK_MS, int(fields[21]) * _PAGE_BYTES)
