"""Runs each mutant's checks, in a private copy of the source tree, until one fails."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Lock

from tests.verification.mutants.mutant import CHECKS, SIMULATOR, SOAK, TESTS, Mutant, StalePatch, apply

COPIED_PATHS = ("raftd", "raftctl", "tests", "pyproject.toml")
SOAK_SEEDS_PER_SEED = 6
"""Soak test seeds (tests/raftd/raft/soak.py) that take as long as one simulator seed."""
HANGS = "Timeout"


@dataclass(frozen=True)
class Result:
    """Result for one mutant.

    Attributes:
        check: the check that killed the mutant; empty if it survived.
        killed_by: the invariant or test that failed.
        seed_count: seeds run by that check; 0 if it uses none.
        message: the failure message.
        problem: why there is no verdict, such as a patch that does not apply or is invalid.
    """

    mutant: Mutant
    check: str = ""
    killed_by: str = ""
    seed_count: int = 0
    duration_s: float = 0.0
    message: str = ""
    problem: str = ""

    @property
    def killed(self) -> bool:
        """Whether the patch caused a check to fail."""
        return bool(self.check) and not self.problem


@dataclass(frozen=True)
class _Verdict:
    killed_by: str | None
    seed_count: int
    message: str = ""
    error: str = ""


class Campaign:
    """Tests mutants against one source tree.

    Args:
        root: the source tree; never modified.
        scratch: an empty directory for the patched copies.
        seeds: maximum number of simulator seeds. The faster soak test runs proportionally more.
    """

    def __init__(self, root: Path, scratch: Path, seeds: int) -> None:
        self._scratch = scratch
        self._seeds = seeds
        self._base = scratch / "baseline"
        self._baseline_results: dict[tuple[str, ...], bool] = {}
        self._lock = Lock()
        copy_tree(root, self._base)

    def run(self, mutants: Sequence[Mutant], jobs: int, report: Callable[[Result], None]) -> Iterator[Result]:
        """Test the mutants and yield their results in order. ``report`` is called as each one completes."""

        def run_timed(mutant: Mutant) -> Result:
            started_s = time.monotonic()
            result = replace(self.run_mutant(mutant), duration_s=time.monotonic() - started_s)
            with self._lock:
                report(result)
            return result

        with ThreadPoolExecutor(jobs) as pool:
            yield from pool.map(run_timed, mutants)

    def run_mutant(self, mutant: Mutant) -> Result:
        """Apply one mutant to a copy, and run its checks until one fails."""
        tree = self._scratch / mutant.name.replace(" ", "-").replace("/", "-")
        copy_tree(self._base, tree)
        try:
            apply(mutant, tree)
            for edit in mutant.edits:
                compile((tree / edit.file).read_text("utf-8"), edit.file, "exec")
        except (StalePatch, SyntaxError) as error:
            return Result(mutant, problem=str(error))
        try:
            return self._run_checks(mutant, tree)
        finally:
            shutil.rmtree(tree)

    def _run_checks(self, mutant: Mutant, tree: Path) -> Result:
        for check in sorted(mutant.checks, key=CHECKS.index):
            if check == TESTS and not mutant.tests:
                continue
            argv = self._build_argv(mutant, check)
            verdict = _run_check(tree, argv)
            if verdict.error:
                return Result(mutant, check, problem=verdict.error)
            if verdict.killed_by is not None:
                seed_count = verdict.seed_count if check in (SIMULATOR, SOAK) else 0
                result = Result(mutant, check, verdict.killed_by, seed_count, message=verdict.message)
                rerun_argv = _build_rerun_argv(argv, verdict)
                if not self._passes_unpatched(rerun_argv):
                    return replace(result, problem="the check also fails without the patch")
                if check == TESTS and _run_check(tree, rerun_argv).killed_by is None:
                    return replace(result, problem=f"{verdict.killed_by} does not fail every time")
                return result
        return Result(mutant)

    def _build_argv(self, mutant: Mutant, check: str) -> tuple[str, ...]:
        if check == TESTS:
            return (check, "--", *mutant.tests)
        seeds = self._seeds * (SOAK_SEEDS_PER_SEED if check == SOAK else 1)
        focus = () if mutant.focus is None else (f"--focus={mutant.focus}",)
        return (check, "--seeds", "0", str(seeds), *focus)

    def _passes_unpatched(self, argv: tuple[str, ...]) -> bool:
        """Return whether the unmutated code passes the check with these arguments."""
        if argv not in self._baseline_results:
            self._baseline_results[argv] = _run_check(self._base, argv).killed_by is None
        return self._baseline_results[argv]


def _build_rerun_argv(argv: tuple[str, ...], verdict: _Verdict) -> tuple[str, ...]:
    """Return the arguments that rerun only the failed seed or test."""
    check, *rest = argv
    if check == TESTS:
        return (check, "--", str(verdict.killed_by))
    return (check, "--seeds", str(verdict.seed_count - 1), str(verdict.seed_count), *rest[3:])


def _run_check(tree: Path, argv: Sequence[str]) -> _Verdict:
    """Run one check in a subprocess."""
    process = subprocess.run(
        [sys.executable, "-m", "tests.verification.mutants.checks", *argv],
        cwd=tree,
        env={**os.environ, "PYTHONPATH": str(tree)},
        capture_output=True,
        text=True,
        check=False,
    )
    lines = [json.loads(line) for line in process.stdout.splitlines() if line.startswith('{"tried"')]
    last = lines[-1] if lines else {}
    if process.returncode == 0 and "by" in last:
        return _Verdict(last["by"], last["tried"], last.get("message", ""))
    if "Timeout" in process.stderr and last:
        return _Verdict(HANGS, last["tried"] + 1)
    return _Verdict(
        None, 0, error=last.get("patch_error") or process.stderr[-2000:] or f"exit code {process.returncode}"
    )


def copy_tree(root: Path, target: Path) -> None:
    """Copy what the checks need, including compiled modules, which stay valid for unpatched files."""
    target.mkdir(parents=True)
    for name in COPIED_PATHS:
        if (root / name).is_dir():
            shutil.copytree(root / name, target / name)
        else:
            shutil.copy2(root / name, target / name)
