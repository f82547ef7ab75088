"""What ``node restart`` and ``cluster restart`` do about running tasks."""

import asyncio
import math
import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from raftctl.api.task_client import TaskClient
from raftctl.base.durations import format_duration
from raftctl.base.text import join_names, pluralize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.client.models import NodeRow
from raftctl.cluster import drains
from raftctl.commands.node.eligibility import wait_until_drained
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.process import ProcessState
from raftctl.errors import UsageError
from raftctl.views.occupancy import list_task_ids
from raftd.errors import RaftdError, WaitTimedOut

DRAIN_PATIENCE_S = 60.0
"""How long a restart drains a node before it lists the remaining tasks."""

COUNT_TIMEOUT_S = 2.0
"""How long a restart waits to count the running tasks. It must also work on a cluster that hangs."""

MAX_LISTED_TASKS = 10


def validate_flags(*, drain: bool, now: bool) -> None:
    """Raise UsageError if both ``--drain`` and ``--now`` are given."""
    if drain and now:
        raise UsageError(
            "--drain cannot be used with --now", "--drain waits for tasks; --now interrupts them"
        )


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """Prepares nodes for their restart. The directory's process states must be current.

    Attributes:
        drain: wait for running tasks without a limit, even if there is no terminal.
        now: interrupt them.
    """

    options: GlobalOptions
    client: TaskClient
    directory: ClusterDirectory
    drain: bool = False
    now: bool = False

    @asynccontextmanager
    async def prepare_next(self, candidates: Sequence[str]) -> AsyncIterator[str]:
        """Drain one of the candidates if it responds, yield its name, and uncordon it on exit.

        A node cannot drain while its tasks wait for nested tasks that no node accepts. Restarting another node first
        may unblock them. If none is left to try, the restart requeues the waiting tasks, which consumes no retry.

        Raises:
            WaitTimedOut: its tasks still run after `DRAIN_PATIENCE_S`, and nobody could press Ctrl-C.
        """
        for name in candidates:
            rows = [] if self.now else await drains.find_responsive(self.client, self.directory, [name])
            if not rows:
                await self.warn_about_running_tasks([name])
                yield name
                return
            async with self._draining(rows[0]):
                if not await self._wait_for_tasks(name):
                    if name != candidates[-1]:
                        continue
                    output.notify(
                        self.options,
                        f"requeuing the tasks on {name}: no node accepts the tasks they wait for",
                    )
                yield name
                return

    @asynccontextmanager
    async def _draining(self, node: NodeRow) -> AsyncIterator[None]:
        try:
            with drains.mark(self.directory, [node]):
                if node.eligibility == "ready":
                    await self.client.admin.set_eligibility(node.name, "draining")
                yield
        finally:
            await drains.undo(self.client, self.directory, output.print_error)

    async def _wait_for_tasks(self, name: str) -> bool:
        """Wait until a draining node is idle. Return False if its tasks are deadlocked."""
        wait = partial(wait_until_drained, self.options, self.client, [name], unless_deadlocked=True)
        try:
            return await wait(math.inf if self.drain else DRAIN_PATIENCE_S)
        except WaitTimedOut:
            tasks = await self._list_tasks(name)
        if tasks:
            waited = format_duration(round(1000 * DRAIN_PATIENCE_S))
            output.print_error(f"still running on {name} after {waited}:\n{tasks}")
            command = shlex.join(("raftctl", *self.options.argv, "--now"))
            if not output.can_prompt():
                hint = f"to interrupt them: {command}; to wait without a limit: --drain"
                raise WaitTimedOut(f"{name} was not restarted, because its tasks are still running", hint)
            output.print_error(f"waiting; to interrupt them: Ctrl-C, then\n  {command}")
        return await wait(math.inf)

    async def _list_tasks(self, name: str) -> str:
        """Describe a node's running tasks, one per line."""
        running = self.client.tasks(states=["running"])
        lines = [
            f"  {task.task_id}  {task.title}" async for task in running if task.attempts[-1].node == name
        ]
        if len(lines) > MAX_LISTED_TASKS:
            lines[MAX_LISTED_TASKS - 1 :] = [f"  and {len(lines) - MAX_LISTED_TASKS + 1} more"]
        return "\n".join(lines)

    async def warn_about_running_tasks(self, names: Sequence[str], hint: str = "") -> None:
        """Say how many tasks a restart of these nodes interrupts. `hint` is a command that would not."""
        live = [name for name in names if self.directory.processes.state(name) is not ProcessState.GONE]
        if not live:
            return
        try:
            async with asyncio.timeout(COUNT_TIMEOUT_S):
                status = await self.client._internal.cluster.brief_status(stale=True)  # needs no quorum
        except (RaftdError, TimeoutError):
            output.notify(
                self.options, "note: cannot query the cluster; any running tasks will be interrupted"
            )
            return
        counts = {row.name: len(list_task_ids(status, row)) for row in status.nodes if row.name in live}
        if busy := [name for name, count in counts.items() if count]:
            note = (
                f"note: interrupting {pluralize(sum(counts.values()), 'running task')} on {join_names(busy)}"
            )
            output.notify(self.options, note + (hint and f"\nto let tasks finish first: {hint}"))
