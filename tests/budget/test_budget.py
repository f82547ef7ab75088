"""The work for a call, a program and a commit does not grow unnoticed."""

from __future__ import annotations

import pytest

from tests.budget import figures


@pytest.mark.timeout(600)  # a failure, or another version of Python, needs a second count
def test_no_work_exceeds_its_budget() -> None:
    if report := figures.excess(figures.count(), figures.read_budget()):
        pytest.fail(report, pytrace=False)
