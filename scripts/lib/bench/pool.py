"""Compares ``raftctl pool slurm`` with a Slurm job array for short programs. Slurm runs in private namespaces."""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

from scripts.lib.bench.clusters import print_result, time_action
from tests.support.hosts import network
from tests.support.slurm import start_slurm

TIMEOUT_S = 3600.0


def bench_pool(programs: int = 2_000) -> None:
    """No-op programs on a pool of four allocations versus a Slurm job array."""
    if os.getuid() or not shutil.which("slurmctld"):
        print_result(
            "Slurm pool", "skipped", "requires root and Slurm, which `scripts/nightly slurm` installs"
        )
        return
    with tempfile.TemporaryDirectory() as scratch, network("c1", directory=Path(scratch)) as hosts:
        host = hosts["c1"]
        settings = start_slurm(host) + " RAFTCTL_JOIN_FILE=c1.join"

        def run(line: str) -> str:
            return host.run(f"set -e; {settings}; {line}", timeout_s=TIMEOUT_S)

        def run_as_array() -> None:
            # `sbatch --wait` polls with backoff, which would add up to 32 s.
            run(f"sbatch --array=1-{programs} --output=/dev/null --wrap true")
            run('while [ -n "$(squeue -h)" ]; do sleep 0.5; done')

        def run_on_pool() -> None:
            run(f"raftctl run -d --array 1-{programs} true")
            host.start(f"{settings}; exec raftctl pool slurm bench --max 4 --slots 4")
            run("raftctl wait j1")

        array_s = time_action(run_as_array)
        run("raftctl cluster prepare demo c1:7411")
        host.start("exec raftd run --join-file c1.join --slots 0")
        run("raftctl cluster wait --for healthy; raftctl cluster invite workers --role worker")
        pool_s = time_action(run_on_pool)
    print_result(
        f"{programs} programs as a Slurm job array",
        f"{array_s:.1f} s",
        "1 run, 16 at a time, default settings",
    )
    print_result(
        f"{programs} programs on a pool of 4 allocations",
        f"{pool_s:.1f} s",
        "1 run, including worker startup",
    )
    print_result("pool time / job array time", f"{pool_s / array_s:.3f}", "the goal is at most 0.1")
