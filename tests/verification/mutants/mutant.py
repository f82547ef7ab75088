"""A mutant: a small patch that breaks one rule, and the checks that may detect it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

SIMULATOR = "simulator"
SOAK = "soak"
EXPLORATION = "exploration"
TESTS = "tests"
CHECKS = (TESTS, SOAK, SIMULATOR, EXPLORATION)
"""The order in which checks run: the quickest first. The simulator needs minutes for a mutant that it misses."""


@dataclass(frozen=True)
class Edit:
    """A text that occurs exactly once in a file, and its replacement."""

    file: str
    old: str
    new: str


@dataclass(frozen=True)
class Mutant:
    """One broken rule.

    Attributes:
        name: what the broken code does.
        breaks: the correct rule.
        edits: the patch.
        checks: checks that may detect the broken rule. Checks that never run the patched code are left out.
        tests: unit test files, for rules that no other check covers.
        focus: problem area that the simulator's plans concentrate on (see ``sim.plan``); None for random plans.
    """

    name: str
    breaks: str
    edits: tuple[Edit, ...]
    checks: tuple[str, ...] = CHECKS
    tests: tuple[str, ...] = ()
    focus: str | None = None

    @property
    def file(self) -> str:
        """The file that the patch changes first."""
        return self.edits[0].file


class DoesNotApply(Exception):
    """The code has changed, so that the patch no longer applies."""


def apply(mutant: Mutant, root: Path) -> None:
    """Patch the tree at ``root``. Raises ``DoesNotApply``."""
    for edit in mutant.edits:
        path = root / edit.file
        source = path.read_text("utf-8")
        count = source.count(edit.old)
        if count != 1:
            raise DoesNotApply(f"{mutant.name!r}: {edit.file} contains this text {count} times: {edit.old!r}")
        path.write_text(source.replace(edit.old, edit.new), "utf-8")


def blind(part: str) -> Edit:
    """Disable the invariants for a part of the Raft state (tests/raftd/raft/invariants.py).

    They would detect the mutant at once. Without them, a check must notice what the mutant does to the cluster.
    """
    return Edit("tests/raftd/raft/invariants.py", f"*_broken_in_{part}(state)", "*()")
