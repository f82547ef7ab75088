"""`Startup`: starts those nodes of a local cluster that are down, and waits for them.

Each round of the wait looks at the processes first, and starts what is missing. So it does not matter how far an
earlier command has come, or whether a node was about to end when this one began.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import WaitTimedOut
from raftctl.client.routing.polling import Poller
from raftctl.client.routing.probe import find_leader
from raftctl.cluster import join_files, start_errors
from raftctl.cluster.machines import Backend, LaunchStatus
from raftctl.cluster.readiness import (
    NOT_STARTED,
    UNREACHABLE,
    explain_unready,
    find_unreachable,
    format_reasons,
    probe_nodes,
)
from raftctl.cluster.start_errors import NodesFailed, NotReady, StartFailed
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord

PARTITION_GRACE_S = 2.0
"""After this time, stop waiting for nodes that fault injection has cut off: they may never become ready."""


@dataclass(slots=True)
class StartResult:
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


class Stage(Enum):
    """How long a start waits for each node that has not failed."""

    LAUNCHED = "it has a process"
    SERVING = "it answers; too few nodes may run for a leader"
    READY = "it has applied the leader's log, and can run tasks"


class Startup:
    """One start of some nodes. If a node fails, the others continue: they may have the last copies of the data.

    If the cluster is being created, the first failure is raised instead.

    Args:
        moved: whether the nodes accept data directories that were copied.
    """

    def __init__(
        self,
        directory: ClusterDirectory,
        record: ClusterRecord,
        machines: Backend,
        wait: Poller,
        moved: bool,
    ) -> None:
        self._directory = directory
        self._record = record
        self._machines = machines
        self._wait = wait
        self._moved = moved
        self._started: set[str] = set()
        self._failures: dict[str, StartFailed] = {}
        self._outcome = StartResult()
        self._index = 0  # the last log entry that the nodes must have applied; 0: not known yet

    async def run(
        self, names: Sequence[str], until: Stage, resumed: Sequence[str], unusable: Sequence[StartFailed]
    ) -> StartResult:
        """Start these nodes, and wait for them. `resumed` are nodes that count as started, too.

        Args:
            unusable: the nodes whose machines cannot start them.

        Raises:
            NotReady: nodes were late. With `Stage.READY`, they only count as failed if the others are a quorum.
        """
        directory, record, failures = self._directory, self._record, self._failures
        members = [node for node in map(record.node, names) if not node.worker]
        workers = [node for node in map(record.node, names) if node.worker]
        join_files.refresh_invitation(directory, record)
        self._note_failures(unusable)
        async with AsyncClient(directory.endpoints(record), timeout_s=self._wait.remaining_s) as client:
            if workers and not directory.invitation_file.exists():
                await self._wait_for(client, members, Stage.SERVING)
                await join_files.invite_workers(directory, record, client)
            await self._wait_for(client, members + workers, until)
        started = {*resumed, *self._started} - failures.keys()
        self._outcome.started = [name for name in record.names if name in started]
        self._outcome.failures = [failures[name] for name in record.names if name in failures]
        return self._outcome

    async def _wait_for(self, client: AsyncClient, nodes: Sequence[NodeRecord], until: Stage) -> None:
        record, missing = self._record, dict[str, str]()
        excuse_at_s = time.monotonic() + PARTITION_GRACE_S

        async def lacks() -> str:
            nonlocal missing
            waiting = await self._launch(nodes)
            left = [node for node in nodes if node.name not in self._failures]
            self._outcome = StartResult()  # forget the leader and the cuts of the last round
            if waiting or until is Stage.LAUNCHED:
                missing = dict.fromkeys(waiting, NOT_STARTED)
            elif until is Stage.SERVING or not record.has_quorum_without(self._failures):
                missing = dict.fromkeys(await find_unreachable(client, left), UNREACHABLE)
            else:
                missing = await self._not_ready(client, left, excuses=time.monotonic() >= excuse_at_s)
            ready = f"{len(left) - len(missing)} of {len(left)} nodes ready"
            return f"{ready}; {format_reasons(missing)}" if missing else ""

        try:
            await self._wait.until(lacks)
        except WaitTimedOut:
            works = until is Stage.READY and record.has_quorum_without({*self._failures, *missing})
            if not (works and record.complete):
                raise NotReady(self._directory, missing, list(self._failures.values())) from None
            for name, lack in missing.items():
                self._failures[name] = start_errors.timeout_error(self._directory, name, lack)

    async def _not_ready(
        self, client: AsyncClient, nodes: Sequence[NodeRecord], *, excuses: bool
    ) -> dict[str, str]:
        """Return the nodes that are not ready, and what they lack. With `excuses`, leave out those that are cut off."""
        infos = await probe_nodes(client, nodes)
        if (leader := find_leader(infos.values())) is not None:
            self._outcome.leader = leader.name
            # While clients submit tasks, followers never have all entries. So wait only for those of the first look.
            self._index = min(self._index or leader.commit_index, leader.commit_index)
        missing = {}
        for node in nodes:
            info = infos.get(node.name)
            # If `node add` was interrupted before the cluster had added this node, it never becomes ready.
            is_outside = not node.joined and info is not None and info.membership == "joining"
            if not is_outside and (lack := explain_unready(info, leader, self._index)):
                missing[node.name] = lack
        if missing and excuses and leader is not None:
            cut = {name for pair in self._directory.read_partitions() for name in pair}
            self._outcome.cut_off = {name: missing.pop(name) for name in list(missing) if name in cut}
        return missing

    async def _launch(self, nodes: Sequence[NodeRecord]) -> list[str]:
        """Start the nodes that are down and have not failed, and note failures. Return those that must still wait."""
        waiting = []
        left = [node for node in nodes if node.name not in self._failures]
        for name, result in (await self._machines.launch(self._record, left, moved=self._moved)).items():
            if isinstance(result, StartFailed):
                self._note_failures([result])
            elif result is LaunchStatus.WAITING:
                waiting.append(name)
            else:
                self._started.add(name)
        return waiting

    def _note_failures(self, failures: Sequence[StartFailed]) -> None:
        """Note that these nodes have failed. Raise StartFailed if a new cluster cannot begin without them."""
        self._failures |= {failure.node: failure for failure in failures}
        if failures and not self._record.complete:
            raise failures[0]
        members = [node.name for node in self._record.members]
        is_new = self._record.uses_ssh and not any(map(self._directory.has_store, members))
        if is_new and self._failures.keys() & members:  # the first start waits for all members
            raise NodesFailed(list(self._failures.values()))
