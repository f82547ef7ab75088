"""The loop of a pool: reads the engine's list and the cluster's demand, and carries out the plan of the core."""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from contextlib import suppress

from msgspec.structs import replace

from raftctl.base.durations import format_duration, format_time
from raftctl.base.text import pluralize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import TICKET_LABEL
from raftctl.commands.pool.core import Plan, Pool
from raftctl.commands.pool.engines import CommandFailed, EngineClient, WorkerSpec
from raftctl.errors import CliError, UsageError
from raftd.errors import RaftdError, Unavailable
from raftd.scheduler.state.resources import GPUS_LABEL

MAX_PAUSE_S = 900.0


class PoolLoop:
    """One run of a pool.

    Args:
        most: the maximum number of allocations.
        interval_s: the time between two rounds.
    """

    def __init__(
        self,
        options: GlobalOptions,
        client: AsyncClient,
        allocations: EngineClient,
        workers: WorkerSpec,
        most: int,
        interval_s: float,
    ) -> None:
        self._options, self._client, self._allocations, self._workers = options, client, allocations, workers
        self._engine = allocations.engine
        self._interval_s = interval_s
        stay_ms = min(workers.idle_timeout_ms, workers.time_limit_ms or workers.idle_timeout_ms)
        self._look_s = max(stay_ms, 1000) / 2000
        self._pool = Pool(workers.pool, most, self._look_s)
        self._is_checked = False
        self._unfit: set[str] = set()

    async def dry_run(self) -> None:
        """Print what the first round would do, and let the engine check an allocation."""
        await self._check()
        plan = await self._plan(await self._allocations.listed())
        line, text = self._allocations.line(self._engine.submit), self._engine.describe(self._workers)
        checked = "the engine accepts it" if self._engine.check else "--submit cannot be checked"
        summary = f"would submit {pluralize(plan.submit, 'allocation')} now, and cancel {len(plan.cancel)}; {checked}"
        value = {"command": line, "input": text, **plan._asdict()}
        output.emit(self._options, value, [], lambda: f"{line} <<'END'\n{text}END\n# {summary}")

    async def run(self) -> None:
        """Run until Ctrl-C.

        Raises:
            RaftdError: the engine refuses the options, the workers are of no use, or the cluster refuses the pool.
        """
        pause_s = self._interval_s
        async with background_task(self._watch_nodes()):
            while True:
                try:
                    await self._round()
                    pause_s = self._interval_s
                except RaftdError as error:
                    if not error.retryable:
                        raise
                    if isinstance(error, CommandFailed):
                        pause_s = min(2 * pause_s, max(MAX_PAUSE_S, self._interval_s))
                    again = f"trying again in {format_duration(round(pause_s * 1000))}"
                    output.print_error(f"{format_time(time.time() * 1000)} {error.message}; {again}")
                if self._pool.should_abort:
                    raise await self._why_failed()
                await asyncio.sleep(pause_s)

    async def _round(self) -> None:
        listed = await self._allocations.listed()
        if not self._is_checked:
            # A pool that starts again may be at the engine's limit of jobs, and would fail the check.
            if not listed:
                await self._check()
            self._is_checked = True
            self._say("the pool runs. After its end, its workers stay until they are idle")
        plan = await self._plan(listed)
        for allocation in plan.cancel:
            await self._allocations.run(self._engine.cancel, allocation)
            self._pool.record_cancelled(allocation)
            self._say(f"cancelled {allocation}, which had not started")
        for _ in range(plan.submit):
            ticket = secrets.token_hex(4)
            one = replace(self._workers, labels={**self._workers.labels, TICKET_LABEL: ticket})
            allocation = await self._allocations.submit(one)
            self._pool.record_submitted(allocation, ticket)
            self._say(f"submitted {allocation}")

    async def _check(self) -> None:
        if self._engine.check:
            try:
                await self._allocations.run(self._engine.check, stdin=self._engine.describe(self._workers))
            except CommandFailed as error:
                raise UsageError(error.message, "correct the options of the pool") from None

    async def _plan(self, listed: dict[str, bool]) -> Plan:
        await self._note_nodes()
        workers = self._workers
        if any(node.name == os.environ.get("RAFTD_NODE") for node in self._pool.workers):
            raise UsageError(
                "the pool runs as a task on one of its own workers, which would never become idle",
                "submit it with --require and a label that only other nodes have",
            )
        demand = await self._client.demand(
            slots=workers.slots,
            labels={
                GPUS_LABEL: ",".join(map(str, range(workers.gpus))),
                **self._pool.labels,
                **workers.labels,
            },
            kinds=self._pool.kinds,
            time_limit_ms=workers.time_limit_ms,
        )
        unfit = {"; ".join(one.reasons): one.task_id for one in demand.classes if one.reasons}
        for reasons in sorted(unfit.keys() - self._unfit)[:5]:
            self._say(f"no worker for tasks like {unfit[reasons]}: {reasons}")
        self._unfit = set(unfit)
        fitting = {one.task_id for one in demand.classes if not one.reasons}
        return self._pool.plan(listed, demand.workers, fitting)

    async def _note_nodes(self) -> None:
        self._pool.observe_nodes((await self._client.status(recent_count=0)).nodes, time.monotonic())

    async def _watch_nodes(self) -> None:
        """Notice workers that join and end between two rounds. The cluster keeps no record of them."""
        while True:
            await asyncio.sleep(self._look_s)
            with suppress(Unavailable):  # the next round reports it
                await self._note_nodes()

    async def _why_failed(self) -> CliError:
        failed = [*self._pool.failed]
        if (last := self._pool.failed[failed[-1]]).has_joined:
            return CliError(
                f"the allocations {', '.join(failed)} have ended without running a task, "
                f"although tasks like {min(last.task_ids, default='')} waited all the time",
                "correct --gpus, --mem or --time-limit: the workers get less than the pool counts on, or are cordoned",
            )
        try_ = f"read their output, from {os.getcwd()}: {self._allocations.line(self._engine.output, failed[-1])}"
        try:
            words = f"The last one wrote: {await self._allocations.run(self._engine.output, failed[-1])}"
        except CliError as error:
            words = f"Their output is not in the usual place: {error.message}"
            try_ = self._allocations.line(self._engine.without_output, failed[-1])
        return CliError(
            f"the allocations {', '.join(failed)} have ended, and their workers never joined. {words}",
            try_,
        )

    def _say(self, text: str) -> None:
        output.notify(self._options, f"{format_time(time.time() * 1000)} {text}")
