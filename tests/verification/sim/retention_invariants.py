"""A model of uncollected work, built from commands and effects."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from raftd.scheduler.state.commands import Collect, Command, Submit
from raftd.scheduler.state.model import Task, TaskState
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection, Reply, TaskChanged
from tests.verification.sim.reference_scheduler import ModelViolation
from tests.verification.sim.trace import Trace


class RetentionInvariants:
    """Checks UncollectedStays and BudgetsSeparate.

    Attributes:
        uncollected: the tasks that must stay, by id, as they finished.
    """

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self.uncollected: dict[int, Task] = {}

    def on_applied(
        self,
        results: Sequence[tuple[Command, Reply]],
        effects: Sequence[object],
        state: State,
        is_purged: Callable[[int], bool],
    ) -> None:
        """Record and check an entry. Raises ``ModelViolation``."""
        # The most that each owner can have had at any point of this entry.
        counts = Counter(task.spec.owner for task in self.uncollected.values())
        for task in (effect.task for effect in effects if isinstance(effect, TaskChanged)):
            self.uncollected.pop(task.id, None)
            if _must_stay(task):
                self.uncollected[task.id] = task
                counts[task.spec.owner] += 1
        for command, reply in results:
            if isinstance(command, Collect):
                self._collect(command)
            elif isinstance(command, Submit) and _is_over_budget(reply):
                self._trace.count("over budget")
                if counts[command.spec.owner] < state.settings.max_uncollected_tasks:
                    raise ModelViolation(
                        "BudgetsSeparate", f"{command.spec.owner} was rejected with {counts}"
                    )
        self.uncollected = {key: task for key, task in self.uncollected.items() if not is_purged(key)}
        self.check(state)

    def _collect(self, command: Collect) -> None:
        for task_id, changed_index in command.tasks:
            task = self.uncollected.get(task_id)
            if task and task.changed_index == changed_index and not (task.checkpoint or task.partial_files):
                del self.uncollected[task_id]
                self._trace.count("collected")

    def check(self, state: State) -> None:
        """Check that a state has all uncollected tasks and their files. Raises ``ModelViolation``."""
        for task in self.uncollected.values():
            refs = [ref for _, ref in task.output_files]
            if task.id not in state.tasks or not all(state.blob(ref.digest) for ref in refs):
                raise ModelViolation("UncollectedStays", f"t{task.id} or one of its files was evicted")


def _must_stay(task: Task) -> bool:
    spec = task.spec
    if not task.state.terminal or not spec.edition or spec.no_keep or spec.cron:
        return False
    has_files = bool(task.output_files or task.partial_files)
    if spec.schedule_id:
        return has_files and bool(spec.outputs)
    return has_files or bool(task.checkpoint) or (spec.keep_result and task.state is not TaskState.CANCELLED)


def _is_over_budget(reply: Reply) -> bool:
    return isinstance(reply, Rejection) and "max_uncollected_tasks=" in reply.message
