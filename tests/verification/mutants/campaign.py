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

from tests.verification.mutants.mutant import CHECKS, SIMULATOR, SOAK, TESTS, DoesNotApply, Mutant, apply

COPIED = ("raftd", "raftctl", "tests", "pyproject.toml")
SOAK_SEEDS_PER_SEED = 6
"""Soak test seeds (tests/raftd/raft/soak.py) that take as long as one simulator seed."""
HANGS = "HangsForEver"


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
    by: str = ""
    tried: int = 0
    took_s: float = 0.0
    message: str = ""
    problem: str = ""

    @property
    def killed(self) -> bool:
        """Whether the patch caused a check to fail."""
        return bool(self.check) and not self.problem


@dataclass(frozen=True)
class _Verdict:
    by: str | None
    tried: int
    message: str = ""
    mistake: str = ""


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
        self._base = scratch / "as-it-is"
        self._sound: dict[tuple[str, ...], bool] = {}
        self._lock = Lock()
        copy_tree(root, self._base)

    def run(self, mutants: Sequence[Mutant], jobs: int, report: Callable[[Result], None]) -> Iterator[Result]:
        """Test the mutants and yield their results in order. ``report`` is called as each one completes."""

        def one(mutant: Mutant) -> Result:
            began_s = time.monotonic()
            result = replace(self.try_one(mutant), took_s=time.monotonic() - began_s)
            with self._lock:
                report(result)
            return result

        with ThreadPoolExecutor(jobs) as pool:
            yield from pool.map(one, mutants)

    def try_one(self, mutant: Mutant) -> Result:
        """Apply one mutant to a copy, and run its checks until one fails."""
        tree = self._scratch / mutant.name.replace(" ", "-").replace("/", "-")
        copy_tree(self._base, tree)
        try:
            apply(mutant, tree)
            for edit in mutant.edits:
                compile((tree / edit.file).read_text("utf-8"), edit.file, "exec")
        except (DoesNotApply, SyntaxError) as error:
            return Result(mutant, problem=str(error))
        try:
            return self._look(mutant, tree)
        finally:
            shutil.rmtree(tree)

    def _look(self, mutant: Mutant, tree: Path) -> Result:
        for check in sorted(mutant.checks, key=CHECKS.index):
            if check == TESTS and not mutant.tests:
                continue
            words = self._words(mutant, check)
            verdict = _run(tree, words)
            if verdict.mistake:
                return Result(mutant, check, problem=verdict.mistake)
            if verdict.by is not None:
                tried = verdict.tried if check in (SIMULATOR, SOAK) else 0
                result = Result(mutant, check, verdict.by, tried, message=verdict.message)
                again = _same_again(words, verdict)
                if not self._is_sound(again):
                    return replace(result, problem="the check also fails without the patch")
                if check == TESTS and _run(tree, again).by is None:
                    return replace(result, problem=f"{verdict.by} does not fail every time")
                return result
        return Result(mutant)

    def _words(self, mutant: Mutant, check: str) -> tuple[str, ...]:
        if check == TESTS:
            return (check, "--", *mutant.tests)
        seeds = self._seeds * (SOAK_SEEDS_PER_SEED if check == SOAK else 1)
        focus = () if mutant.focus is None else (f"--focus={mutant.focus}",)
        return (check, "--seeds", "0", str(seeds), *focus)

    def _is_sound(self, words: tuple[str, ...]) -> bool:
        """Return whether the unmutated code passes the check with these arguments."""
        if words not in self._sound:
            self._sound[words] = _run(self._base, words).by is None
        return self._sound[words]


def _same_again(words: tuple[str, ...], verdict: _Verdict) -> tuple[str, ...]:
    """Return the arguments that rerun only the failed seed or test."""
    check, *rest = words
    if check == TESTS:
        return (check, "--", str(verdict.by))
    return (check, "--seeds", str(verdict.tried - 1), str(verdict.tried), *rest[3:])


def _run(tree: Path, words: Sequence[str]) -> _Verdict:
    """Run one check in a subprocess."""
    ran = subprocess.run(
        [sys.executable, "-m", "tests.verification.mutants.checks", *words],
        cwd=tree,
        env={**os.environ, "PYTHONPATH": str(tree)},
        capture_output=True,
        text=True,
        check=False,
    )
    lines = [json.loads(line) for line in ran.stdout.splitlines() if line.startswith('{"tried"')]
    last = lines[-1] if lines else {}
    if ran.returncode == 0 and "by" in last:
        return _Verdict(last["by"], last["tried"], last.get("message", ""))
    if "Timeout" in ran.stderr and last:
        return _Verdict(HANGS, last["tried"] + 1)
    return _Verdict(
        None, 0, mistake=last.get("mistake") or ran.stderr[-2000:] or f"it ended with {ran.returncode}"
    )


def copy_tree(root: Path, target: Path) -> None:
    """Copy what the checks need, including compiled modules, which stay valid for unpatched files."""
    target.mkdir(parents=True)
    for name in COPIED:
        if (root / name).is_dir():
            shutil.copytree(root / name, target / name)
        else:
            shutil.copy2(root / name, target / name)
