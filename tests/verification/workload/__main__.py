"""Workload CLI, run by ``scripts/workload``.

Exit codes: 0 if all checks pass, 1 if one fails, 2 on a usage error.
"""

from __future__ import annotations

import argparse
import secrets
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from tests.support.process_cluster import ProcessCluster, show_logs, tear_down
from tests.verification.workload.job import JobPlan, JobReport, run_job
from tests.verification.workload.mixed import CONFIG, MixedReport, MixedRun
from tests.verification.workload.run import PLUGIN, Plan, Report, audit_saved_run, run

R = TypeVar("R", Report, JobReport, MixedReport)


def main(argv: list[str]) -> int:
    """Run the command line and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/workload",
        description="Run clients on a real five-node cluster while nodes are killed, frozen and partitioned.",
    )
    parser.add_argument("--seed", metavar="N", type=int, help="random seed (default: generated and printed)")
    parser.add_argument(
        "--for-s",
        metavar="S",
        type=float,
        default=120.0,
        help="duration of the faults in seconds (default: 120)",
    )
    parser.add_argument("--clients", metavar="N", type=int, default=8, help="number of clients (default: 8)")
    parser.add_argument("--keep", metavar="DIR", type=Path, help="directory for history and ledger")
    parser.add_argument(
        "--audit", metavar="DIR", type=Path, help="only repeat the audit of the run in this directory"
    )
    parser.add_argument(
        "--job",
        action="store_true",
        help="run a large job and a graph instead, and check progress and explanations",
    )
    parser.add_argument(
        "--mixed",
        action="store_true",
        help="run the mixed workload instead, and also replace members and delete disks",
    )
    parser.add_argument(
        "--retention-s",
        metavar="S",
        type=int,
        default=300,
        help="with --mixed: keep tasks, blobs and request ids this long (default: 300, at least 60)",
    )
    options = parser.parse_args(argv)
    if options.job:
        directory = (options.keep or Path(tempfile.mkdtemp(prefix="workload-"))).resolve()
        report: Report | JobReport | MixedReport = _run_on_new_cluster(
            lambda cluster: run_job(JobPlan(), cluster, directory)
        )
    elif options.audit is not None:
        report = audit_saved_run(options.audit)
    else:
        seed = options.seed if options.seed is not None else secrets.randbelow(1_000_000)
        directory = options.keep or Path(tempfile.mkdtemp(prefix="workload-"))
        print(f"seed {seed}; history and ledger: {directory}", flush=True)
        if options.mixed:
            arguments = (directory.resolve(), seed, options.for_s, options.retention_s)
            report = _run_on_new_cluster(
                lambda cluster: MixedRun(cluster, *arguments).run(), "--workers", "1", config=CONFIG
            )
        else:
            plan = Plan(seed, options.for_s, options.clients, with_map=True)
            report = _run_on_new_cluster(lambda cluster: run(plan, cluster, directory.resolve()))
    print(report)
    return 1 if report.failures else 0


def _run_on_new_cluster(workload: Callable[[ProcessCluster], R], *options: str, config: str = "") -> R:
    with tempfile.TemporaryDirectory(prefix="wl-") as scratch:
        home = Path(scratch)
        cluster = ProcessCluster("workload", home, (PLUGIN,))
        passed = False
        if config:
            (home / "nodes.toml").write_text(config)
            options += ("--config", str(home / "nodes.toml"))
        try:
            cluster.run("cluster", "up", "-n", "5", "--slots", "2", "--timeout", "80s", *options)
            # With the default limit, `map` calls would evict the audited tasks.
            cluster.run("settings", "max_finished_tasks=1000000")
            report = workload(cluster)
            passed = not report.failures
            return report
        finally:
            if not passed:
                show_logs(home)
            tear_down(home)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
