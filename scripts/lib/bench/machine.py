"""Describes the code and the machine that a benchmark runs on."""

from __future__ import annotations

import os
import platform
import subprocess
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

import raftd
from scripts.lib.bench.results import ROOT, Run

FSYNCS = 200


def start_run(rounds: int = 1, scale: float = 1.0) -> Run:
    """Return a run without figures."""
    commit = _query_product_code("log", "-1", "--format=%h")
    return Run(
        version=raftd.__version__,
        commit=f"{commit}-dirty" if _query_product_code("status", "--porcelain") else commit,
        machine=_describe_hardware(),
        date=datetime.now(UTC).date().isoformat(),
        rounds=rounds,
        scale=scale,
        busy_percent=_measure_busy_percent(),
        fsync_ms=round(median(_time_fsyncs_ms()), 3),
    )


def _query_product_code(*arguments: str) -> str:
    return subprocess.check_output(("git", *arguments, "--", "raftd", "raftctl"), cwd=ROOT, text=True).strip()


def _describe_hardware() -> str:
    models = [
        line.partition(":")[2] for line in _read_lines("/proc/cpuinfo") if line.startswith("model name")
    ]
    model = models[0].replace("(R)", "").strip() if models else platform.machine()
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return f"{os.cpu_count()} cores, {model}, {memory_gib:.0f} GiB"


def _measure_busy_percent() -> int:
    """Sample the CPU use of all cores. The load average would still count work that has finished."""

    def read_ticks() -> list[int]:
        return [int(field) for field in _read_lines("/proc/stat")[0].split()[1:6]]

    before = read_ticks()
    time.sleep(2)
    ticks = [new - old for new, old in zip(read_ticks(), before, strict=True)]
    return round(100 * sum(ticks[:3]) / sum(ticks))  # user, nice and system, but not idle and iowait


def _read_lines(path: str) -> list[str]:
    return Path(path).read_text(encoding="utf-8").splitlines()


def _time_fsyncs_ms() -> list[float]:
    """Return write + fdatasync latencies in the temporary directory, where the systems store their data."""
    times_ms = []
    block = b"x" * 4096
    with tempfile.TemporaryFile(buffering=0) as file:
        # Preallocate, as databases do, so that the timed writes change no file metadata.
        file.write(block * FSYNCS)
        os.fsync(file.fileno())
        file.seek(0)
        for _ in range(FSYNCS):
            start_s = time.monotonic()
            file.write(block)
            os.fdatasync(file.fileno())
            times_ms.append(1000 * (time.monotonic() - start_s))
    return times_ms
