"""Command-line interface of ``scripts/bench``."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile

from scripts.lib.bench import clusters, leader, overload, peers, pool, release, state, steady

MEASUREMENTS = {
    one.__name__: one
    for one in (
        *(clusters.start, clusters.failover, clusters.idle, clusters.growth, clusters.render),
        *(state.placement, state.classes, state.snapshot, state.memory),
        *(leader.workers, leader.thousand, leader.watchers, leader.labels, leader.restart),
        overload.overload,
        pool.pool,
        release.release,
        steady.steady,
    )
}


def main() -> None:
    """Run the selected benchmarks in a temporary state directory."""
    names = "\n".join(f"  {name:<12} {one.__doc__}" for name, one in MEASUREMENTS.items())
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Measure how fast the project is on this machine. No running cluster is used or changed.\n"
        f"Without a NAME, all of these run, except the last:\n{names}\n\n"
        "`scripts/bench peers` compares the project with other systems, and writes docs/performance.md.\n"
        "`raftctl bench` measures a cluster that is already running.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="benchmarks to run")
    if sys.argv[1:2] == ["peers"]:
        peers.main(sys.argv[2:])
        return
    asked = parser.parse_args()
    unknown = [name for name in asked.names if name not in MEASUREMENTS]
    if unknown:
        parser.error(f"unknown benchmark: {unknown[0]}")
    with tempfile.TemporaryDirectory(prefix="bench") as home:
        os.environ["XDG_STATE_HOME"] = home
        for name in [name for name in os.environ if name.startswith("RAFTCTL_")]:
            del os.environ[name]
        for name in asked.names or list(MEASUREMENTS)[:-1]:
            MEASUREMENTS[name]()


if __name__ == "__main__":
    main()
