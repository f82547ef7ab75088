"""Simulator CLI, run by ``scripts/simulate``.

Exit codes: 0 if all seeds pass, 1 on an invariant violation, 2 on a usage error.
"""

from __future__ import annotations

import argparse
import sys
import traceback
from collections.abc import Iterable
from itertools import count

from tests.verification.sim.campaign import CampaignSummary, format_regression_test, run_seeds, shrink
from tests.verification.sim.plan import generate_plan
from tests.verification.sim.world import run

MAX_SHRUNK_SEEDS = 3


def main(argv: list[str]) -> int:
    """Run the command line and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/simulate",
        description="Simulate whole clusters with random faults, and check all invariants after every event.",
    )
    parser.add_argument(
        "--seeds",
        metavar="A:B[:STEP]",
        type=_parse_seeds,
        help="run the seeds A to B-1; without B, run until --for-s has passed",
    )
    parser.add_argument("--jobs", metavar="N", type=int, default=1, help="run the seeds in N processes")
    parser.add_argument("--for-s", metavar="S", type=float, help="start no new seed after this many seconds")
    parser.add_argument("--seed", metavar="N", type=int, help="run one seed and print its plan")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every event")
    options = parser.parse_args(argv)
    if options.seed is not None:
        return _run_seed(options.seed, trace=options.trace)
    if options.seeds is None or (options.seeds[1] is None and options.for_s is None):
        parser.error("choose the seeds: --seeds A:B, --seeds A: --for-s S, or --seed N")
    first, end, step = options.seeds
    seeds: Iterable[int] = count(first, step) if end is None else range(first, end, step)
    return _run_campaign(seeds, options.jobs, options.for_s)


def _parse_seeds(text: str) -> tuple[int, int | None, int]:
    first, colon, rest = text.partition(":")
    end, _, step = rest.partition(":")
    if not colon:
        raise argparse.ArgumentTypeError("expected A:B")
    return int(first), int(end) if end else None, int(step or 1)


def _run_seed(seed: int, *, trace: bool) -> int:
    outcome = run(generate_plan(seed), sink=print if trace else None)
    print(outcome.plan)
    summary = CampaignSummary()
    summary.add_run(seed, outcome)
    for line in summary.lines():
        print(line)
    print(f"trace hash {outcome.digest}")
    if outcome.failure is None:
        return 0
    print(f"seed {seed}: {outcome.failure}")
    traceback.print_exception(outcome.failure)
    print(_shrink_seed(seed))
    return 1


def _run_campaign(seeds: Iterable[int], jobs: int, for_s: float | None) -> int:
    def report(batch: CampaignSummary, total: CampaignSummary) -> None:
        for seed, failure in batch.failures.items():
            print(f"seed {seed}: {failure}", flush=True)
        if total.seed_count % 200 < batch.seed_count:
            print(f"{total.seed_count} seeds, {total.simulated_s / 3600:.2f} simulated hours", flush=True)

    summary = run_seeds(seeds, jobs, for_s, report)
    for line in summary.lines():
        print(line)
    for seed in sorted(summary.failures)[:MAX_SHRUNK_SEEDS]:
        print(f"seed {seed}: {summary.failures[seed]}")
        print(_shrink_seed(seed))
    return 1 if summary.failures else 0


def _shrink_seed(seed: int) -> str:
    plan = generate_plan(seed)
    failure = run(plan).failure
    if failure is None:
        return f"seed {seed} did not reproduce its failure"
    smallest = shrink(plan, failure.invariant)
    return format_regression_test(smallest, str(failure))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
