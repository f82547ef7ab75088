"""Mutation testing CLI, run by ``scripts/mutants``.

Exit codes: 0 if every mutant was killed, 1 if one survived or a patch no longer applies, 2 on a usage error.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.verification.mutants.campaign import Campaign, Result
from tests.verification.mutants.catalogue import MUTANTS
from tests.verification.mutants.mutant import TESTS, Mutant

ROOT = Path(__file__).parents[3]
SEEDS = 100


def main(argv: list[str]) -> int:
    """Run the command line and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/mutants",
        description="Break one rule of the code at a time, in a copy of the code, and show which check detects it.",
    )
    parser.add_argument(
        "--only", metavar="NAME", action="append", help="only mutants whose name contains NAME"
    )
    parser.add_argument(
        "--seeds",
        metavar="N",
        type=int,
        default=SEEDS,
        help="maximum number of simulator seeds per mutant (%(default)s)",
    )
    parser.add_argument("--jobs", metavar="N", type=int, default=1, help="mutants to test in parallel")
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    parser.add_argument("--list", action="store_true", help="print the names of the mutants and exit")
    options = parser.parse_args(argv)

    mutants = [
        mutant for mutant in MUTANTS if not options.only or any(part in mutant.name for part in options.only)
    ]
    if not mutants:
        parser.error(f"no mutant has {options.only} in its name")
    if options.list:
        print("\n".join(mutant.name for mutant in mutants))
        return 0

    results = _run_campaign(mutants, options.jobs, options.seeds)
    if options.output == "json":
        print(json.dumps([_to_json(result) for result in results], indent=2))
    else:
        print("\n".join(_format_table(results)))
    return 0 if all(result.killed for result in results) else 1


def _run_campaign(mutants: Sequence[Mutant], jobs: int, seeds: int) -> list[Result]:
    count = 0

    def report(result: Result) -> None:
        nonlocal count
        count += 1
        print(
            f"{count}/{len(mutants)} {result.mutant.name}: {_format_verdict(result)}",
            file=sys.stderr,
            flush=True,
        )

    with tempfile.TemporaryDirectory(prefix="mutants-") as scratch:
        # On macOS, the temporary directory is behind a symlink, and the copied code compares real paths.
        return list(Campaign(ROOT, Path(scratch).resolve(), seeds).run(mutants, jobs, report))


def _format_verdict(result: Result) -> str:
    if result.problem:
        return f"{result.check} NOT TESTED: {result.problem}"
    if not result.killed:
        return "SURVIVED"
    return result.killed_by if result.check == TESTS else f"{result.check}: {result.killed_by}"


def _format_table(results: Sequence[Result]) -> Iterator[str]:
    yield "| mutant | file | rule that it breaks | killed by | seeds | s |"
    yield "|---|---|---|---|---:|---:|"
    for result in results:
        mutant = result.mutant
        # A pipe or newline would break the Markdown table.
        verdict = " ".join(_format_verdict(result).replace("|", "/").split())
        seeds = str(result.seed_count) if result.seed_count else ""
        yield f"| {mutant.name} | {mutant.file} | {mutant.breaks} | {verdict} | {seeds} | {result.duration_s:.0f} |"
    killed = sum(result.killed for result in results)
    yield ""
    yield f"{killed} of {len(results)} mutants were killed."


def _to_json(result: Result) -> dict[str, object]:
    return {
        "mutant": result.mutant.name,
        "file": result.mutant.file,
        "breaks": result.mutant.breaks,
        "killed": result.killed,
        "check": result.check,
        "by": result.killed_by,
        "message": result.message,
        "seeds": result.seed_count,
        "seconds": round(result.duration_s, 1),
        "problem": result.problem,
    }


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
