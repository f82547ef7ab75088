"""Count the bytecodes for a call, a program and a commit in a simulated cluster, and compare them with the budget."""

from __future__ import annotations

import argparse
import sys

from tests.verification.budget import figures
from tests.verification.budget.figures import ROLES, WORKS


def main() -> str | None:
    """Print the cost table. Return an error message on failure."""
    parser = argparse.ArgumentParser("scripts/budget", description=__doc__)
    parser.add_argument("works", nargs="*", metavar="WORK", help=f"only some of: {', '.join(WORKS)}")
    parser.add_argument("--top", type=int, default=5, metavar="N", help="show N functions for each work")
    parser.add_argument("--against", metavar="CODE", help="compare with this git revision or checkout")
    parser.add_argument("--save", action="store_true", help="make the figures the new budget")
    options = parser.parse_args()
    if unknown := set(options.works) - set(WORKS):
        parser.error(f"there is no work {min(unknown)}")
    if options.save and sys.version_info[:2] != figures.BUDGET_PYTHON:
        parser.error(
            "the budget is for Python {}.{}; choose it with PYTHON=...".format(*figures.BUDGET_PYTHON)
        )
    try:
        costs = figures.count(options.works or WORKS)
        before = figures.count(costs, options.against) if options.against else {}
        earlier = {name: cost.bytecodes() for name, cost in before.items()} or figures.read_budget()
    except figures.NotCounted as error:
        return str(error)
    heads = (*ROLES, "sum", "before" if before else "budget", "change", "messages", "fsyncs")
    print(f"{'bytecodes for':<27}", *(f"{head:>9}" for head in heads))
    for name, cost in costs.items():
        old = earlier.get(name, cost.bytecodes())
        large = (f"{one:9,.0f}" for one in (*map(cost.bytecodes, ROLES), cost.bytecodes(), old))
        change = cost.bytecodes() / old - 1
        print(f"{WORKS[name][1]:<27}", *large, f"{change:+9.1%} {cost.messages:9.2f} {cost.fsyncs:9.2f}")
        for line in figures.changes(cost, before.get(name), options.top):
            print(line)
    for name, count in ({} if options.works else figures.count_hashes()).items():
        print(f"each byte of a large {name} is hashed {count:g} times")
    if options.save:
        figures.write_budget(costs)
    return None


sys.exit(main())
