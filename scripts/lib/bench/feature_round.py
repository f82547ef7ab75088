"""Runs one ``scripts/bench features`` round for one side, in a PID namespace that holds nothing else::

python -m scripts.lib.bench.feature_round SIDE ROW=SIZE...
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from scripts.lib.bench import processes
from scripts.lib.bench.feature_rows import ROWS, Row
from scripts.lib.bench.results import Figures
from scripts.lib.bench.rounds import save_figures
from scripts.lib.bench.systems import WORKERS, run_raftctl

ALTERNATIVE = "alternative"
"""The side that runs `Row.theirs`."""


def _run_script(script: str, directory: str, size: int) -> None:
    """Run a row's script. Raises CalledProcessError if any of its commands fails."""
    job = Path(directory).name.replace("_", "-")
    subprocess.run(
        ("bash", "-euo", "pipefail", "-c", script),
        cwd=directory,
        env={**os.environ, "N": str(size), "JOB": job},
        stdin=subprocess.DEVNULL,
        check=True,
    )


def _read_cpu_ms() -> float:
    return processes.cpu_ms(processes.list_pids(), with_reaped=True)


def time_row(row: Row, size: int, *, is_ours: bool) -> Figures:
    """Time one side of a row. Raises CalledProcessError if it fails, or if its result is wrong."""
    our_setup, script, our_check = (
        (row.our_setup, row.ours, row.our_check) if is_ours else ("", row.theirs, "")
    )
    with tempfile.TemporaryDirectory(prefix="row-", suffix="-job", dir=Path.cwd()) as directory:
        for step in filter(None, (row.setup, our_setup)):
            _run_script(step, directory, size)
        _run_script("sync -f .", directory, size)  # or the timed script would write its inputs back
        start_cpu_ms, start_s = _read_cpu_ms(), time.monotonic()
        _run_script(f"exec >printed\n{script}", directory, size)
        wall_ms, cpu_ms = 1000 * (time.monotonic() - start_s), _read_cpu_ms() - start_cpu_ms
        for step in filter(None, (row.check, our_check)):
            _run_script(step, directory, size)
    return {"size": size, "cpu_ms": round(cpu_ms), "wall_ms": round(wall_ms)}


def _start_cluster() -> None:
    """Start the cluster, and let every slot import the code that handles files."""
    run_raftctl("cluster", "up", "-n", str(WORKERS), "--slots", "1")
    Path("warm").mkdir()
    array = f"1-{2 * WORKERS}"
    run_raftctl("run", "--array", array, "--in", "warm", "--out", "{}", "sleep 0.1; mkdir {}")


def main(side: str, sizes: Sequence[str]) -> None:
    """Time the rows, and save each one's figures immediately. The cluster ends with the namespace."""
    if is_ours := side != ALTERNATIVE:
        _start_cluster()
    figures: Figures = {}
    for name, _, size in (argument.partition("=") for argument in sizes):
        try:
            figures[name] = time_row(ROWS[name], int(size), is_ours=is_ours)
        except subprocess.CalledProcessError:  # the remaining rows can still succeed
            traceback.print_exc(0)
        save_figures(figures)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
