"""`Starting`: starts those nodes of a local cluster that are down, and waits for them.

Each round of the wait looks at the processes first, and starts what is missing. So it does not matter how far an
earlier command has come, or whether a node was about to end when this one began.
"""

import subprocess
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import WaitTimedOut
from raftctl.client.polling import Wait
from raftctl.client.routing.survey import leading
from raftctl.cluster import spawn, start_errors
from raftctl.cluster.ports import is_listening
from raftctl.cluster.readiness import SILENT, ask_nodes, sentence, why_not_ready
from raftctl.cluster.start_errors import NotReady, StartFailed
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftctl.discovery.process import identify, is_ending

WORKERS_AT_ONCE = 4
"""Dozens of workers that load Python at the same time would delay the election of a leader."""

EXCUSE_AFTER_S = 2.0
"""After this time, stop waiting for nodes that fault injection has cut off: they may never become ready."""


@dataclass(slots=True)
class Outcome:
    """The result of a start.

    Attributes:
        started: the nodes that were down or paused, and run now.
        failures: why nodes did not start.
        leader: None if there is none, or if the command has not waited for one.
        cut_off: the nodes that are not ready because of fault injection, and what they lack.
        created: whether the cluster is new.
    """

    started: list[str] = field(default_factory=list)
    failures: list[StartFailed] = field(default_factory=list)
    leader: str | None = None
    cut_off: dict[str, str] = field(default_factory=dict)
    created: bool = False


class Starting:
    """One start of some nodes. If a node fails, the others continue: they may have the last copies of the data.

    If the cluster is being created, the first failure is raised instead. Call `release` at the end.

    Args:
        moved: whether the nodes accept data directories that were copied.
    """

    def __init__(
        self, directory: ClusterDirectory, record: ClusterRecord, wait: Wait, *, moved: bool
    ) -> None:
        self._directory = directory
        self._record = record
        self._wait = wait
        self._moved = moved
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._loading: list[NodeRecord] = []  # workers that were started, and do not listen yet
        self._failures: dict[str, StartFailed] = {}
        self._leader: str | None = None
        self._index = 0  # the last log entry that the nodes must have applied; 0: not known yet
        self._cut_off: dict[str, str] = {}

    def outcome(self, resumed: Sequence[str]) -> Outcome:
        """Return what has happened. `resumed` are nodes that count as started, too."""
        names, failures = self._record.names, self._failures
        started = [name for name in names if name in (*resumed, *self._processes) and name not in failures]
        return Outcome(
            started, [failures[name] for name in names if name in failures], self._leader, self._cut_off
        )

    def release(self) -> None:
        """Let the nodes continue without this process."""
        for process in self._processes.values():
            if process.poll() is None:
                process.returncode = 0  # otherwise Popen warns that the process still runs

    # --- how long to wait ---------------------------------------------------------------------------------------------

    async def until_launched(self, nodes: Sequence[NodeRecord]) -> None:
        """Wait until each node has a process, or has failed."""

        async def lacks() -> str:
            waiting = self._launch(nodes)
            return f"starting {', '.join(waiting)}" if waiting else ""

        await self._wait.until(lacks)

    async def until_serving(self, client: AsyncClient, nodes: Sequence[NodeRecord]) -> None:
        """Wait until each node answers, or has failed. There may be no leader. Raises NotReady at the time limit."""
        if late := await self._until(nodes, lambda left: _silent(client, left)):
            raise self._not_ready(late)

    async def until_ready(self, client: AsyncClient, nodes: Sequence[NodeRecord]) -> None:
        """Wait until each node is ready, or has failed. At the time limit, the other nodes count as failed.

        Raises:
            NotReady: at the time limit, too few members for a quorum were ready.
        """
        excuse_at_s = time.monotonic() + EXCUSE_AFTER_S

        async def look(left: Sequence[NodeRecord]) -> dict[str, str]:
            if not self._record.has_quorum_without(self._failures):
                self._leader = None
                return await _silent(client, left)
            missing = await self._lacks_of(client, [node for node in left if node.joined])
            if self._leader is not None and time.monotonic() >= excuse_at_s:
                cut = {name for pair in self._directory.read_cuts() for name in pair}
                self._cut_off = {name: missing.pop(name) for name in list(missing) if name in cut}
            # A node that has not joined may not be a member. Then it never becomes ready.
            return missing | await _silent(client, [node for node in left if not node.joined])

        late = await self._until(nodes, look)
        if late and (
            not self._record.complete or not self._record.has_quorum_without({*self._failures, *late})
        ):
            raise self._not_ready(late)
        self._failures |= {name: start_errors.late(self._directory, name, late[name]) for name in late}

    async def _until(
        self, nodes: Sequence[NodeRecord], look: Callable[[Sequence[NodeRecord]], Awaitable[dict[str, str]]]
    ) -> Mapping[str, str]:
        """Wait until `look` finds nothing missing in the nodes that have not failed. Return what it has found last."""
        missing: dict[str, str] = {}

        async def lacks() -> str:
            nonlocal missing
            waiting = self._launch(nodes)
            left = [node for node in nodes if node.name not in self._failures]
            missing = dict.fromkeys(waiting, "is not started yet") or await look(left)
            return (
                f"{len(left) - len(missing)} of {len(left)} nodes ready; {sentence(missing)}"
                if missing
                else ""
            )

        with suppress(WaitTimedOut):
            await self._wait.until(lacks)
        return missing

    async def _lacks_of(self, client: AsyncClient, nodes: Sequence[NodeRecord]) -> dict[str, str]:
        """Return the nodes that are not ready, and what they lack."""
        # A node that has not joined may be the leader, if `node add` was interrupted.
        infos = await ask_nodes(client, dict.fromkeys((*self._record.possible_members, *nodes)))
        leader = leading(infos.values())
        self._leader = None if leader is None else leader.name
        if leader is not None:
            # While clients submit tasks, followers never have all entries. So wait only for those of the first look.
            self._index = min(self._index or leader.commit_index, leader.commit_index)
        lacks = {node.name: why_not_ready(infos.get(node.name), leader, self._index) for node in nodes}
        return {name: lack for name, lack in lacks.items() if lack}

    def _not_ready(self, late: Mapping[str, str]) -> NotReady:
        return NotReady(self._directory, late, list(self._failures.values()))

    # --- the processes ------------------------------------------------------------------------------------------------

    def _launch(self, nodes: Sequence[NodeRecord]) -> list[str]:
        """Start the nodes that are down, each at most once, and note failures. Return those that must still wait."""
        self._loading = [
            node for node in self._loading if node.name not in self._failures and not is_listening(node.port)
        ]
        waiting = []
        for node in nodes:
            if node.name in self._failures:
                continue
            try:
                if node.name in self._processes:
                    self._check_runs(node.name)
                elif (process := self._directory.running(node.name)) is not None:
                    if is_ending(process):  # it was just killed, and still has its ports and its lock
                        waiting.append(node.name)
                elif node.worker and len(self._loading) >= WORKERS_AT_ONCE:
                    waiting.append(node.name)
                else:
                    self._spawn(node)
            except StartFailed as failure:
                if not self._record.complete:
                    raise
                self._failures[node.name] = failure
        return waiting

    def _spawn(self, node: NodeRecord) -> None:
        """Start the process of a node, and write its ``pid.json``. Raises StartFailed."""
        directory, record, name = self._directory, self._record, node.name
        # Do not leave this to raftd. If no other member knows an earlier start, its join file lets it begin again,
        # empty or from the old backup. That is always so in a cluster with a single member.
        if record.complete and node in record.members and not directory.has_store(name):
            raise start_errors.lost_store(directory, record, name)
        run = spawn.raftd()["run", *spawn.run_options(directory, record, node), *["--moved"] * self._moved]
        environment = spawn.node_environment(directory.mark(record, name))
        try:
            directory.forget_process(
                name
            )  # if this command is killed now, the next one finds the node by its lock
            process = spawn.spawn(run, directory.join_file(node), directory.node(name), environment)
            self._processes[name] = process
            if (identity := identify(process.pid)) is not None:
                directory.write_process(name, identity)
        except OSError as error:
            if name in self._processes:  # the disk is full, for example: then the node cannot work either
                self._processes[name].kill()
                self._processes[name].wait()
            raise start_errors.not_spawned(name, error) from error
        if node.worker:
            self._loading.append(node)

    def _check_runs(self, name: str) -> None:
        """Raise StartFailed if the process that was started for a node has ended."""
        if (code := self._processes[name].poll()) is not None:
            # A killed command may have started this node, too. Then the process that was second to its lock has ended.
            self._directory.forget_process(name)
            if self._directory.running(name) is None:
                raise start_errors.ended_early(self._directory, name, code)


async def _silent(client: AsyncClient, nodes: Sequence[NodeRecord]) -> dict[str, str]:
    """Return the nodes that do not serve yet. A worker only has to listen: it answers through a member, if one runs."""
    infos = await ask_nodes(client, [node for node in nodes if not node.worker])
    return {
        node.name: SILENT
        for node in nodes
        if not (is_listening(node.port) if node.worker else node.name in infos)
    }
