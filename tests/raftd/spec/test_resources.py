"""Tests for parsing and validating sizes, GPU counts and named limits."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftd.scheduler.state.commands import SetLabels
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import Rejection
from raftd.spec.resources import MAX_MEMORY_MIB, Resources, format_memory, parse_memory_mib, rounded_up
from tests.raftd.scheduler.world import SchedulerWorld, submission


@pytest.mark.parametrize(
    ("text", "mib"), [("500M", 500), ("1.5g", 1536), ("8GiB", 8192), ("2 TB", 2 << 20), ("1K", 1)]
)
def test_parse_memory_size(text: str, mib: int) -> None:
    assert parse_memory_mib(text) == mib


@example(1281)
@given(st.integers(1, MAX_MEMORY_MIB))
def test_rounding_adds_at_most_one_eighth_and_is_idempotent(mib: int) -> None:
    rounded = rounded_up(mib)
    assert mib <= rounded <= mib * 9 / 8
    # The displayed size parses back to the same rounded size.
    assert rounded_up(parse_memory_mib(format_memory(rounded))) == rounded


def test_rounding_yields_few_distinct_sizes() -> None:
    # There are eight steps per power of two, and this range spans six.
    assert len({rounded_up(mib) for mib in range(1024, 65_536)}) < 50


@pytest.mark.parametrize(
    "resources",
    [
        pytest.param(Resources(memory_mib=-1), id="negative memory"),
        pytest.param(Resources(memory_mib=1 << 40), id="too much memory"),
        pytest.param(Resources(milli_gpus=1500), id="fraction above one GPU"),
        pytest.param(Resources(milli_gpus=-1000), id="negative GPUs"),
        pytest.param(Resources(milli_gpus=-1), id="negative GPU fraction"),
        pytest.param(Resources(limits=(("db", 0),)), id="zero limit"),
        pytest.param(Resources(limits=(("", 1),)), id="unnamed limit"),
        pytest.param(Resources(limits=(("\x1b", 1),)), id="control character"),
        pytest.param(Resources(limits=(("db", 1), ("db", 2))), id="duplicate limit"),
    ],
)
def test_invalid_resource_request_is_rejected(resources: Resources) -> None:
    world = SchedulerWorld(["n1"])
    assert isinstance(world.propose(submission("r", TaskSpec("noop", resources=resources))), Rejection)


@pytest.mark.parametrize(
    "label",
    [
        pytest.param(("mem", "lots"), id="not a size"),
        pytest.param(("mem", "8"), id="no unit"),
        pytest.param(("gpus", "yes"), id="not a GPU index"),
        pytest.param(("gpus", "0,0"), id="duplicate GPU"),
        pytest.param(("gpus", "0,"), id="trailing comma"),
    ],
)
def test_invalid_resource_label_is_rejected(label: tuple[str, str]) -> None:
    world = SchedulerWorld(["n1"])
    assert isinstance(world.propose(SetLabels("n1", (label,))), Rejection)
