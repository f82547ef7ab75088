"""Tests that every mutant's patch still applies, and that ``Campaign`` reaches the right verdicts.

``scripts/mutants`` runs all mutants. Tests that run one are marked `nightly`, because each checks a copy of the tree.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.verification.mutants.__main__ import SEEDS
from tests.verification.mutants.campaign import Campaign, Result, copy_tree
from tests.verification.mutants.catalogue import MUTANTS
from tests.verification.mutants.mutant import (
    EXPLORATION,
    SIMULATOR,
    SOAK,
    TESTS,
    Edit,
    Mutant,
    StalePatch,
    apply,
)

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def campaign(tmp_path_factory: pytest.TempPathFactory) -> Campaign:
    return Campaign(ROOT, tmp_path_factory.mktemp("mutants"), SEEDS)


def find_mutant(name: str) -> Mutant:
    return next(mutant for mutant in MUTANTS if mutant.name == name)


def test_every_patch_applies_and_gives_valid_code(tmp_path: Path) -> None:
    wrong = []
    for mutant in MUTANTS:
        for edit in mutant.edits:
            copy = tmp_path / edit.file
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text((ROOT / edit.file).read_text("utf-8"), "utf-8")
        try:
            apply(mutant, tmp_path)
            for edit in mutant.edits:
                compile((tmp_path / edit.file).read_text("utf-8"), edit.file, "exec")
        except (StalePatch, SyntaxError) as error:
            wrong.append(f"{mutant.name}: {error}")
    assert not wrong, "update these patches, or remove them if their rule no longer exists:\n" + "\n".join(
        wrong
    )


def test_every_mutant_has_a_unique_name_and_a_check_that_can_detect_it() -> None:
    names = [mutant.name for mutant in MUTANTS]
    assert len(set(names)) == len(names) >= 40
    for mutant in MUTANTS:
        assert mutant.checks, mutant.name
        assert mutant.tests or mutant.checks != (TESTS,), mutant.name
        assert all((ROOT / path).is_file() for path in mutant.tests), mutant.name


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("name", "check", "by"),
    [
        ("skip an fsync", SIMULATOR, "DurableBeforeSend"),
        # Without a quorum, an old leader can answer reads (ReadFresh) and renew the leases of executors
        # (AtMostOneRuns). Either invariant can break first.
        ("confirm reads without a quorum", SIMULATOR, ("ReadFresh", "AtMostOneRuns")),
        ("count a learner", SOAK, "QuorumsMeet"),
        ("commit with half of the voters", EXPLORATION, "OneLeaderPerTerm"),
        ("vote without comparing the logs", EXPLORATION, "LeaderComplete"),
        ("forget removed stores", TESTS, "tests/raftd/scheduler/rules/test_membership.py"),
    ],
)
def test_a_mutant_is_detected(campaign: Campaign, name: str, check: str, by: str | tuple[str, ...]) -> None:
    result = campaign.run_mutant(replace(find_mutant(name), checks=(check,)))
    assert result.killed, result
    assert result.killed_by.startswith(by), result


def run_quorum_patch(campaign: Campaign, new: str) -> Result:
    edit = Edit("raftd/raft/quorum.py", "return voter_count // 2 + 1", new)
    checks = (SOAK, TESTS)
    return campaign.run_mutant(
        Mutant("one of a kind", "", (edit,), checks, ("tests/raftd/raft/test_quorum.py",))
    )


@pytest.mark.nightly
def test_a_mutant_without_effect_is_not_detected(campaign: Campaign) -> None:
    result = run_quorum_patch(campaign, "return 1 + voter_count // 2")
    assert not result.killed
    assert not result.problem


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("patch", "error"),
    [
        ("return voters_count // 2 + 1", "NameError"),
        ("return voter_count.renamed", "AttributeError"),
        ("return round(voter_count, renamed=1)", "TypeError"),
    ],
)
def test_patch_with_a_stale_name_is_not_a_kill(campaign: Campaign, patch: str, error: str) -> None:
    result = run_quorum_patch(campaign, patch)
    assert not result.killed
    assert error in result.problem


def test_a_patch_whose_text_does_not_exist_raises_an_error(tmp_path: Path) -> None:
    copy_tree(ROOT, tmp_path / "tree")
    mutant = Mutant("one of a kind", "", (Edit("raftd/raft/quorum.py", "no such text", ""),))
    with pytest.raises(StalePatch, match="one of a kind"):
        apply(mutant, tmp_path / "tree")
