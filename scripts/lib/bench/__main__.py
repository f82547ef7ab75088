"""Command-line interface of ``scripts/bench``."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile

from scripts.lib.bench import (
    clusters,
    leader,
    long_queue,
    overload,
    peers,
    pool,
    release,
    running_cluster,
    state,
    steady,
    workload_comparison,
)

BENCHMARKS = {
    benchmark.__name__.removeprefix("bench_"): benchmark
    for benchmark in (
        clusters.bench_start,
        clusters.bench_failover,
        clusters.bench_idle,
        clusters.bench_growth,
        clusters.bench_render,
        state.bench_placement,
        state.bench_classes,
        state.bench_snapshot,
        state.bench_memory,
        leader.bench_workers,
        leader.bench_thousand,
        leader.bench_watchers,
        leader.bench_labels,
        long_queue.bench_million,
        overload.bench_overload,
        pool.bench_pool,
        release.bench_release,
        steady.bench_steady,
    )
}


def main() -> None:
    """Run the selected benchmarks in a temporary state directory."""
    names = "\n".join(f"  {name:<12} {benchmark.__doc__}" for name, benchmark in BENCHMARKS.items())
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Measure how fast the project is on this machine, using temporary clusters.\n"
        f"Without a NAME, all of these run, except the last:\n{names}\n\n"
        "`scripts/bench peers` compares the project with other systems, and writes docs/performance.md.\n"
        "`scripts/bench peers workloads` does the same with real workloads instead of microbenchmarks.\n"
        "`scripts/bench cluster` measures a cluster that is already running.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="benchmarks to run")

    if sys.argv[1:3] == ["peers", "workloads"]:
        workload_comparison.main(sys.argv[3:])
        return
    if sys.argv[1:2] == ["peers"]:
        peers.main(sys.argv[2:])
        return
    if sys.argv[1:2] == ["cluster"]:
        running_cluster.main(sys.argv[2:])
        return

    options = parser.parse_args()
    unknown = [name for name in options.names if name not in BENCHMARKS]
    if unknown:
        parser.error(f"unknown benchmark: {unknown[0]}")
    with tempfile.TemporaryDirectory(prefix="bench") as home:
        os.environ.update(XDG_STATE_HOME=home, XDG_CONFIG_HOME=home)
        for name in [name for name in os.environ if name.startswith(("RAFTCTL_", "RAFTD_"))]:
            del os.environ[name]
        for name in options.names or list(BENCHMARKS)[:-1]:
            BENCHMARKS[name]()


if __name__ == "__main__":
    main()
