"""Schedule fire times, compared with times recorded from Debian's cron 3.0pl1.

Each case holds the expression, cron's start time and the first fire times. ``test_real_cron.py`` verifies the
recordings.
"""

from datetime import datetime
from itertools import islice

import pytest

from raftd.base.cron import fire_times
from raftd.errors import InvalidRequest
from tests.e2e.originals.cron_cases import (
    COUNT,
    DIFFERING_CASES,
    MATCHING_CASES,
    REJECTED_CASES,
    WINTER,
    ZONE,
    format_times,
)


def our_times(fields: str, start: str) -> str:
    dates_ms = fire_times(fields, ZONE, int(datetime.fromisoformat(start).timestamp()) * 1000)
    return format_times(wall_ms // 1000 for wall_ms in islice(dates_ms, COUNT))


@pytest.mark.parametrize(("fields", "start", "times"), MATCHING_CASES)
def test_same(fields: str, start: str, times: str) -> None:
    assert our_times(fields, start) == times


@pytest.mark.parametrize(("fields", "error"), [(fields, error) for fields, _, _, error in REJECTED_CASES])
def test_refused(fields: str, error: str) -> None:
    with pytest.raises(InvalidRequest, match=error):
        our_times(fields, WINTER)


@pytest.mark.parametrize(("fields", "start", "there", "here"), DIFFERING_CASES)
def test_listed(fields: str, start: str, there: str, here: str) -> None:
    assert our_times(fields, start) == here != there
