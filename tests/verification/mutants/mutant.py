"""A mutant: a small patch that breaks one rule, and the checks that may detect it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

SIMULATOR = "simulator"
SOAK = "soak"
EXPLORATION = "exploration"
TESTS = "tests"
CHECKS = (TESTS, SOAK, SIMULATOR, EXPLORATION)
"""Checks in execution order, fastest first. The simulator spends minutes on a mutant that it misses."""


@dataclass(frozen=True)
class Edit:
    """A string that occurs exactly once in a file, and its replacement."""

    file: str
    old: str
    new: str


@dataclass(frozen=True)
class Mutant:
    """A patch that breaks one rule.

    Attributes:
        name: what the mutated code does.
        breaks: the rule that it violates.
        edits: the patch.
        checks: checks that may kill the mutant. Those that never run the patched code are omitted.
        tests: unit test files, for rules that no other check covers.
        focus: the simulator scenario (see ``sim.plan``); None for random plans.
    """

    name: str
    breaks: str
    edits: tuple[Edit, ...]
    checks: tuple[str, ...] = CHECKS
    tests: tuple[str, ...] = ()
    focus: str | None = None

    @property
    def file(self) -> str:
        """The first patched file."""
        return self.edits[0].file


class StalePatch(Exception):
    """The patch no longer applies to the code."""


def apply(mutant: Mutant, root: Path) -> None:
    """Patch the tree at ``root``. Raises ``StalePatch``."""
    for edit in mutant.edits:
        path = root / edit.file
        source = path.read_text("utf-8")
        count = source.count(edit.old)
        if count != 1:
            raise StalePatch(f"{mutant.name!r}: {edit.file} contains this text {count} times: {edit.old!r}")
        path.write_text(source.replace(edit.old, edit.new), "utf-8")


def disable_invariants(part: str) -> Edit:
    """Disable the invariants for one part of the Raft state (tests/raftd/raft/invariants.py).

    They would kill the mutant immediately. Without them, a check must detect its effect on the cluster.
    """
    return Edit("tests/raftd/raft/invariants.py", f"*_{part}_violations(state)", "*()")
