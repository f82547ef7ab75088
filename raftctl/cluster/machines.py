"""`Backend`: how the launcher starts, signals and stops the processes of nodes. `LocalBackend` does so here."""

import signal
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Protocol

from raftctl.client.errors import WaitTimedOut
from raftctl.client.routing.polling import Poller
from raftctl.cluster import resource_split, spawn, start_errors
from raftctl.cluster.ports import is_listening
from raftctl.cluster.start_errors import StartFailed
from raftctl.discovery.cluster_files import MARKER_VARIABLE, ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, NodeRecord
from raftctl.discovery.process import (
    ProcessIdentity,
    ProcessState,
    find_by_marker,
    get_state,
    identify,
    is_exiting,
    send_signal,
    wait_for_exit,
)
from raftd.base.config import NODE_STOP_S

STOP_GRACE_S = 15.0
ORPHAN_GRACE_S = 5.0
SIGNAL_TIMEOUT_S = 10.0

MAX_STARTING_WORKERS = 4
"""Dozens of workers that load Python at the same time would delay the election of a leader."""

STATE_BY_SIGNAL: dict[int, ProcessState] = {
    signal.SIGKILL: ProcessState.GONE,
    signal.SIGSTOP: ProcessState.PAUSED,
    signal.SIGCONT: ProcessState.RUNNING,
}


class LaunchStatus(Enum):
    """What `Backend.launch` has done with a node."""

    STARTED = "it has a new process"
    WAITING = "a later call will start it"


class Backend(Protocol):
    """The machines on which the nodes of one cluster run, for one step of the launcher."""

    async def refresh(self, names: Collection[str], *, preflight: bool = False) -> Sequence[StartFailed]:
        """Find out the states of these nodes, for `ClusterDirectory.state`. Return why some are not known.

        With `preflight`, also return why the machines of some cannot start them.
        """

    async def launch(
        self, record: ClusterRecord, nodes: Sequence[NodeRecord], *, moved: bool
    ) -> Mapping[str, LaunchStatus | StartFailed]:
        """Start the nodes that are down, each at most once. Call this again and again: it also notices failed starts.

        Nodes that already run are not in the result.
        """

    async def signal(self, names: Sequence[str], signum: int) -> list[str]:
        """Send a signal of STATE_BY_SIGNAL to nodes, and wait for its effect. Return the nodes that have got it."""

    async def stop(self, names: Collection[str], *, graceful: bool) -> list[str]:
        """Stop nodes, and the processes that stopped nodes have left behind. Return the nodes that ran.

        Args:
            graceful: send SIGTERM, so that tasks get their grace, and a leader transfers its leadership. Otherwise
                send SIGQUIT, because the whole cluster stops or the nodes were removed.
        """

    async def delete(self, names: Collection[str]) -> None:
        """Delete the files of stopped nodes that are not in the directory of the cluster."""

    def close(self) -> None:
        """Release what this object holds. The nodes continue to run."""


class LocalBackend:
    """The `Backend` of a local cluster. `record` is None if it is damaged."""

    def __init__(
        self, directory: ClusterDirectory, record: ClusterRecord | None, progress: Callable[[str], None]
    ) -> None:
        self._directory = directory
        self._record = record
        self._progress = progress
        self._labels: dict[str, dict[str, str]] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._starting: list[NodeRecord] = []  # workers that were started, and do not listen yet

    async def refresh(self, names: Collection[str], *, preflight: bool = False) -> Sequence[StartFailed]:
        """See `Backend`. Raises CliError if one of the nodes runs on another machine that has the same files."""
        self._directory.require_local(names)
        return ()

    async def launch(
        self, record: ClusterRecord, nodes: Sequence[NodeRecord], *, moved: bool
    ) -> Mapping[str, LaunchStatus | StartFailed]:
        """See `Backend`."""
        if not self._labels:
            self._labels = resource_split.assign_labels(
                self._directory, record, [node.name for node in nodes]
            )
        self._starting = [node for node in self._starting if node in nodes and not is_listening(node.port)]
        results: dict[str, LaunchStatus | StartFailed] = {}
        for node in nodes:
            try:
                if node.name in self._processes:
                    self._check_alive(node.name)
                elif (process := self._directory.live_process(node.name)) is not None:
                    if is_exiting(process):  # it was just killed, and still has its ports and its lock
                        results[node.name] = LaunchStatus.WAITING
                elif node.worker and len(self._starting) >= MAX_STARTING_WORKERS:
                    results[node.name] = LaunchStatus.WAITING
                else:
                    self._spawn(record, node, moved)
                    results[node.name] = LaunchStatus.STARTED
            except StartFailed as failure:
                results[node.name] = failure
        return results

    def _spawn(self, record: ClusterRecord, node: NodeRecord, moved: bool) -> None:
        """Start the process of a node, and write its ``pid.json``. Raises StartFailed."""
        directory, name = self._directory, node.name
        # Do not leave this to raftd. If no other member knows an earlier start, its join file lets it begin again,
        # empty or from the old backup. That is always so in a cluster with a single member.
        if record.complete and node in record.members and not directory.has_store(name):
            raise start_errors.lost_store_error(directory, record, name)
        labels = [f"--label={key}={value}" for key, value in self._labels[name].items()]
        command = spawn.raftd()[
            "run", *spawn.build_run_args(directory, record, node), *labels, *["--moved"] * moved
        ]
        environment = spawn.build_environment(directory.marker(record, name))
        try:
            process = spawn.spawn(command, directory.join_file(node), directory.node(name), environment)
            self._processes[name] = process
            if (identity := identify(process.pid)) is not None:
                directory.write_process(name, identity)
        except OSError as error:
            if name in self._processes:  # the disk is full, for example: then the node cannot work either
                self._processes[name].kill()
                self._processes[name].wait()
            raise start_errors.spawn_error(name, error) from error
        if node.worker:
            self._starting.append(node)

    def _check_alive(self, name: str) -> None:
        """Raise StartFailed if the process that was started for a node has ended."""
        code = self._processes[name].poll()
        # A killed command may have started this node, too. Then only the process that was second to its lock has ended.
        if code is not None and self._directory.live_process(name) is None:
            raise start_errors.early_exit_error(self._directory, name, code)

    async def signal(self, names: Sequence[str], signum: int) -> list[str]:
        """See `Backend`."""
        running = {name: self._directory.live_process(name) for name in names}
        changed = {
            name: process for name, process in running.items() if process and send_signal(process, signum)
        }
        await _wait_for_state(changed.values(), STATE_BY_SIGNAL[signum], SIGNAL_TIMEOUT_S)
        return list(changed)

    async def stop(self, names: Collection[str], *, graceful: bool) -> list[str]:
        """See `Backend`."""
        directory, record = self._directory, self._record
        targets = {name: process for name in names if (process := directory.live_process(name)) is not None}
        survivors = [
            name for name in directory.processes() if name not in targets and directory.live_process(name)
        ]
        if targets:
            self._progress(f"stopping {', '.join(targets)}")
        for process in targets.values():
            send_signal(process, signal.SIGTERM if graceful else signal.SIGQUIT)
            send_signal(process, signal.SIGCONT)  # a paused process would not handle the signal
        await _kill_after(targets.values(), NODE_STOP_S if graceful else STOP_GRACE_S)
        for name in targets:
            directory.remove_pid_file(name)
        if record is not None:
            marks = [directory.marker(record, name) for name in record.names if name not in survivors]
            await _kill_after(find_by_marker(MARKER_VARIABLE, marks), ORPHAN_GRACE_S)
        return list(targets)

    async def delete(self, names: Collection[str]) -> None:
        """See `Backend`. There are none."""

    def close(self) -> None:
        """See `Backend`."""
        for process in self._processes.values():
            if process.poll() is None:
                process.returncode = 0  # the node continues alone; otherwise Popen would warn about that


async def _wait_for_state(
    processes: Collection[ProcessIdentity], state: ProcessState, timeout_s: float
) -> None:
    """Wait until each process is in this state or has ended, but at most `timeout_s`."""

    async def poll() -> str:
        remaining = [process for process in wait_for_exit(processes, 0) if get_state(process) is not state]
        return f"{len(remaining)} processes are left" if remaining else ""

    with suppress(WaitTimedOut):
        await Poller(timeout_s).until(poll)


async def _kill_after(processes: Collection[ProcessIdentity], grace_s: float) -> None:
    """Wait until these processes have ended. Kill those that still run after `grace_s`."""
    await _wait_for_state(processes, ProcessState.GONE, grace_s)
    for process in processes:
        send_signal(process, signal.SIGKILL)
    await _wait_for_state(processes, ProcessState.GONE, SIGNAL_TIMEOUT_S)
