"""Wall-clock times stay correct after downtime and clock corrections."""

from __future__ import annotations

from raftd.scheduler.state.commands import Batch, Header
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.wall_clock import EARLIEST_WALL_MS, JITTER_MS, MAX_READINGS, WallClock
from tests.raftd.scheduler.world import SchedulerWorld, submission

HOUR = 3_600_000
NOON = 1_800_000_000_000
"""The Unix time in milliseconds that corresponds to cluster time 1_000 in these tests."""


def wall_clock(*samples: tuple[int, int]) -> WallClock:
    """Build ``WallClock`` from (cluster time, wall-clock time) readings."""
    found = WallClock()
    for time_ms, wall_ms in samples:
        found = found.with_sample(time_ms, wall_ms)
    return found


def test_a_date_is_that_of_the_leaders_clock_at_the_time() -> None:
    found = wall_clock((1_000, NOON))
    assert [found.wall_ms(time_ms) for time_ms in (500, 1_000, 2_000)] == [NOON - 500, NOON, NOON + 1_000]
    assert found.wall_ms(0) == 0, "0 means that there is no date yet"


def test_dates_are_right_after_two_days_of_downtime() -> None:
    found = wall_clock((1_000, NOON), (5_000, NOON + 4_000 + 48 * HOUR))
    assert found.wall_ms(4_999) == NOON + 3_999
    assert found.wall_ms(5_001) == NOON + 4_001 + 48 * HOUR


def test_dates_are_corrected_after_a_leader_with_a_wrong_clock() -> None:
    for error in (2 * HOUR, -2 * HOUR, -NOON):
        wrong = wall_clock((1_000, NOON), (5_000, NOON + 4_000 + error))
        assert wrong.wall_ms(4_000) == NOON + 3_000, "earlier dates do not change"
        # Now the clock is right. Its date is 40 s later than expected, because the whole cluster was down for 40 s.
        healed = wrong.with_sample(9_000, NOON + 8_000 + 40_000)
        assert healed.wall_ms(6_000) == NOON + 5_000
        assert healed.wall_ms(9_000) == NOON + 48_000


def test_a_clock_that_was_never_set_counts_only_until_another_is_read() -> None:
    founded_in_1970 = wall_clock((1_000, 60_000))
    assert founded_in_1970.wall_ms(1_000) == 60_000, "the date of this machine's clock"
    assert founded_in_1970.with_sample(5_000, NOON + 4_000).wall_ms(1_000) == NOON
    assert wall_clock((1_000, NOON), (5_000, EARLIEST_WALL_MS - 1)) == wall_clock((1_000, NOON))


def test_small_differences_and_old_readings_are_not_stored() -> None:
    found = wall_clock((1_000, NOON))
    assert found.with_sample(5_000, NOON + 4_000 + JITTER_MS - 1) is found
    for day in range(1, 2 * MAX_READINGS):
        found = found.with_sample(1_000 + day, NOON + day * 24 * HOUR)
    assert len(found.samples) == MAX_READINGS


def test_dates_come_from_the_headers_of_entries() -> None:
    world = SchedulerWorld(["n1"])
    header = Header(world.now_ms, 0, wall_ms=NOON)
    batch = Batch(header, (submission("a", TaskSpec("noop")),))
    world.machine.apply(world.state.applied_index + 1, batch)
    assert world.state.wall_clock.wall_ms(world.task(1).submitted_at_ms) == NOON
