"""Every rule in docs/internals/conformance.md has a test, and all tests and scenarios that the page names exist."""

import re
from pathlib import Path

HERE = Path(__file__).parent
PAGE = (HERE.parents[2] / "docs" / "internals" / "conformance.md").read_text(encoding="utf-8")


def test_every_test_that_the_page_names_exists() -> None:
    named = re.findall(r"`(test_\w+\.py)::(\w+)`", PAGE)
    assert len(named) > 40
    gone = [
        f"{file}::{test}"
        for file, test in named
        if not (HERE / file).exists() or f"\ndef {test}(" not in (HERE / file).read_text(encoding="utf-8")
    ]
    assert not gone


def test_every_scenario_that_the_page_names_exists() -> None:
    named = re.findall(r"`(scenarios/\w+\.txt)`", PAGE)
    assert len(named) > 20
    assert not [name for name in named if not (HERE / name).exists()]


def test_every_listed_rule_has_a_test() -> None:
    scenarios, _, _ = PAGE.partition("## The paper's figures")
    rows = re.findall(r"^\| (\d+) \|.*\| (.*) \|$", scenarios, re.MULTILINE)
    assert [int(number) for number, _ in rows] == list(range(1, len(rows) + 1))
    assert rows
    assert all(tests.startswith("`") for _, tests in rows)
