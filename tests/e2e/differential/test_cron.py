"""Schedule fire times, compared with times recorded from Debian's cron 3.0pl1.

Each case holds the expression, cron's start time and the first fire times. ``test_real_cron.py`` verifies the
recordings.
"""

from datetime import datetime
from itertools import islice

import pytest

from raftd.base.cron import fire_times
from raftd.errors import InvalidRequest
from tests.e2e.differential.cron_cases import (
    COUNT,
    DIFFERING_CASES,
    MATCHING_CASES,
    REJECTED_CASES,
    WINTER,
    ZONE,
    format_times,
)


def compute_fire_times(expression: str, start: str) -> str:
    times_ms = fire_times(expression, ZONE, int(datetime.fromisoformat(start).timestamp()) * 1000)
    return format_times(wall_ms // 1000 for wall_ms in islice(times_ms, COUNT))


@pytest.mark.parametrize(("expression", "start", "times"), MATCHING_CASES)
def test_fire_times_match_cron(expression: str, start: str, times: str) -> None:
    assert compute_fire_times(expression, start) == times


@pytest.mark.parametrize(
    ("expression", "error"), [(expression, error) for expression, _, _, error in REJECTED_CASES]
)
def test_invalid_expression_is_rejected(expression: str, error: str) -> None:
    with pytest.raises(InvalidRequest, match=error):
        compute_fire_times(expression, WINTER)


@pytest.mark.parametrize(("expression", "start", "cron_times", "expected"), DIFFERING_CASES)
def test_known_difference(expression: str, start: str, cron_times: str, expected: str) -> None:
    assert compute_fire_times(expression, start) == expected
    assert expected != cron_times
