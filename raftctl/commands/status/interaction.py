"""Feeds keys to the controller of ``raftctl status --watch``, and performs its actions in the background."""

import asyncio
import shlex
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog
from raftctl.cli import output
from raftctl.client.models import Task
from raftctl.commands.status.controller import LoadPane, Quit, Scroll, handle_key, handle_loaded_list
from raftctl.commands.status.list_reader import WINDOW_ROWS, ListReader
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.discovery.find import resolve_cluster
from raftctl.discovery.target import Target
from raftctl.views.bindings import Access, Row, format_help
from raftctl.views.pager import Pager
from raftctl.views.panels import Frame
from raftctl.views.status import Details
from raftctl.views.task_list import LOADING, TaskList
from raftctl.views.ui_state import Command, Pane, UiState
from raftd.errors import ExitCode, RaftdError

NOTICE_S = 4.0
"""How long a command's result replaces the keys in the bottom border."""
LIST_REFRESH_S = 1.0
MAX_LIST_REFRESH_S = 10.0
LIST_IDLE_RATIO = 10
"""After a slow read, a task list waits this many times as long, which bounds its load on the leader."""


class Interaction:
    """The UI state, the open pane's text, the open task lists and the running commands.

    Args:
        group: runs the background tasks. Call `finish` before leaving it.
        on_change: requests a redraw.
    """

    def __init__(
        self, client: TaskClient, target: Target, group: asyncio.TaskGroup, on_change: Callable[[], None]
    ) -> None:
        self.state = UiState()
        self.access = Access()
        self.pager = Pager()
        self._client = client
        # Resolve it now, so that a later `cluster use` cannot redirect a key to another cluster.
        self._target = Target(resolve_cluster(target.cluster)) if target.is_local else target.resolve()
        self._cluster_id = self._read_cluster_id()
        self._group = group
        self._on_change = on_change
        self._loader: asyncio.Task[None] | None = None
        self._commands: dict[tuple[str, ...], asyncio.Task[tuple[bool, str]]] = {}
        self._transcript = Pager(follow=True)
        self._lists: dict[str, TaskList] = {}  # by source id, including those that Esc returns to
        self._needs_rows = asyncio.Event()
        self._stale = False

    @property
    def task_list(self) -> TaskList:
        """The loaded part of the open task list."""
        source = self.state.list_source
        return self._lists.get(source.id, LOADING) if source else LOADING

    def press(self, key: str, frame: Frame | None) -> bool:
        """Handle a key, and return whether it quits. If no `frame` is visible, other keys are ignored."""
        if frame is None:
            return isinstance(handle_key(UiState(), key, (), self.access)[1], Quit)
        self.access = self._read_access(frame.details)
        self._stale = frame.view.stale
        selectable = self.task_list.rows if self.state.parent else frame.rows
        self.state, action = handle_key(self.state, key, selectable, self.access)
        if abs(self.state.position - self.task_list.anchor_index) > WINDOW_ROWS // 3:
            self._needs_rows.set()
        match action:
            case Scroll(rows):
                self.pager.scroll(rows)
            case LoadPane():
                self._load_pane()
            case Command() if self._read_cluster_id() != self._cluster_id:  # its name may have been reused
                self.state = replace(self.state, notice="error: this cluster was deleted; restart the watch")
            case Command(args=args):
                self.state = replace(self.state, notice=f"running: {_format_command(args)}")
                if args not in self._commands:
                    self._commands[args] = self._group.create_task(self._run(action))
        return isinstance(action, Quit)

    def report_running(self) -> None:
        """Name the commands that are still running. The terminal must have been restored."""
        for args in self._commands:
            output.print_error(f"note: `{_format_command(args)}` is still running; Ctrl-C does not stop it")

    async def finish(self) -> ExitCode:
        """Wait for the running commands, and print their results."""
        self._stop_loading()
        results = await asyncio.gather(*self._commands.values())
        for _, text in results:
            output.print_error(text)
        return ExitCode.OK if all(succeeded for succeeded, _ in results) else ExitCode.ERROR

    def _read_record(self) -> ClusterRecord | None:
        if not self._target.is_local:
            return None
        return ClusterDirectory(resolve_cluster(self._target.cluster)).read()

    def _read_cluster_id(self) -> str | None:
        record = self._read_record()
        return record.cluster_id if record else None

    def _read_access(self, details: Details) -> Access:
        """Determine the user's permissions. For a local cluster this needs no leader, so its keys can restore one."""
        record = self._read_record()
        if record is None:
            return Access(details.role, details.user)
        nodes = frozenset(record.names)
        return Access("operator", details.user, nodes, record.options.fault_injection, record.uses_ssh)

    def _stop_loading(self) -> None:
        if self._loader is not None:
            self._loader.cancel()

    def _load_pane(self) -> None:
        self._stop_loading()
        pane, row = self.state.pane, self.state.selected
        self.pager = Pager(follow=pane is Pane.OUTPUT)
        if pane is Pane.COMMANDS:
            self.pager = self._transcript
        elif pane is Pane.HELP:
            self.pager.write(format_help(self.access))
        elif pane and row:
            self._loader = self._group.create_task(self._inspect(pane, row.id, self.pager))
        elif source := self.state.list_source:
            if row is None:
                self._lists[source.id] = LOADING
            self._loader = self._group.create_task(self._follow_list(source))
        else:
            self._lists.clear()

    async def _follow_list(self, source: Row) -> None:
        """Reload the rows around the selection periodically, and when it nears their edge."""
        loop = asyncio.get_running_loop()
        while True:
            started_at = loop.time()
            self._needs_rows.clear()
            reader = ListReader(self._client, source, stale=self._stale)
            try:
                loaded = await reader.read(self._find_anchor(), from_end=self.state.position < 0)
            except RaftdError as error:
                self._lists[source.id] = replace(self.task_list, notice=f"error: {error.message}")
            else:
                self._lists[source.id] = loaded
                self.state = handle_loaded_list(self.state, loaded.rows, loaded.anchor_index)
            self._on_change()
            delay_s = max(LIST_IDLE_RATIO * (loop.time() - started_at), LIST_REFRESH_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(min(delay_s, MAX_LIST_REFRESH_S)):
                    await self._needs_rows.wait()

    def _find_anchor(self) -> Task | None:
        tasks = self.task_list.tasks
        return tasks[min(self.state.position, len(tasks) - 1)] if tasks else None

    async def _inspect(self, pane: Pane, task_id: str, pager: Pager) -> None:
        from raftctl.commands.status.actions import follow_output

        try:
            if pane is Pane.STACK:
                pager.write(await self._client.stack(task_id))
            else:
                await follow_output(self._client, task_id, pager, self._on_change)
        except RaftdError as error:
            pager.write_line(f"error: {error.message}")
            if error.hint:
                pager.write_line(f"try: {error.hint}")
        self._on_change()

    async def _run(self, command: Command) -> tuple[bool, str]:
        """Run a command. A one-line success usually becomes a notice; anything else opens a pane."""
        from raftctl.commands.status.actions import run_command

        args = command.args
        _, *target_flags = shlex.split(self._target.command_prefix)
        succeeded, text = await run_command([*target_flags, *args])
        del self._commands[args]
        self._transcript.write_line(f"$ {_format_command(args)}\n{text}")
        if succeeded and "\n" not in text and not command.binding.shows_transcript:
            self.state = replace(self.state, notice=text)
            asyncio.get_running_loop().call_later(NOTICE_S, self._expire_notice, text)
        else:
            self.state = replace(self.state, notice="", pane=Pane.COMMANDS)
            self._load_pane()
        self._on_change()
        return succeeded, text

    def _expire_notice(self, text: str) -> None:
        if self.state.notice == text:
            self.state = replace(self.state, notice="")
            self._on_change()


def _format_command(args: tuple[str, ...]) -> str:
    return f"{prog()} {shlex.join(args)}"
