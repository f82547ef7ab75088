"""`Launcher`: creates, starts, stops and deletes a cluster and its nodes, on this machine or on hosts over ssh.

Each method looks at the files and the processes, and does what is left. So after Ctrl-C, a timeout or a killed command,
call it again. Changes of one cluster happen one at a time, under its lock.
"""

import asyncio
import itertools
import re
import shutil
import signal
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from raftctl.base.durations import format_duration, format_iso
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import WaitTimedOut
from raftctl.client.routing.polling import Poller
from raftctl.cluster import join_files, partitions, ports, resource_split
from raftctl.cluster.join_files import Backup
from raftctl.cluster.machines import STATE_BY_SIGNAL, STOP_GRACE_S, Backend, LocalBackend
from raftctl.cluster.membership import LEADER, AddRejected
from raftctl.cluster.start_errors import (
    RETRY_HINT,
    HostsFailed,
    NodesFailed,
    NotReady,
    StartFailed,
    read_log_tail,
)
from raftctl.cluster.startup import Stage, StartResult, Startup
from raftctl.cluster.up_options import DEFAULT_SIZE, MAX_SIZE, MAX_WORKERS, UpOptions
from raftctl.discovery import slow_elections
from raftctl.discovery.cluster_files import ClusterDirectory, CorruptState
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftctl.discovery.locks import LockTimeout, lock_cluster
from raftctl.discovery.process import (
    ProcessState,
)
from raftctl.discovery.target import NAME_PATTERN
from raftctl.errors import CliError, UsageError, hint_for_message
from raftd.errors import ExitCode, RaftdError

TIMEOUT_S = 60.0
CREATE_ATTEMPTS = 3
PORT_TIMEOUT_S = 1.0
SLOW_STOP_S = 2.0


def _ignore(_: str) -> None:
    """Do nothing. The default of `Launcher.progress` and `Launcher.note`."""


@dataclass(frozen=True, slots=True)
class Launcher:
    """Runs the nodes of the local cluster in this directory.

    Methods raise CliError if there is no such cluster or node (exit code 3), or if the cluster runs on another machine
    or another command is changing it (exit code 6).

    Attributes:
        timeout_s: how long a start may take, and how long to wait for another command that changes the cluster.
        progress: called with the current step, for a line that is overwritten by the next step.
        note: called with messages that the user should still see afterwards.
        moved: whether nodes accept data directories that were copied.
    """

    directory: ClusterDirectory
    timeout_s: float = TIMEOUT_S
    progress: Callable[[str], None] = _ignore
    note: Callable[[str], None] = _ignore
    moved: bool = False

    # --- creating -----------------------------------------------------------------------------------------------------

    async def up(self, request: UpOptions, *, wait: bool = True) -> StartResult:
        """Create the cluster. If it exists, do the same as `start`.

        Raises:
            StartFailed: a new cluster did not start. It is deleted, because an empty cluster is not worth repairing.
                On hosts, it stays as soon as a node was started: they may not be reachable to stop it.
            CliError: the cluster exists, and differs from the request (exit code 6).
        """
        async with self._locked():
            record = self.directory.read()
            if record is not None and record.complete and (not record.uses_ssh or self.directory.ssh_nodes()):
                request.check_matches(record)
                return await self._start(record, record.names, Stage.READY if wait else Stage.LAUNCHED)
            attempt = 1
            while True:
                await self._delete(self.directory.read())  # what a killed command has left
                try:
                    return await self._create(request, wait=wait)
                except BaseException as failure:
                    if self.directory.ssh_nodes():
                        raise
                    port_lost = isinstance(failure, StartFailed) and self._has_lost_port(failure.node)
                    await self._delete(self.directory.read())
                    if not port_lost or attempt == CREATE_ATTEMPTS:
                        _suggest_repetition(failure)
                        raise
                self.progress("another program has taken a port: trying other ports")
                attempt += 1

    async def _create(self, request: UpOptions, *, wait: bool) -> StartResult:
        record = self._write_cluster(request)
        # Even without `wait`, each member must have served once: it cannot start again without a data directory.
        until = Stage.READY if wait or request.slow else Stage.SERVING
        outcome = await self._start(record, record.names, until)
        if request.slow:
            async with AsyncClient(self.directory.endpoints(record), timeout_s=self.timeout_s) as client:
                await client.admin.set_settings({"lease_ms": slow_elections.LEASE_MS})
                if len(record.members) > 1:  # the longer leases take effect when the next leader begins
                    await client.admin.transfer_leadership()
            outcome.leader = (await self._start(record, record.names, until)).leader
        self.directory.write(replace(record, complete=True))
        outcome.created = True
        return outcome

    def _write_cluster(self, request: UpOptions) -> ClusterRecord:
        """Write the files of a new cluster, and return its record."""
        directory, options, backup = self.directory, request.resolve(), request.backup
        size, worker_count = request.size or DEFAULT_SIZE, request.workers or 0
        directory.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if request.config is not None:
            shutil.copyfile(request.config, directory.config_file)
        if backup is not None:
            directory.backup_link.symlink_to(backup.path.absolute())
            backup = Backup(directory.backup_link, backup.checksum, backup.accept_loss)
        with ports.reserve_ports(0 if request.hosts else size + worker_count, self.timeout_s) as chosen:
            nodes = [
                *request.hosts,
                *(NodeRecord(f"n{n}", "", port) for n, port in enumerate(chosen[:size], 1)),
            ]
            nodes += [NodeRecord(f"w{n}", "", port, worker=True) for n, port in enumerate(chosen[size:], 1)]
            names, addresses = zip(
                *((node.name, node.address) for node in nodes if not node.worker), strict=True
            )
            files = join_files.prepare(
                directory.path, directory.name, addresses, options.allow, backup, names=names
            )
            store_ids = {file.name: f"{file.store_id:016x}" for file in files.values()}
            cluster_id, now = next(iter(files.values())).cluster_id, format_iso(1000 * time.time())
            record = ClusterRecord(
                directory.name, cluster_id, now, options, nodes=(), complete=bool(request.hosts)
            )
            for node in nodes:
                record = record.with_node(replace(node, store_id=store_ids.get(node.name, "")))
            directory.create(record)
        return record

    def _has_lost_port(self, name: str) -> bool:
        """Return whether another program has taken the port of a new node, after it was chosen."""
        if (record := self.directory.read()) is None or record.uses_ssh or self.directory.live_process(name):
            return False
        return ports.find_port_conflict(record.node(name).port) is not None

    # --- starting -----------------------------------------------------------------------------------------------------

    async def start(self, *, wait: bool = True) -> StartResult:
        """Start all nodes that are down, and resume paused ones. With `wait`, return when they are ready.

        Nodes that fail are named in the result, and the others run.

        Raises:
            NotReady: too few nodes for a quorum were ready in time.
        """
        async with self._locked():
            record = self.directory.require()
            return await self._start(record, record.names, Stage.READY if wait else Stage.LAUNCHED)

    async def start_nodes(self, names: Sequence[str]) -> StartResult:
        """Do the same as `start` for some nodes, but wait only until they answer: too few may run for a leader."""
        async with self._locked():
            return await self._start(self.directory.require(), names, Stage.SERVING)

    async def _start(self, record: ClusterRecord, names: Sequence[str], until: Stage) -> StartResult:
        record.require_nodes(names)
        with self._machines(record) as machines:
            unusable = await machines.look(names, to_start=True)
            paused = [name for name in names if self.directory.state(name) is ProcessState.PAUSED]
            if resumed := await machines.signal(paused, signal.SIGCONT):
                self.note(f"resumed {', '.join(resumed)}")
            if record.complete and not record.uses_ssh:
                record = await self._with_free_ports(record, names)
            starting = Startup(
                self.directory, record, machines, Poller(self.timeout_s, self.progress), self.moved
            )
            outcome = await starting.run(names, until, resumed, unusable)
            if record.uses_ssh:  # new nodes have data directories now
                await machines.look(
                    [name for name in names if self.directory.state(name) is ProcessState.RUNNING]
                )
            return outcome

    async def _with_free_ports(self, record: ClusterRecord, names: Iterable[str]) -> ClusterRecord:
        """Give a new port to each of these nodes that is down, if another program uses its port.

        The other members learn the new address when the node connects to them, or when they start. Workers learn it
        from the members, or from their join file.
        """
        lost: dict[NodeRecord, int] = {}

        async def lacks() -> str:
            nonlocal lost
            down = [record.node(name) for name in names if self.directory.live_process(name) is None]
            lost = {node: taken for node in down if (taken := ports.find_port_conflict(node.port))}
            return "waiting for ports" if lost else ""

        with suppress(WaitTimedOut):  # the socket of a node that was just killed may exist a little longer
            await Poller(PORT_TIMEOUT_S).until(lacks)
        if lost:
            with ports.reserve_ports(len(lost), self.timeout_s) as chosen:
                for (node, taken), port in zip(lost.items(), chosen, strict=True):
                    record = record.with_node(replace(node, port=port))
                    self.note(f"another program uses port {taken}; {node.name} now uses port {port}")
                self.directory.write(record)
        return record

    # --- restarting ---------------------------------------------------------------------------------------------------

    async def restart(self, request: UpOptions) -> StartResult:
        """Change the options of the cluster, stop all nodes, and start them again."""
        await self._change_options(request)
        await self.stop(self.directory.require().names, with_grace=False)
        return await self.start()

    async def rolling_restart(
        self, request: UpOptions, around: Callable[[str], AbstractAsyncContextManager[object]]
    ) -> StartResult:
        """Change the options of the cluster, and restart one node after the other. Start those that are down first.

        The next node is stopped only when all others have the committed log entries and can run tasks. The leader is
        the last one, so that the leadership moves only once: when a leader is stopped, it first transfers it.

        Args:
            around: returns the context in which a node is restarted, for example one in which it has no tasks.
        """
        await self._change_options(request)
        await self.look()
        left = [
            name
            for name in self.directory.require().names
            if self.directory.state(name) is not ProcessState.GONE
        ]
        outcome = await self.start()
        started = outcome.started
        while left and not outcome.failures:  # if a node is down, stopping another one could lose the quorum
            name = next((name for name in left if name != outcome.leader), left[0])
            left.remove(name)
            async with around(name):
                await self.stop([name])
                outcome = await self.start()
            started += outcome.started
        outcome.started = list(dict.fromkeys(started))
        return outcome

    async def _change_options(self, request: UpOptions) -> None:
        async with self._locked():
            record = self.directory.require()
            self.directory.write(replace(record, options=request.apply_to(record.options)))

    # --- signals, stopping and deleting -------------------------------------------------------------------------------

    async def look(self) -> None:
        """If the nodes run on hosts, ask these, so that `directory` knows their states and has their present keys."""
        if names := self.directory.ssh_nodes():
            with self._machines(self.directory.read()) as machines:
                await machines.look(names)

    async def signal(self, names: Sequence[str], number: int) -> list[str]:
        """Send SIGKILL, SIGSTOP or SIGCONT to nodes, and wait for the effect. Return the nodes that have changed.

        Only raftd gets the signal, not the processes that it has started. This does not take the lock, so a node can be
        killed while ``cluster start`` waits for it.

        Raises:
            CliError: a node cannot be paused or resumed, because it is down (exit code 4).
        """
        record = self.directory.require()
        record.require_nodes(names)
        with self._machines(record) as machines:
            if failures := await machines.look(names):
                raise HostsFailed("no signal was sent", failures)
            states = {name: self.directory.state(name) for name in names}
            down = [name for name in names if states[name] is ProcessState.GONE]
            if down and number != signal.SIGKILL:
                raise CliError(f"{down[0]} is down", f"raftctl node start {down[0]}", ExitCode.UNAVAILABLE)
            left = [name for name in names if states[name] is not STATE_BY_SIGNAL[number]]
            return await machines.signal(left, number)

    async def stop(self, names: Sequence[str] | None = None, *, with_grace: bool = True) -> list[str]:
        """Stop these nodes, or all, and keep their data. Return the names of those that ran.

        Args:
            with_grace: whether the tasks of named nodes get their grace. It is never so without `names`.

        Raises:
            HostsFailed: a host cannot be reached. If all nodes were to stop, the others have stopped; otherwise none.
        """
        async with self._locked():
            record = self.directory.require(allow_legacy=names is None)
            record.require_nodes(names or ())
            with self._machines(record) as machines:
                if names is None:
                    return await self._stop_all(machines, record.names)
                if failures := await machines.look(names):
                    raise HostsFailed("no node was stopped", failures)
                if not with_grace:
                    return await machines.stop(names, with_grace=False)
                noting = asyncio.create_task(self._note_slow_stop(record, names))
                try:
                    return await machines.stop(names, with_grace=True)
                finally:
                    noting.cancel()
                    await asyncio.wait([noting])

    async def _note_slow_stop(self, record: ClusterRecord, names: Sequence[str]) -> None:
        """Say for which tasks these nodes wait, unless this is cancelled soon."""
        await asyncio.sleep(SLOW_STOP_S)
        tasks, nodes, raftctl = [], " ".join(names), f"raftctl -c {self.directory.name}"
        with suppress(RaftdError):  # there may be no leader
            async with AsyncClient(self.directory.endpoints(record)) as client:
                tasks = [
                    one
                    async for one in client.tasks(states=["running"])
                    if one.grace_ms and one.attempts[-1].node in names
                ]
        if tasks:
            self.note(
                f"waiting up to {format_duration(max(one.grace_ms for one in tasks))} for "
                f"{', '.join(one.task_id for one in tasks)} to end (--grace); "
                f"to end the wait: Ctrl-C, then {raftctl} node stop {nodes}"
            )
        else:
            await asyncio.sleep(STOP_GRACE_S)
            self.note(
                f"still waiting for the end of tasks and nodes; if they hang: {raftctl} node kill {nodes}"
            )

    async def _stop_all(self, machines: Backend, names: Collection[str]) -> list[str]:
        """Stop all of these nodes that can be reached. Raises HostsFailed afterwards if there are others."""
        failures = await machines.look(names)
        unknown = [failure.node for failure in failures]
        stopped = await machines.stop([name for name in names if name not in unknown], with_grace=False)
        if failures:
            raise HostsFailed(
                f"stopped {', '.join(stopped) or 'nothing'}, but {', '.join(unknown)} may still run", failures
            )
        return stopped

    async def down(self, *, purge: bool = False) -> bool:
        """Stop the cluster and delete its files. Return False if there was no such cluster.

        Raises:
            CorruptState: its files are damaged, and `purge` is False.
            HostsFailed: a host cannot be reached. The other nodes have stopped. With `purge`, all else is deleted.
        """
        if not self.directory.exists():
            return False
        async with self._locked():
            try:
                record = self.directory.read()
            except CorruptState:
                if not purge:
                    raise
                record = None
            await self._delete(record, purge=purge)
        return True

    async def _delete(self, record: ClusterRecord | None, *, purge: bool = False) -> None:
        directory = self.directory
        if not directory.exists():
            return
        names = directory.ssh_nodes() or directory.processes()
        with self._machines(record) as machines:
            try:
                await self._stop_all(machines, names)
                await machines.delete(names)
            except HostsFailed as error:
                if not purge:
                    error.try_ += (
                        f"; if a host is gone for good: raftctl cluster down {directory.name} --purge"
                    )
                    raise
                await machines.delete(
                    [name for name in names if directory.state(name) is not ProcessState.UNKNOWN]
                )
                directory.remove()
                left = f"~/.local/state/raftd/{directory.name}-{record.cluster_id if record else 'ID'}"
                error.try_ = f"all else is deleted; there, stop raftd and delete {left}"
                raise
        self._note_mount_points(directory.remove())

    def _note_mount_points(self, paths: Iterable[Path]) -> None:
        for path in paths:
            self.note(f"{path} is a mount point: it was emptied, but cannot be deleted while it is mounted")

    # --- adding and removing nodes ------------------------------------------------------------------------------------

    @asynccontextmanager
    async def add(self, name: str = "", *, worker: bool = False, old: str = "") -> AsyncIterator[NodeRecord]:
        """Create and start a node, and yield it when it serves. The block adds it to the cluster (`membership`).

        The node has joined when the block ends. Until then, a call with the same arguments continues with this node.
        A new node is deleted again if it does not start, or if the block raises `AddRejected`.

        Args:
            name: empty for the next free number. On hosts, it is a host as in ``--hosts``.
            old: the member that this node replaces. The block removes it.

        Raises:
            CliError: there is a node with this name (exit code 6), or the name is not valid (exit code 2).
        """
        # Without this lock, a second `node add` would take the node of the first one for an interrupted one.
        async with self._locked(".add"):
            async with self._locked():
                before = self.directory.require()
                on_host = _node_on_host(before, name, worker)
                name = _name_to_add(self.directory, before, on_host.name if on_host else name, worker, old)
                await self._write_node(before, name, worker, old, on_host)
            try:
                if failures := (await self.start_nodes([name])).failures:
                    raise NodesFailed(failures)
            except StartFailed as failure:
                if name not in before.names and not isinstance(failure, NotReady):
                    await self._undo_add(name, before)
                    _suggest_repetition(failure)
                raise
            store_id = "" if worker else self.directory.store_id(self.directory.require().node(name))
            try:
                yield await self._change_node(name, store_id=store_id, replaces=old)
            except AddRejected:
                if name not in before.names:  # otherwise the request of an earlier command may still add it
                    await self._undo_add(name, before)
                raise
            await self._change_node(name, joined=True, replaces="")

    async def _write_node(
        self, record: ClusterRecord, name: str, worker: bool, old: str, on_host: NodeRecord | None
    ) -> None:
        """Write the join file and the record of a new node, unless an interrupted command has done so."""
        if worker:  # the user may have withdrawn the last invitation
            async with AsyncClient(self.directory.endpoints(record), timeout_s=self.timeout_s) as client:
                await join_files.invite_workers(self.directory, record, client)
        if name not in record.names:
            with ports.reserve_ports(1, self.timeout_s) as (port,):
                node = replace(
                    on_host or NodeRecord(name, "", port, worker=worker), joined=False, replaces=old
                )
                if not worker:
                    join_files.write_new_member(self.directory, record, node)
                self.directory.write(record.with_node(node))

    async def _change_node(self, name: str, **changes: object) -> NodeRecord:
        async with self._locked():
            record = self.directory.require()
            record = record.with_node(replace(record.node(name), **changes))
            self.directory.write(record)
            join_files.refresh_invitation(self.directory, record)
        return record.node(name)

    async def _undo_add(self, name: str, before: ClusterRecord) -> None:
        """Delete a node that the cluster has certainly never added. Its number can be used again."""
        await self.remove(name)
        async with self._locked():
            numbers = {
                "numbers_given": before.numbers_given,
                "worker_numbers_given": before.worker_numbers_given,
            }
            self.directory.write(replace(self.directory.require(), **numbers))

    def check_runs(self, name: str) -> None:
        """Raise StartFailed, with its last log lines, if the process of a new node has ended."""
        if self.directory.state(name) is ProcessState.GONE:
            message = f"{name} ended before it had joined the cluster"
            raise StartFailed(name, message, read_log_tail(self.directory, name), RETRY_HINT)

    async def remove(self, name: str, *, keep_data: bool = False) -> Path | None:
        """Stop and delete a node that the cluster has removed. Return the directory of its files if they are kept."""
        directory = self.directory
        async with self._locked():
            record = directory.require()
            if name not in record.names:
                return None
            with self._machines(record) as machines:
                try:
                    await self._stop_all(machines, [name])
                    await machines.delete([] if keep_data else [name])
                except HostsFailed as error:  # a host is often removed because it is broken
                    self.note(f"the files of {name} stay on its host; {error.details[0]}")
            if not keep_data:  # delete the files first: on a full disk, this makes room for the new record
                self._note_mount_points(directory.remove(name))
            directory.write(record.without_node(name))
            if not (node := record.node(name)).worker:
                directory.join_file(node).unlink(missing_ok=True)
            partitions.update_cuts(directory)
            if resource_split.has_share(directory, name):
                self.note(
                    f"the next node that starts gets the memory and GPUs of {name}: raftctl node restart NODE"
                )
        if keep_data and node.ssh:
            directory.remove(name)  # only copies are here
            return Path(f"{node.ssh}:.local/state/raftd/{record.name}-{record.cluster_id}/{name}")
        return directory.node(name) if keep_data else None

    async def wipe(self, name: str) -> None:
        """Stop a member that the cluster has removed, and delete its files. `add` then starts it with a new store."""
        directory = self.directory
        async with self._locked():
            record = directory.require()
            with self._machines(record) as machines:
                await self._stop_all(machines, [name])
                await machines.delete([name])
            self._note_mount_points(directory.remove(name))
            node = replace(record.node(name), store_id="", joined=False)
            join_files.write_new_member(directory, record.with_node(node), node)
            directory.write(record.with_node(node))

    # --- the machines and the lock ------------------------------------------------------------------------------------

    def _machines(self, record: ClusterRecord | None) -> closing[Backend]:
        """Return the machines of the cluster, for a ``with`` block. `record` is None if it is damaged."""
        if self.directory.ssh_nodes() or (record is not None and record.uses_ssh):
            from raftctl.cluster.hosts import SshBackend  # slow to import

            return closing(SshBackend(self.directory, record, self.progress))
        return closing(LocalBackend(self.directory, record, self.progress))

    @asynccontextmanager
    async def _locked(self, suffix: str = "") -> AsyncIterator[None]:
        """Hold the lock of the cluster. With a `suffix`, hold another lock of this cluster instead."""
        name, what = self.directory.name + suffix, f"cluster {self.directory.name!r}"

        async def lacks() -> str:
            try:
                held.enter_context(lock_cluster(name, 0, what))
            except LockTimeout as busy:
                return busy.message
            return ""

        with ExitStack() as held:
            try:
                await Poller(self.timeout_s, self.progress).until(lacks)
            except WaitTimedOut:
                held.enter_context(lock_cluster(name, 0, what))  # raises Busy, which names the other command
            yield


def _suggest_repetition(failure: BaseException) -> None:
    """Change the advice in the error of a node that was deleted afterwards: it has no log, and cannot be started."""
    if isinstance(failure, NotReady):
        failure.try_ = "run the same command again, with a longer --timeout"
    elif isinstance(failure, StartFailed):
        failure.try_ = hint_for_message(failure.message) or RETRY_HINT


def _node_on_host(record: ClusterRecord, host: str, worker: bool) -> NodeRecord | None:
    """Return the node for a new host; None if the cluster runs on this machine, or has a node with this name."""
    if not record.uses_ssh or host in record.names:
        return None
    from raftctl.cluster.hosts import parse_hosts  # slow to import

    # A node that has not joined belongs to an interrupted command, which may have named the same host.
    others = [node for node in record.nodes if node.joined]
    return parse_hosts([host] * (not worker), [host] * worker, others)[0]


def _name_to_add(
    directory: ClusterDirectory, record: ClusterRecord, name: str, worker: bool, old: str
) -> str:
    """Return the name of the node to add: that of an interrupted command, or a new one. Raises CliError."""
    for node in record.nodes:
        is_meant = node.name == name if name else node.replaces == old
        if is_meant and node.worker == worker and not node.joined:
            return node.name
    limit, have = (MAX_WORKERS, record.workers) if worker else (MAX_SIZE, record.members)
    if len(have) >= limit:
        what = "workers" if worker else "nodes"
        raise CliError(f"a local cluster has at most {limit} {what}", exit_code=ExitCode.REJECTED)
    if not name:
        letter, number = ("w", record.worker_numbers_given) if worker else ("n", record.numbers_given)
        # Skip the numbers of removed nodes whose files still exist.
        names = (f"{letter}{one}" for one in itertools.count(number + 1))
        return next(one for one in names if not directory.node(one).exists())
    if name == LEADER:  # in commands, this word means the current leader
        raise UsageError(f"{name!r} is reserved and cannot be the name of a node", "choose another name")
    if not record.uses_ssh and not re.fullmatch(NAME_PATTERN, name):
        raise UsageError(
            f"{name!r} is not a valid node name", "up to 40 lower-case letters, digits and dashes"
        )
    if name in record.names:
        raise CliError(f"there is already a node {name}", "choose another name", ExitCode.REJECTED)
    if (files := directory.node(name)).exists():
        raise CliError(
            f"the files of a removed node {name} still exist in {files}",
            "choose another name, or delete the files",
            ExitCode.REJECTED,
        )
    return name
