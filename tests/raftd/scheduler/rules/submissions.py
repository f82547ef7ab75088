"""Builds submissions that are similar enough to be batched."""

from msgspec.structs import replace

from raftd.scheduler.state.commands import Submit
from raftd.scheduler.state.model import TaskSpec
from tests.raftd.scheduler.world import submission

NOOP = TaskSpec("noop", name="the common part")


def numbered_submissions(count: int, spec: TaskSpec = NOOP) -> list[Submit]:
    return [submission(f"n{number}", replace(spec, args=(str(number),))) for number in range(count)]
