"""Count the bytecodes for a call, a program and a commit in a simulated cluster, and compare them with the budget."""

from __future__ import annotations

import argparse
import sys

from tests.verification.budget import measurement
from tests.verification.budget.measurement import ROLES, WORKLOADS


def main() -> str | None:
    """Print the cost table. Return an error message on failure."""
    parser = argparse.ArgumentParser("scripts/budget", description=__doc__)
    parser.add_argument(
        "workloads", nargs="*", metavar="WORKLOAD", help=f"workloads to measure: {', '.join(WORKLOADS)}"
    )
    parser.add_argument("--top", type=int, default=5, metavar="N", help="show N functions for each workload")
    parser.add_argument("--against", metavar="CODE", help="compare with this git revision or checkout")
    parser.add_argument("--save", action="store_true", help="make the measurements the new budget")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(WORKLOADS):
        parser.error(f"unknown workload: {min(unknown)}")
    if options.save and sys.version_info[:2] != measurement.BUDGET_PYTHON:
        parser.error(
            "the budget is for Python {}.{}; choose it with PYTHON=...".format(*measurement.BUDGET_PYTHON)
        )

    try:
        costs = measurement.measure(options.workloads or WORKLOADS)
        before = measurement.measure(costs, options.against) if options.against else {}
        baselines = {name: cost.bytecodes() for name, cost in before.items()} or measurement.read_budget()
    except measurement.MeasurementError as error:
        return str(error)

    headers = (*ROLES, "sum", "before" if before else "budget", "change", "messages", "fsyncs")
    print(f"{'bytecodes per':<27}", *(f"{header:>9}" for header in headers))
    for name, cost in costs.items():
        baseline = baselines.get(name, cost.bytecodes())
        cells = (f"{value:9,.0f}" for value in (*map(cost.bytecodes, ROLES), cost.bytecodes(), baseline))
        change = cost.bytecodes() / baseline - 1
        print(f"{WORKLOADS[name][1]:<27}", *cells, f"{change:+9.1%} {cost.messages:9.2f} {cost.fsyncs:9.2f}")
        for line in measurement.format_top_functions(cost, before.get(name), options.top):
            print(line)

    if not options.workloads:
        for name, count in measurement.count_hashes().items():
            print(f"each byte of a large {name} is hashed {count:g} times")
    if options.save:
        measurement.write_budget(costs)
    return None


sys.exit(main())
