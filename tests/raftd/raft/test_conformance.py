"""Every rule in docs/internals/conformance.md has a test, and all tests and scenarios that the page names exist."""

import re
from pathlib import Path

HERE = Path(__file__).parent
DOCUMENT = (HERE.parents[2] / "docs" / "internals" / "conformance.md").read_text(encoding="utf-8")


def test_referenced_tests_exist() -> None:
    references = re.findall(r"`(test_\w+\.py)::(\w+)`", DOCUMENT)
    assert len(references) > 40  # the pattern still matches
    missing = [
        f"{file}::{test}"
        for file, test in references
        if not (HERE / file).exists() or f"\ndef {test}(" not in (HERE / file).read_text(encoding="utf-8")
    ]
    assert not missing


def test_referenced_scenarios_exist() -> None:
    references = re.findall(r"`(scenarios/\w+\.txt)`", DOCUMENT)
    assert len(references) > 20  # the pattern still matches
    assert not [name for name in references if not (HERE / name).exists()]


def test_every_listed_rule_has_a_test() -> None:
    rules, _, _ = DOCUMENT.partition("## The paper's figures")
    # A table row starts with the rule's number and ends with its tests, in backticks.
    rows = re.findall(r"^\| (\d+) \|.*\| (.*) \|$", rules, re.MULTILINE)
    assert [int(number) for number, _ in rows] == list(range(1, len(rows) + 1))
    assert rows
    assert all(tests.startswith("`") for _, tests in rows)
