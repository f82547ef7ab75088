"""Memory limits, usage measurement and exit statuses of attempts.

``UsageMonitor`` polls from the slot, and enforces the task's memory request and the node's ``task_memory_bytes``.
``UsageMeter`` measures the current usage for display, from raftd.

These limits guard against accidents and are not a security boundary: a task has all the privileges of raftd's user.
"""

from __future__ import annotations

import gc
import math
import os
import re
import signal
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raftd.slot.system.proc_table import descendants_in_order, parse_stat, read_stats
from raftd.slot.system.process_tree import ProcessTree
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.resources import MIB, format_memory, format_memory_request

_TICK_MS = 1000 // os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_PF_FORKNOEXEC = 0x40
"""The kernel's flag for a process that has not called exec since it was forked."""

USAGE_POLL_MS = 200
"""The polling interval for attempts that have a limit."""

_LIMIT_CPU_BUDGET, _PEAK_CPU_BUDGET = 0.2, 0.01
"""The CPU budgets, as fractions of a core, for enforcing a memory limit and for sampling the peak below it.

Counting a process's pages costs about 30 ms per GiB.
"""


def memory_request_reason(used_bytes: int, requested_bytes: int) -> Reason:
    """Return the failure reason for an attempt that exceeded its memory request."""
    used, requested = format_memory(used_bytes / MIB), format_memory_request(requested_bytes // MIB)
    used = f"more than {requested}" if used == format_memory(requested_bytes / MIB) else used
    text = f"used {used}, requested {requested}, and may need more"
    return Reason.of(ReasonCode.MEMORY_REQUEST_EXCEEDED, text, used_mib=math.ceil(used_bytes / MIB))


def status_reason(status: int | None) -> Reason | None:
    """Return the failure reason for a wait status (None if unknown), or None for success."""
    if status is None:
        return Reason.of(ReasonCode.EXIT_STATUS, "unknown exit status")
    code = os.waitstatus_to_exitcode(status)
    if not code:
        return None
    if code > 0:
        return Reason.of(ReasonCode.EXIT_STATUS, f"exit status {code}", status=code)
    try:
        text = f"killed by signal {-code} ({signal.Signals(-code).name})"
    except ValueError:
        text = f"killed by signal {-code}"
    return Reason.of(ReasonCode.KILLED_BY_SIGNAL, text, signal=-code)


def is_sigkill(status: int | None) -> bool:
    """Return whether the process, or the program that its shell ran, was killed by SIGKILL."""
    return shell_status(status) == 128 + signal.SIGKILL


def shell_status(status: int | None) -> int | None:
    """Convert a wait status to a shell-style exit status: 128 + N for signal N, or None if unknown."""
    if status is None:
        return None
    code = os.waitstatus_to_exitcode(status)
    return 128 - code if code < 0 else code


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
    cpu_ms: int  # includes reaped children
    memory_bytes: int
    has_called_exec: bool


class UsageMonitor:
    """Polls an attempt's process trees and checks their usage against its limits.

    The kernel offers unprivileged users no aggregate limit for a process tree, so the slot polls several times per
    second. An interpreter uses one monitor across attempts, since each may be shorter than the polling interval.

    Args:
        node_limit_bytes: the node's memory limit per task, or 0.
        requested_bytes: the task's memory request, or 0.

    Attributes:
        peak_bytes: the highest memory usage sampled.
    """

    def __init__(self, node_limit_bytes: int, requested_bytes: int, tree: ProcessTree) -> None:
        self.peak_bytes = 0
        self._requested_bytes = requested_bytes
        self._max_bytes = min(requested_bytes or math.inf, node_limit_bytes or math.inf)
        self._tree = tree
        self._cpu_ms = self._reported_ms = 0
        self._next_check_s = self._next_sample_s = time.monotonic() + USAGE_POLL_MS / 1000

    def check_limits(self) -> Reason | None:
        """Return the failure reason for an exceeded limit, or None if there is none or no check is due."""
        now_s = time.monotonic()
        if now_s < self._next_check_s:
            return None
        self._next_check_s = now_s + USAGE_POLL_MS / 1000
        tree = {pid: _parse_process(stat) for pid, stat in self._tree.poll().items()}
        self._cpu_ms = sum(proc.cpu_ms for proc in tree.values())
        if (used := self._memory_bytes(tree)) <= self._max_bytes:
            return None
        if self._max_bytes == self._requested_bytes:
            return memory_request_reason(used, self._requested_bytes)
        text = f"exceeded this node's limit of {self._max_bytes} bytes of memory (task_memory_bytes)"
        return Reason.of(ReasonCode.MEMORY_LIMIT_EXCEEDED, text)

    def _memory_bytes(self, tree: Mapping[int, _Process]) -> int:
        """Return the tree's memory usage, or 0 if it is within the limit and no sample is due."""
        now_s, cpu_s = time.monotonic(), time.process_time()
        # Total RSS is a cheap upper bound: it counts shared pages once per process.
        may_exceed = sum(proc.memory_bytes for proc in tree.values()) > self._max_bytes
        if not may_exceed and now_s < self._next_sample_s:
            return 0
        used_bytes = _tree_memory_bytes(tree, confirm_above_bytes=min(self.peak_bytes, self._max_bytes))
        cost_s = time.process_time() - cpu_s
        if may_exceed:
            self._next_check_s = max(self._next_check_s, now_s + cost_s / _LIMIT_CPU_BUDGET)
        self._next_sample_s = now_s + cost_s / _PEAK_CPU_BUDGET
        self.peak_bytes = max(self.peak_bytes, used_bytes)
        return used_bytes

    def finish_call(self, pid: int) -> tuple[Reason | None, tuple[int, int]]:
        """Close the accounting period for an attempt in interpreter ``pid``, and start the next.

        Returns:
            The error message for an exceeded limit, if any, and the usage as ``(peak_bytes, cpu_ms)``.
        """
        with suppress(OSError, KeyError):  # the interpreter died, or a sandbox hides these files
            self._cpu_ms = max(self._cpu_ms, _parse_process(Path(f"/proc/{pid}/stat").read_bytes()).cpu_ms)
            sizes = _read_sizes(pid, "status")
            if sizes[b"VmRSS"] - sizes[b"RssFile"] > self._max_bytes:
                self._next_check_s = 0
            Path(f"/proc/{pid}/clear_refs").write_bytes(b"5")  # resets the peak, VmHWM (proc(5))
            # Not reached if /proc is read-only, where the peak may be an earlier call's.
            self.peak_bytes = max(self.peak_bytes, sizes[b"VmHWM"] - sizes[b"RssFile"])
        violation = self.check_limits() if not self._next_check_s else None
        usage = self.peak_bytes, max(0, self._cpu_ms - self._reported_ms)
        self.peak_bytes, self._reported_ms = 0, self._cpu_ms
        return violation, usage


@dataclass(frozen=True, slots=True)
class SlotProcesses:
    """A slot process, and its interpreters that do not belong to the running attempt."""

    pid: int
    idle_pids: Collection[int] = ()


def read_trees(slots: Collection[SlotProcesses]) -> dict[int, dict[int, _Process]]:
    """Return the processes of each slot's running attempt, by slot pid. All are empty without /proc."""
    table = {pid: _parse_process(stat) for pid, stat in read_stats().items()}
    idle_pids = {pid for slot in slots for pid in slot.idle_pids}
    parents = {pid: process.parent for pid, process in table.items() if pid not in idle_pids}
    trees: dict[int, dict[int, _Process]] = {slot.pid: {} for slot in slots}
    slot_of = {pid: pid for pid in trees}
    for pid in descendants_in_order(trees, parents):
        slot_of[pid] = slot_of[parents[pid]]
        trees[slot_of[pid]][pid] = table[pid]
    return trees


class UsageMeter:
    """Derives one attempt's current usage from successive results of ``read_trees``."""

    def __init__(self) -> None:
        self._measured_at_ms: int | None = None
        self._cpu_ms = self._tree_bytes = 0
        self._next_count_ms = 0.0

    def measure(self, tree: Mapping[int, _Process], now_ms: int) -> tuple[int, int] | None:
        """Return ``(milli_cores, memory_bytes)``, or None if unknown. CPU usage is the mean since the last call."""
        if not tree:
            return None
        previous_at_ms, previous_cpu_ms = self._measured_at_ms, self._cpu_ms
        self._measured_at_ms, self._cpu_ms = now_ms, sum(process.cpu_ms for process in tree.values())
        # The total drops when the slot reaps an orphan.
        if previous_at_ms is None or now_ms <= previous_at_ms or self._cpu_ms < previous_cpu_ms:
            return None
        milli_cores = 1000 * (self._cpu_ms - previous_cpu_ms) // (now_ms - previous_at_ms)
        return milli_cores, self._memory_bytes(tree, now_ms)

    def _memory_bytes(self, tree: Mapping[int, _Process], now_ms: int) -> int:
        if len(tree) == 1:  # no page is counted twice, so the cheap measure suffices
            return _rss_bytes(*tree)
        if now_ms >= self._next_count_ms:
            started_s = time.thread_time()
            self._tree_bytes = _tree_memory_bytes(tree, confirm_above_bytes=self._tree_bytes)
            self._next_count_ms = now_ms + 1000 * (time.thread_time() - started_s) / _PEAK_CPU_BUDGET
        return self._tree_bytes


def _tree_memory_bytes(tree: Mapping[int, _Process], confirm_above_bytes: float) -> int:
    """Return a process tree's memory usage, counting shared pages once."""
    return total_pss_bytes(tree.keys() - _vfork_children(tree), confirm_above_bytes, _pss_bytes)


def total_pss_bytes(pids: Collection[int], confirm_above_bytes: float, read_pss: Callable[[int], int]) -> int:
    """Sum the proportional set sizes of processes that may exit meanwhile.

    If a process exits after it was read, its share passes to the others and is counted twice. A total that exceeds
    ``confirm_above_bytes`` therefore takes a second scan, and each process's smaller reading. That counts only
    processes that survived the first scan. The smaller total would not suffice, because exits can inflate both.
    """
    sizes = {pid: read_pss(pid) for pid in pids}
    if len(sizes) > 1 and sum(sizes.values()) > confirm_above_bytes:
        sizes = {pid: min(size, read_pss(pid)) for pid, size in sizes.items()}
    return sum(sizes.values())


def _vfork_children(tree: Mapping[int, _Process]) -> set[int]:
    """Return the processes between vfork and exec, which report all of their parent's memory as their own.

    ``subprocess`` and ``posix_spawn`` use vfork. The exact test, kcmp(2), is often blocked in containers, so look for a
    child that has barely run and whose parent is suspended. An idle fork also matches while its parent waits for a
    disk, which can only make that sample too low.
    """
    new_forks = {
        pid: proc.parent for pid, proc in tree.items() if not proc.has_called_exec and not proc.cpu_ms
    }
    suspended = set(filter(_has_uninterruptible_thread, set(new_forks.values())))
    return {pid for pid, parent in new_forks.items() if parent in suspended}


def _has_uninterruptible_thread(pid: int) -> bool:
    return any(parse_stat(stat)[0] == b"D" for stat in read_stats(f"/proc/{pid}/task").values())


def _pss_bytes(pid: int) -> int:
    """Return a process's proportional set size (PSS).

    File-backed pages are excluded, because the kernel can reclaim them under memory pressure.
    """
    with suppress(OSError, KeyError):
        sizes = _read_sizes(pid, "smaps_rollup")
        if b"Pss_File" not in sizes:  # before Linux 5.3, there are only these two upper bounds
            return min(sizes[b"Pss"], _rss_bytes(pid))
        return sizes[b"Pss"] - sizes[b"Pss_File"]
    return _rss_bytes(pid)  # always world-readable


def _rss_bytes(pid: int) -> int:
    """Return a process's resident set size (RSS), excluding file-backed pages."""
    with suppress(OSError, KeyError):
        sizes = _read_sizes(pid, "status")
        return sizes[b"VmRSS"] - sizes.get(b"RssFile", 0)
    return 0  # the process has exited


def _read_sizes(pid: int, name: str) -> dict[bytes, int]:
    """Parse the size fields of ``/proc/PID/NAME``, in bytes."""
    matches = re.findall(rb"(?m)^(\w+):\s+(\d+) kB$", Path(f"/proc/{pid}/{name}").read_bytes())
    return {key: 1024 * int(kib) for key, kib in matches}


def _parse_process(stat: bytes) -> _Process:
    fields = parse_stat(stat)
    ticks = sum(int(field) for field in fields[11:15])
    return _Process(
        parent=int(fields[1]),
        cpu_ms=ticks * _TICK_MS,
        memory_bytes=int(fields[21]) * _PAGE_BYTES,
        has_called_exec=not int(fields[6]) & _PF_FORKNOEXEC,
    )
