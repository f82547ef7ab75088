"""The results and errors of resolving a selector; see `selectors`."""

from raftctl.base.hints import prog
from raftctl.base.record import Record
from raftctl.client.models import Task
from raftd.errors import NotFound, UnknownName


class ForeignName(UnknownName):
    """Only another owner has used this name, and the operation accepts their work only by id."""


class Resolution(Record):
    """The tasks and jobs that one id, name or ``last`` selects.

    Attributes:
        newest: the id for commands that need exactly one.
        name, owner: whose name matched. These and the following fields are set only for names.
        unfinished: the unfinished submissions, oldest first. Empty with ``newest_only``.
        running: those of `unfinished` that occupy a slot.
        conflicts: the last few unfinished submissions that using only `newest` would miss, oldest first.
        more_conflicts: whether there are more.
        age: how long ago `newest` finished, if that exceeds `selectors.AGE_WARNING_MS`.
    """

    newest: str
    name: str = ""
    owner: str = ""
    unfinished: tuple[str, ...] = ()
    running: frozenset[str] = frozenset()
    conflicts: tuple[str, ...] = ()
    more_conflicts: bool = False
    age: str = ""

    @property
    def ids(self) -> tuple[str, ...]:
        """The ids to display: `unfinished` and `newest`."""
        return (*(ident for ident in self.unfinished if ident != self.newest), self.newest)

    @property
    def targets(self) -> tuple[str, ...]:
        """The ids to modify: `unfinished`, or else `newest`, whose reply then reports that it has finished."""
        return self.unfinished or (self.newest,)

    @property
    def ambiguity_warning(self) -> str:
        """The warning to show when only `newest` is used; empty if nothing would be missed."""
        listing = " ".join(self.conflicts)
        if self.more_conflicts:
            listing += " and more"
        warning = f"{self.name} selects only {self.newest}; also unfinished with this name: {listing}"
        return warning if self.conflicts else ""


def last_run_id(schedule: Task) -> str:
    """Return the id of a schedule's latest run. Raises NotFound if it has not run yet."""
    if schedule.schedule is None or schedule.schedule.last_run is None:
        raise no_run_error(schedule.task_id)
    return schedule.schedule.last_run


def no_run_error(schedule_id: str) -> NotFound:
    """Return the error for a schedule that has not run yet."""
    return NotFound(f"schedule {schedule_id} has no runs", f"{prog()} task info {schedule_id}")
