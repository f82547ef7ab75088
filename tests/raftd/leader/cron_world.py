"""A scheduler state machine with one cron schedule, fired by a simulated leader."""

from typing import Any

from msgspec.structs import replace

from raftd.base.cron import fire_times
from raftd.leader.due_schedules import due_commands
from raftd.scheduler.state.commands import (
    Command,
    Purge,
    Submit,
)
from raftd.scheduler.state.model import Schedule, TaskSpec
from raftd.scheduler.state.replies import TaskChanged
from tests.raftd.base.dates import epoch_ms
from tests.raftd.scheduler.world import SchedulerWorld, submission

MINUTE = 60_000
HOUR = 60 * MINUTE
SCHEDULE_ID = 1  # the first task of a CronWorld; later tasks, including its runs, get 2, 3 and so on
NOON = epoch_ms("2027-01-04T12:00Z")


def make_schedule(cron: str, wall_ms: int = NOON, invitation: str = "", **fields: Any) -> Submit:
    """Return the command that submits a schedule at ``wall_ms``. ``fields`` are those of ``TaskSpec``."""
    spec = TaskSpec("noop", cron=cron, **fields)
    schedule = Schedule(wall_ms, next(fire_times(cron, spec.timezone, wall_ms)), invitation)
    return replace(submission("schedule", spec), schedule=schedule, payload_locations=("n1",))


class CronWorld(SchedulerWorld):
    """A world with the schedule t1.

    Attributes:
        run_times: the scheduled times of its runs so far.
        events: its events and their messages.
    """

    def __init__(self, command: Submit) -> None:
        super().__init__(["n1"])
        self.accept(command)
        self.run_times: list[int] = []
        self.events: list[tuple[str, str]] = []

    def due(self, wall_ms: int) -> list[Command]:
        """Return what a leader with this wall-clock time would propose."""
        return list(due_commands(self.state, wall_ms, self.now_ms, in_flight=frozenset()))

    def commit(self, commands: list[Command], *, finish: bool = True) -> None:
        """Apply commands. With ``finish``, immediately finish and purge the run that they create."""
        if not commands:
            return
        self.apply(*commands)
        for change in self.last_effects(TaskChanged):
            if change.task.id == SCHEDULE_ID:
                self.events.append((change.change, change.message))
            else:
                self.run_times.append(change.task.spec.scheduled_wall_ms)
                if finish:
                    self.cancel(change.task.id)
                    self.propose(Purge((change.task.id,)))

    def tick(self, *times_ms: int, finish: bool = True) -> None:
        """Run a leader's planner at each of these wall-clock times."""
        for wall_ms in times_ms:
            self.commit(self.due(wall_ms), finish=finish)

    def start_run(self, wall_ms: int) -> int:
        """Fire the schedule at this time, and return the id of its new, unfinished run."""
        run_id = self.state.next_task_id
        self.tick(wall_ms, finish=False)
        return run_id

    @property
    def coalesced_count(self) -> int:
        """The number of missed fire times that were merged into later runs."""
        total = 0
        for _, message in self.events:
            _, _, count = message.partition("coalesced: ")
            total += int(count or 0)
        return total
