"""Every rule in ``conformance.toml`` has a test, and all tests and scenarios that it names exist."""

import tomllib
from pathlib import Path

HERE = Path(__file__).parent
SECTIONS = tomllib.loads((HERE / "conformance.toml").read_text(encoding="utf-8"))
RULES: dict[str, list[str]] = {rule: tests for table in SECTIONS.values() for rule, tests in table.items()}


def exists(reference: str) -> bool:
    """Return whether a scenario file, or a ``FILE::TEST``, exists."""
    file, _, test = reference.partition("::")
    path = HERE / file
    return path.exists() and (not test or f"\ndef {test}(" in path.read_text(encoding="utf-8"))


def test_referenced_tests_and_scenarios_exist() -> None:
    assert not [reference for tests in RULES.values() for reference in tests if not exists(reference)]


def test_every_listed_rule_has_a_test() -> None:
    assert RULES
    assert not [rule for rule, tests in RULES.items() if not tests]
