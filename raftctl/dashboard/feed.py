"""Everything that the pages show, from one connection to the cluster.

A page gets messages, one JSON object in each line. The first has everything so far: all attempts, the latest Raft
events and elections, the ends of all logs, and the state of the cluster. Each later message has what has changed since
then. The feed creates the first message and registers the page without a pause in between, so a page misses nothing and
gets nothing twice. Each message has the time at which it was made, so `raftctl record` can write them to a file as they
are.

While no page is open, the feed does not ask the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Any

import msgspec

from raftctl.base.identifiers import parse_id
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import RaftdError
from raftctl.client.models import Task, TaskState, now_ms
from raftctl.client.nodes import RaftEvent
from raftctl.client.placeholders import format_values
from raftctl.dashboard.attempts import COLUMNS, OUTCOME_NAMES, AttemptTable, Row
from raftctl.dashboard.elections import Election, find_elections
from raftctl.dashboard.logs import LogEnd, read_logs
from raftctl.dashboard.state import dump_state

POLL_S = 0.7
BATCH_DELAY_S = 0.2
"""Changes of attempts are collected for this long, and then sent together."""
RETRY_S = 0.5
KEEPALIVE_S = 20.0
"""A page gets a message at least this often. Proxies end a connection that is silent for a minute."""
RAFT_EVENTS_KEPT = 10_000
ELECTIONS_SHOWN = 10
TITLES_KEPT = 1_000
MAX_ATTEMPTS = 100_000
"""If there are more attempts than this, and twice as many as at first, the history is read again.

Otherwise a feed would keep the attempts of all tasks that the cluster has deleted.
"""
FAILED_TASKS_KEPT = 1_000
WAITING_TASKS_SHOWN = 20
MAX_JOBS = 20
MAX_BACKLOG = 500
"""If a page has not read this many messages, it gets everything again instead of them."""

Data = dict[str, Any]


class Feed:
    """Collects what happens in a cluster, and sends it to all open pages.

    Args:
        client: the connection to the cluster.
        cluster: the name of the cluster on the pages.
        node_actions: what pages can do to the processes of nodes, such as ``kill``.
        is_slow: whether the cluster was started with ``--slow``, to watch Raft.

    Attributes:
        reads: asks a follower.
    """

    def __init__(
        self, client: AsyncClient, cluster: str, node_actions: Sequence[str] = (), *, is_slow: bool = False
    ) -> None:
        self._client = client
        self.reads = client.from_follower()
        self._about = {"cluster": cluster, "node_actions": node_actions, "slow": is_slow}
        self._pages: set[asyncio.Queue[bytes]] = set()
        self._work: list[asyncio.Task[None]] = []
        self._poll_soon = asyncio.Event()
        self._forget()

    def _forget(self) -> None:
        self._attempts = AttemptTable()
        self._changed_rows: dict[Row, Row] = {}
        """The rows that have changed since the last message, by task and attempt."""
        self._titles: dict[int, str] = {}
        """The titles of the latest tasks. A history has only names: ``shell``, and not ``python train.py 7``."""
        self._labels: dict[int, str] = {}
        """The values of the latest tasks that have any, for their bars."""
        self._reasons: dict[int, str] = {}
        """Why the latest failed tasks have failed."""
        self._raft: dict[tuple[str, int, int], RaftEvent] = {}
        self._elections: list[Election] = []
        self._logs: dict[str, LogEnd] = {}
        self._state: Data | None = None
        self._problems: dict[str, str] = {}

    async def messages(self) -> AsyncGenerator[bytes, None]:
        """Yield the messages for a new page, each as a line of JSON."""
        if not self._pages:
            self._start()
        self._send_rows()  # to the other pages: the first message of this page contains them
        page: asyncio.Queue[bytes] = asyncio.Queue(MAX_BACKLOG)
        page.put_nowait(self._everything())
        self._pages.add(page)
        try:
            while True:
                try:
                    async with asyncio.timeout(KEEPALIVE_S):
                        line = await page.get()
                except TimeoutError:
                    line = _line({"type": "alive"})
                yield line
        finally:
            self._pages.discard(page)
            if not self._pages:
                await self.stop()

    # --- asking the cluster -------------------------------------------------------------------------------------------

    def _start(self) -> None:
        self._forget()
        jobs = {
            "tasks": self._follow_tasks, "elections": self._follow_raft, "state": self._poll, "logs": self._poll_logs,
        }  # fmt: skip
        self._work = [asyncio.create_task(self._repeat(part, ask)) for part, ask in jobs.items()]

    async def stop(self) -> None:
        """Stop asking the cluster, until the next page opens."""
        work, self._work = self._work, []
        for task in work:
            task.cancel()
        await asyncio.gather(*work, return_exceptions=True)

    async def _repeat(self, part: str, ask: Callable[[], Awaitable[None]]) -> None:
        """Call `ask` again whenever it has failed, and show its error on the pages until it works."""
        while True:
            try:
                await ask()
            except RaftdError as error:
                self._report(part, error.message)
            except Exception as error:
                self._report(part, f"this is a bug in raftctl: {type(error).__name__}: {error}")
                raise
            await asyncio.sleep(RETRY_S)

    def _report(self, part: str, problem: str = "") -> None:
        """Note a problem of one part, or with an empty text that it works. Tell the pages if they show another text."""
        before = self._problem
        self._problems[part] = problem
        if self._problem != before:
            self._send({"type": "problem", "problem": self._problem})

    @property
    def _problem(self) -> str:
        return next(filter(None, self._problems.values()), "")

    async def _follow_tasks(self) -> None:
        """Read all attempts, and then each change. Return if changes are missing, or if there are too many attempts."""
        history = await self._client.attempts()
        for states, count in (((), TITLES_KEPT), ((TaskState.FAILED,), FAILED_TASKS_KEPT)):
            latest = self._client.tasks(states=states, limit=count, newest_first=True, stale=True)
            for task in reversed([task async for task in latest]):
                self._note_texts(task)
        self._attempts = AttemptTable(history)
        self._changed_rows.clear()
        self._report("tasks")
        for page in self._pages:
            self._start_again(page)
        async with aclosing(self.reads.watch(history.next_index)) as batches:
            async for batch in batches:
                if batch.gap:
                    return
                for change in batch.changes:
                    if change.task is not None:
                        self._note_task(change.task)
                    elif not change.change.startswith("job"):
                        self._poll_soon.set()  # a node has another state, or another node leads
                if len(self._attempts) > max(MAX_ATTEMPTS, 2 * len(history)):
                    return

    async def _follow_raft(self) -> None:
        async with aclosing(self._client.admin.watch_raft()) as updates:
            async for update in updates:
                self._report("elections")
                new = {(one.node, one.started_at_ms, one.number): one for one in update.events}
                new = {key: one for key, one in new.items() if key not in self._raft}
                if new:
                    self._raft |= new
                    for key in list(self._raft)[:-RAFT_EVENTS_KEPT]:
                        del self._raft[key]
                    self._elections = find_elections(self._sorted_raft())[-ELECTIONS_SHOWN:]
                    self._send({"type": "raft", "events": list(new.values()), "elections": self._elections})
                    self._poll_soon.set()

    def _sorted_raft(self) -> list[RaftEvent]:
        return sorted(self._raft.values(), key=lambda event: event.at_ms)

    async def _poll_logs(self) -> None:
        while True:
            nodes = self._state["nodes"] if self._state is not None else ()
            members = [node["name"] for node in nodes if node["role"] != "worker"]
            logs = await read_logs(self._client, members, self.reads.absent(), self._logs)
            self._report("logs")
            if logs != self._logs:
                self._logs = logs
                self._send({"type": "logs", "logs": list(logs.values())})
            await asyncio.sleep(POLL_S)

    async def _poll(self) -> None:
        me = await self._client.whoami()
        while True:
            status = await self.reads.status(recent_count=WAITING_TASKS_SHOWN)
            jobs = await self.reads.newest_jobs(MAX_JOBS)
            if len(jobs) == MAX_JOBS:  # a long job must not vanish because many short ones came after it
                unfinished = await self.reads.newest_jobs(MAX_JOBS, unfinished=True)
                jobs = tuple({job.job_id: job for job in jobs + unfinished}.values())
            self._report("state")
            state = dump_state(status, jobs, self.reads.absent(), me)
            if state != self._state:
                self._state = state
                self._send({"type": "state", "state": state})
            self._poll_soon.clear()
            try:
                async with asyncio.timeout(POLL_S):
                    await self._poll_soon.wait()
                await asyncio.sleep(BATCH_DELAY_S)  # several changes often come together
            except TimeoutError:
                continue

    # --- sending ------------------------------------------------------------------------------------------------------

    def _note_task(self, task: Task) -> None:
        """Remember what has changed, and send it together with the changes of the next moment."""
        self._note_texts(task)
        rows = self._attempts.update(task)
        if rows and not self._changed_rows:
            asyncio.get_running_loop().call_later(BATCH_DELAY_S, self._send_rows)
        self._changed_rows |= {row[:2]: row for row in rows}

    def _note_texts(self, task: Task) -> None:
        number = parse_id(task.task_id)
        _keep(self._titles, number, task.title, TITLES_KEPT)
        if task.values:
            _keep(self._labels, number, format_values(task.values), TITLES_KEPT)
        if task.state is TaskState.FAILED:
            _keep(self._reasons, number, task.reason, FAILED_TASKS_KEPT)

    def _send_rows(self) -> None:
        if not self._changed_rows:
            return
        rows, self._changed_rows = list(self._changed_rows.values()), {}
        tasks = {row[0] for row in rows}
        self._send(
            {
                "type": "attempts",
                "texts": self._attempts.take_new_texts(),
                "rows": rows,
                "titles": {number: self._titles[number] for number in tasks & self._titles.keys()},
                "labels": {number: self._labels[number] for number in tasks & self._labels.keys()},
                "reasons": {number: self._reasons[number] for number in tasks & self._reasons.keys()},
            }
        )

    def _everything(self) -> bytes:
        """Return the first message for a page. There must be no unsent rows."""
        self._attempts.take_new_texts()
        return _line(
            {
                **self._about,
                "columns": COLUMNS,
                "outcomes": OUTCOME_NAMES,
                "texts": self._attempts.texts,
                "attempts": self._attempts.columns(),
                "titles": self._titles,
                "labels": self._labels,
                "reasons": self._reasons,
                "raft": self._sorted_raft(),
                "elections": self._elections,
                "logs": list(self._logs.values()),
                "problem": self._problem,
                "state": self._state,
                "type": "everything",
            }
        )

    def _send(self, message: Data) -> None:
        line = _line(message)
        for page in self._pages:
            if page.full():
                self._start_again(page)
            else:
                page.put_nowait(line)

    def _start_again(self, page: asyncio.Queue[bytes]) -> None:
        """Send everything to a page, instead of the messages that it has not read."""
        self._send_rows()  # to the other pages, with the new texts: `_everything` marks these as sent
        while not page.empty():
            page.get_nowait()
        page.put_nowait(self._everything())


def _keep(texts: dict[int, str], number: int, text: str, count: int) -> None:
    """Add the text of a task as the latest one, and forget the oldest one if there are more than `count`."""
    texts.pop(number, None)
    texts[number] = text
    if len(texts) > count:
        del texts[next(iter(texts))]


def _line(message: Data) -> bytes:
    """Return a message as it is sent, with the time."""
    return msgspec.json.encode({"now": now_ms(), **message}) + b"\n"
