"""Tests for replicated settings and their limits."""

import pytest
from msgspec.structs import fields

from raftd.scheduler.rules.settings import SETTING_RANGES
from raftd.scheduler.state.commands import SetSettings
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import Rejection, SettingsUpdated
from raftd.spec.settings import Placement, Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission


def test_defaults_are_within_range() -> None:
    defaults = Settings()
    assert list(SETTING_RANGES) == [field.name for field in fields(Settings)]
    for name, limits in SETTING_RANGES.items():
        assert limits.minimum <= getattr(defaults, name) <= limits.maximum, name


def test_multiple_settings_change_in_one_command() -> None:
    world = SchedulerWorld()
    assert (
        world.propose(SetSettings((("max_queue", 3), ("placement", Placement.BINPACK.value))))
        == SettingsUpdated()
    )
    settings = world.state.settings
    assert settings.max_queue == 3
    assert settings.placement == Placement.BINPACK
    assert isinstance(settings.placement, Placement)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(("no_such_setting", 1), id="unknown setting"),
        pytest.param(("max_queue", 0), id="below minimum"),
        pytest.param(("max_queue", 5), id="same setting twice"),
        pytest.param(("placement", 3), id="unknown placement"),
    ],
)
def test_one_invalid_change_rejects_whole_command(change: tuple[str, int]) -> None:
    world = SchedulerWorld()
    assert world.expect_rejection(SetSettings((("max_queue", 9), change))) == "invalid_request"


@pytest.mark.parametrize("name", list(SETTING_RANGES))
def test_out_of_range_value_is_rejected(name: str) -> None:
    world = SchedulerWorld()
    limits = SETTING_RANGES[name]
    for value in (limits.minimum - 1, limits.maximum + 1, 2**64 - 1):
        reply = world.propose(SetSettings(((name, value),)))
        assert isinstance(reply, Rejection)
        assert f"{limits.minimum} to {limits.maximum}" in reply.message
    assert world.state.settings == Settings()


def test_lease_ms_can_only_be_raised() -> None:
    world = SchedulerWorld()
    assert world.propose(SetSettings((("lease_ms", 12_000),))) == SettingsUpdated()
    assert world.expect_rejection(SetSettings((("lease_ms", 6_000),))) == "rejected"


def test_request_retention_ms_can_only_be_lowered() -> None:
    world = SchedulerWorld()
    assert world.propose(SetSettings((("request_retention_ms", 600_000),))) == SettingsUpdated()
    assert world.expect_rejection(SetSettings((("request_retention_ms", 3_600_000),))) == "rejected"


def test_lower_queue_limit_keeps_accepted_tasks() -> None:
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(3)]
    world.propose(SetSettings((("max_queue", 2),)))
    assert world.expect_rejection(submission("more", TaskSpec("noop"))) == "queue_full"
    assert world.queue() == tasks
