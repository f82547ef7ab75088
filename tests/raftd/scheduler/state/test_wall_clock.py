"""Wall-clock times stay correct after downtime and clock corrections.

Cluster time stands still while the cluster is down. A sample pairs it with the leader's wall clock. If that clock is
correct and there was no downtime, cluster time 5_000 is ``NOON + 4_000``.
"""

from __future__ import annotations

from raftd.scheduler.state.commands import Batch, Header
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.wall_clock import EARLIEST_WALL_MS, JITTER_MS, MAX_READINGS, WallClock
from tests.raftd.scheduler.world import SchedulerWorld, submission

HOUR = 3_600_000
NOON = 1_800_000_000_000
"""The Unix time in milliseconds that corresponds to cluster time 1_000 in these tests."""


def make_clock(*samples: tuple[int, int]) -> WallClock:
    """Build ``WallClock`` from (cluster time, wall-clock time) samples."""
    clock = WallClock()
    for time_ms, wall_ms in samples:
        clock = clock.with_sample(time_ms, wall_ms)
    return clock


def test_wall_time_is_extrapolated_from_sample() -> None:
    clock = make_clock((1_000, NOON))
    assert [clock.wall_ms(time_ms) for time_ms in (500, 1_000, 2_000)] == [NOON - 500, NOON, NOON + 1_000]


def test_unset_time_stays_zero() -> None:
    assert make_clock((1_000, NOON)).wall_ms(0) == 0


def test_wall_time_accounts_for_downtime() -> None:
    clock = make_clock((1_000, NOON), (5_000, NOON + 4_000 + 48 * HOUR))
    assert clock.wall_ms(4_999) == NOON + 3_999
    assert clock.wall_ms(5_001) == NOON + 4_001 + 48 * HOUR


def test_skewed_leader_clock_is_corrected_retroactively() -> None:
    for skew_ms in (2 * HOUR, -2 * HOUR, -NOON):
        skewed = make_clock((1_000, NOON), (5_000, NOON + 4_000 + skew_ms))
        # Times before the skewed sample do not change.
        assert skewed.wall_ms(4_000) == NOON + 3_000

        # The next leader's clock is correct. It is 40 s ahead of cluster time, because of 40 s of downtime.
        corrected = skewed.with_sample(9_000, NOON + 8_000 + 40_000)
        assert corrected.wall_ms(6_000) == NOON + 5_000
        assert corrected.wall_ms(9_000) == NOON + 48_000


def test_unset_clock_is_superseded_by_valid_sample() -> None:
    unset = make_clock((1_000, 60_000))  # a host that booted in 1970
    assert unset.wall_ms(1_000) == 60_000
    assert unset.with_sample(5_000, NOON + 4_000).wall_ms(1_000) == NOON


def test_implausibly_early_sample_is_ignored() -> None:
    assert make_clock((1_000, NOON), (5_000, EARLIEST_WALL_MS - 1)) == make_clock((1_000, NOON))


def test_jitter_is_ignored() -> None:
    clock = make_clock((1_000, NOON))
    assert clock.with_sample(5_000, NOON + 4_000 + JITTER_MS - 1) is clock


def test_sample_count_is_bounded() -> None:
    clock = make_clock((1_000, NOON))
    for day in range(1, 2 * MAX_READINGS):
        clock = clock.with_sample(1_000 + day, NOON + day * 24 * HOUR)
    assert len(clock.samples) == MAX_READINGS


def test_samples_come_from_entry_headers() -> None:
    world = SchedulerWorld(["n1"])
    header = Header(world.now_ms, random_u64=0, wall_ms=NOON)
    batch = Batch(header, (submission("a", TaskSpec("noop")),))
    world.machine.apply(world.state.applied_index + 1, batch)
    assert world.state.wall_clock.wall_ms(world.task(1).submitted_at_ms) == NOON
