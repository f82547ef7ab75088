"""Detects the cores and memory available to this process. ``raftd.base.gpus`` detects its GPUs.

A cgroup, a Slurm allocation or an environment variable may allow less than the hardware offers; the lowest limit wins.
Missing files and variables impose no limit, so this also works on macOS.
"""

import math
import os
import re
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

from raftd.base.boot import read_boot_id

NVIDIA, AMD = "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
HIP, GPU_ORDINAL = "HIP_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL"
GPU_ORDER = "CUDA_DEVICE_ORDER"
GPU_VARIABLES = (NVIDIA, AMD, HIP, GPU_ORDINAL, GPU_ORDER)
"""Variables that select GPUs. AMD's HIP reads the first four, applying the others on top of ROCR_VISIBLE_DEVICES."""

THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "OPENCV_FOR_THREADS_NUM",
    "TF_NUM_INTRAOP_THREADS",
    "LOKY_MAX_CPU_COUNT",
)
"""The variables that size the thread pools of numeric libraries. Each defaults to the attempt's share of the cores.

OpenBLAS, MKL, BLIS, NumExpr and PyTorch fall back to ``OMP_NUM_THREADS``. Setting their own variables would override a
user's value for it. LightGBM's scikit-learn estimators ask joblib, which reads ``LOKY_MAX_CPU_COUNT``.
TensorFlow's inter-op pool is not limited: with one thread, a Python op that calls a compiled function deadlocks.
"""

OOM_GROUP_PROBLEM = (
    "sets memory.oom.group or OOMPolicy, so a task that runs out of memory stops the whole node"
)
OOM_GROUP_HINT = (
    "give every task --mem, or set the kubelet's singleProcessOOMKill or systemd's OOMPolicy=continue"
)
MEMORY_HIGH_PROBLEM = "sets memory.high, above which the node freezes and its tasks can outlive their lease"
MEMORY_HIGH_HINT = "replace systemd's MemoryHigh= with MemoryMax= (memory.max), or give every task --mem"
"""The warnings for ``find_oom_group`` and ``find_throttling_group``, shared by the node's log and ``doctor``."""

_OOM_KILLS = re.compile(r"^oom_kill (\d+)", re.MULTILINE)


def cores(root: Path = Path("/")) -> int:
    """Return the number of usable cores, rounding fractional quotas up. Tests override ``root``."""
    limits = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for group in _cgroups(root):
        match _read_limits(group / "cpu.max", group / "cpu.cfs_quota_us", group / "cpu.cfs_period_us"):
            case [quota_us, period_us]:
                limits.append(math.ceil(quota_us / period_us))
    return min(filter(None, (*limits, _slurm_cores())))


def memory_mib(root: Path = Path("/")) -> int:
    """Return the memory available to this process and its children."""
    limits = [_physical_bytes()]
    for group in _cgroups(root):
        limits += _read_limits(group / "memory.max", group / "memory.high", group / "memory.limit_in_bytes")
    slurm_mib = (
        _env_int("SLURM_MEM_PER_NODE")
        or _env_int("SLURM_MEM_PER_CPU") * _slurm_cores()
        or _env_int("SLURM_MEM_PER_GPU") * _env_int("SLURM_GPUS_ON_NODE")
    )
    return min(min(limits) >> 20, slurm_mib or 1 << 64)


def machine_id(root: Path = Path("/")) -> str:
    """Return an id that is equal for processes that compete for the same memory, or "" if it is unknown.

    It combines the kernel's boot id with the cgroup that sets the lowest hard limit, if any. The cgroup is identified
    by its inode, because its path differs between containers.
    """
    boot_id = read_boot_id(root)
    _, group = _find_hard_limit(root)
    inode = group.stat().st_ino if group else 0
    return f"{boot_id}/{inode}" if boot_id else ""


def find_oom_group(root: Path = Path("/")) -> Path | None:
    """Return the cgroup that the OOM killer kills as a whole if this process's children run out of memory, if any.

    The kernel looks for ``memory.oom.group`` from the victim's cgroup up to the one that ran out. The highest wins.
    """
    _, limiting_group = _find_hard_limit(root)
    oom_group = None
    for group in _cgroups(root):
        if _read_limits(group / "memory.oom.group") == [1]:
            oom_group = group
        if group == limiting_group:
            break
    return oom_group


def find_throttling_group(root: Path = Path("/")) -> Path | None:
    """Return the cgroup whose ``memory.high`` throttles this process before any hard limit is reached, if any."""
    lowest_bytes, _ = _find_hard_limit(root)
    throttling_group = None
    for group in _cgroups(root):
        for high_bytes in _read_limits(group / "memory.high"):
            if high_bytes < lowest_bytes:
                lowest_bytes, throttling_group = high_bytes, group
    return throttling_group


def _find_hard_limit(root: Path) -> tuple[int, Path | None]:
    """Return the lowest hard memory limit in bytes, and its cgroup. That is None if physical memory is the limit."""
    lowest_bytes, limiting_group = _physical_bytes(), None
    for group in _cgroups(root):
        for limit_bytes in _read_limits(group / "memory.max", group / "memory.limit_in_bytes"):
            if limit_bytes <= lowest_bytes:  # on a tie, the ancestor runs out first
                lowest_bytes, limiting_group = limit_bytes, group
    return lowest_bytes, limiting_group


def _physical_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def overhead_mib(slots: int, *, is_worker: bool) -> int:
    """Estimate the memory used by the node itself and its idle slots."""
    return (50 if is_worker else 100) + 11 * slots


def with_memory_label(labels: Mapping[str, str], reserved_mib: int = 0) -> dict[str, str]:
    """Return ``labels`` with the detected memory, less ``reserved_mib``, as the default for ``mem``."""
    return {"mem": f"{max(0, memory_mib() - reserved_mib)}M", **labels}


def _slurm_cores() -> int:
    return _env_int("SLURM_CPUS_ON_NODE") or _env_int("SLURM_CPUS_PER_TASK")


def _env_int(name: str) -> int:
    """Return an environment variable as an integer, or 0 if it is unset or invalid."""
    value = os.environ.get(name, "")
    return int(value) if value.isdecimal() else 0


def count_oom_kills(root: Path = Path("/")) -> int:
    """Return the number of OOM kills in this process's memory cgroup, or on the machine if it has none."""
    match = _OOM_KILLS.search(_read(find_oom_counter(root)))
    return int(match[1]) if match else 0


@cache
def find_oom_counter(root: Path = Path("/")) -> Path:
    """Return the file that `count_oom_kills` reads."""
    files = (group / name for group in _cgroups(root) for name in ("memory.events", "memory.oom_control"))
    return next((file for file in files if _OOM_KILLS.search(_read(file))), root / "proc/vmstat")


def _cgroups(root: Path) -> Iterator[Path]:
    """Yield the directories of this process's cgroups (v1 and v2) and their ancestors.

    Some may not exist: a container can have its cgroup mounted at the root while /proc reports the host's path.
    """
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        cgroup = Path(path.lstrip("/"))
        yield from (root / "sys/fs/cgroup" / controllers / group for group in (cgroup, *cgroup.parents))


def _read_limits(*files: Path) -> list[int]:
    """Return the integers in cgroup files, skipping ``max`` and ``-1`` (unlimited)."""
    return [int(token) for file in files for token in _read(file).split() if token.isdecimal()]


def _read(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes())
    except (FileNotFoundError, PermissionError):
        return ""
