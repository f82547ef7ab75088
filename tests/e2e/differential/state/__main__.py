"""Usage: python -m tests.e2e.differential.state COMMAND

show SEED          print a program, then run it and print its results and warnings
compare FIRST END  summarize these seeds by cause, for version 1.2.0 and this checkout
record             record the results of 1.2.0 for CI, after a change to the generator
"""

import sys

from tests.e2e.differential.state.programs import generate
from tests.e2e.differential.state.runs import (
    BASELINE,
    CI_SEEDS,
    record_baseline,
    run_on_cluster,
    run_on_pools,
)
from tests.e2e.differential.state.verdicts import find_regressions, judge, summarize


def show(seed: int) -> None:
    programs = [generate(seed)]
    print(*programs, "# results", sep="\n", flush=True)
    calls = judge(programs, run_on_pools(programs), run_on_cluster(programs))
    print(*calls, "# warnings", *calls[-1].warnings, sep="\n")


def compare(seeds: range) -> None:
    programs = list(map(generate, seeds))
    pools = run_on_pools(programs)
    baseline = judge(programs, pools, run_on_cluster(programs, BASELINE))
    print(f"# {BASELINE}", summarize(baseline), sep="\n", flush=True)
    calls = judge(programs, pools, run_on_cluster(programs))
    print("# this checkout", summarize(calls), "# regressions", *find_regressions(calls, baseline), sep="\n")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["show", seed]:
            show(int(seed))
        case ["compare", first, end]:
            compare(range(int(first), int(end)))
        case ["record"]:
            record_baseline(list(map(generate, CI_SEEDS)))
        case _:
            sys.exit(__doc__)
