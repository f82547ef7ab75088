"""Starting the raftd processes of a local cluster.

`RaftdCommand` builds the command lines and starts one node; `Starting` starts several at the same time and keeps their
failures. A node is a detached process: it has its own session, no stdin, and writes to files, so that it outlives this
command and its terminal.
"""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar, cast

from raftctl.cluster.nodes import POLL_S, SILENT, is_listening
from raftctl.cluster.ports import metrics_address
from raftctl.cluster.start_errors import StartFailed, ended_early, last_lines, lost_store, try_with_space
from raftctl.discovery import slow_elections
from raftctl.discovery.cluster_files import ClusterDirectory, ClusterRecord, NodeRecord
from raftctl.discovery.process import ProcessIdentity, identify, is_alive
from raftctl.errors import is_full, system_error

if TYPE_CHECKING:
    from plumbum.commands.base import BaseCommand


_one_environment = threading.Lock()
"""Held while a thread changes plumbum's environment variables, which all threads share."""

MARK_VARIABLE = "RAFTCTL_NODE"
# Nodes must not get these variables, which would override the options in cluster.json, or name another cluster.
_NOT_INHERITED = ("RAFTD_", "RAFTCTL_")


@dataclass(frozen=True, slots=True)
class StartedNode:
    """A raftd that this process has started. So this process can read the exit code of the raftd."""

    name: str
    identity: ProcessIdentity
    process: subprocess.Popen[bytes]

    def exit_code(self) -> int | None:
        """Return the exit code of the node (negative: the signal), or None while the node runs."""
        return self.process.poll()

    def release(self) -> None:
        """Let the node continue after this command has ended. From now on, the node's exit code cannot be read."""
        if self.process.poll() is None:
            self.process.returncode = 0  # otherwise Popen warns that the process still runs


@dataclass(frozen=True, slots=True)
class RaftdCommand:
    """The command that starts raftd.

    Attributes:
        prefix: the first words of the command; by default this interpreter with ``-m raftd``.
        moved: whether to start nodes with ``--moved``. Otherwise a node refuses a data directory that is a copy.
    """

    prefix: tuple[str, ...] = (sys.executable, "-m", "raftd")
    moved: bool = False

    def program(self, arguments: Sequence[str]) -> BaseCommand:
        """Return the plumbum command for raftd with these arguments."""
        from plumbum import local  # takes 0.1 s, so import it only if nodes are started

        # plumbum cannot remove variables for one command only. So remove them from plumbum's own copy of the
        # environment, which it uses for all commands.
        with _one_environment:
            for name in [name for name in local.env.getdict() if name.startswith(_NOT_INHERITED)]:
                del local.env[name]
        program, *before = self.prefix
        return local[program][[*before, *arguments]]

    def run_arguments(
        self, directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord
    ) -> list[str]:
        """Return the arguments of ``raftd run`` for the cluster's options. They are the same for each start."""
        options = record.options
        arguments = [
            "run",
            f"--join-file={directory.join_file(node)}",
            f"--data-dir={directory.data(node.name)}",
            f"--name={node.name}",
            f"--listen={node.address}",
            f"--advertise={node.address}",
            "--one-machine",
            f"--slots={options.slots}",
            f"--log-file={directory.log(node.name)}",
            # If no kind is allowed, pass an empty one: without any --allow, the settings file would decide.
            *(f"--allow={kind}" for kind in options.allow or ("",)),
        ]
        if options.fault_injection:
            arguments.append(f"--cuts-file={directory.cuts_file}")
        if options.metrics:
            arguments.append(f"--metrics={metrics_address(node)}")
        if options.log_format != "text":
            arguments.append(f"--log-format={options.log_format}")
        if options.slow:
            arguments += slow_elections.NODE_OPTIONS
        if self.moved:
            arguments.append("--moved")
        if options.config is not None:
            arguments.append(f"--config={directory.config_file}")
        # Pass the addresses of the other members, because their ports may have changed while this node was down.
        others = [one for one in record.members if one != node] if node in record.members else []
        return [*arguments, *(f"--peer={one.word}" for one in others)]

    def start(self, directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord) -> StartedNode:
        """Start a node's raftd as a detached process and store its identity. Does not wait until it serves."""
        command = self.program(self.run_arguments(directory, record, node))
        with open(directory.stderr(node.name), "wb") as output:
            opened = command.popen(
                cwd=str(directory.node(node.name)),
                env=_environment(directory, record, node),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                new_session=True,
            )
        # When plumbum's `opened` is deleted, it waits 0.2 s for the process. So take the process out of this object.
        process = cast("AbstractContextManager[subprocess.Popen[bytes]]", opened).__enter__()
        vars(opened).clear()
        identity = identify(process.pid)
        if identity is None:  # the node has ended, and other code in this process has read its exit code
            raise StartFailed(
                node.name, f"{node.name} exited during its start", last_lines(directory, node.name)
            )
        try:
            directory.write_process(node.name, identity)
        except OSError:
            # The record of the process cannot be written, for example because the disk is full. Kill the node, because
            # `node stop` could not find it without the record.
            process.kill()
            process.wait()
            raise
        return StartedNode(node.name, identity, process)


def mark_of(directory: ClusterDirectory, record: ClusterRecord, node_name: str) -> str:
    """Return the value of MARK_VARIABLE in the environment of a node and of the processes that it starts.

    It contains the inode of the cluster's directory, because a copy of a cluster has nodes with the same names and ids.
    """
    return f"{record.cluster_id}/{node_name}/{directory.inode}"


def _environment(directory: ClusterDirectory, record: ClusterRecord, node: NodeRecord) -> dict[str, str]:
    """Return the environment of a node: that of this process, without variables that configure raftd or raftctl."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(_NOT_INHERITED)}
    search_path = _search_path(kept.get("PYTHONPATH", ""))
    if search_path:
        kept["PYTHONPATH"] = search_path
    return {**kept, MARK_VARIABLE: mark_of(directory, record, node.name)}


def _search_path(given: str) -> str:
    """Return PYTHONPATH for a node. Its entries are absolute, because the node runs in another directory.

    If raftd is not installed, for example in a checkout, add the directory that contains it.
    """
    entries = [os.path.abspath(entry) for entry in given.split(os.pathsep) if entry]
    spec = importlib.util.find_spec("raftd")
    locations = spec.submodule_search_locations if spec is not None else None
    if locations:
        home = str(Path(locations[0]).resolve().parent)
        if home not in {sysconfig.get_path("purelib"), sysconfig.get_path("platlib"), *entries}:
            entries.insert(0, home)
    return os.pathsep.join(entries)


T = TypeVar("T")

WORKERS_AT_ONCE = 4


@dataclass(frozen=True, slots=True)
class Starting:
    """The nodes that one command starts. After the ``with`` block they continue without this process.

    Attributes:
        running: the nodes that were already running when the command began. If one ends meanwhile, `check` starts it.
        founds: whether the cluster is new. Then its members create their data directories, and the first failure is
            raised. Otherwise it is stored, and the other nodes continue.
        failures: why nodes did not start, by name.
    """

    directory: ClusterDirectory
    command: RaftdCommand
    progress: Callable[[str], None]
    running: Mapping[str, ProcessIdentity]
    founds: bool = False
    failures: dict[str, StartFailed] = field(default_factory=dict)
    _started: dict[str, StartedNode] = field(default_factory=dict)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for one in self._started.values():
            one.release()

    def start(self, record: ClusterRecord, nodes: Sequence[NodeRecord], deadline: float) -> None:
        """Start all members at the same time, and workers a few at a time.

        Args:
            deadline: a time of ``time.monotonic``. After it, the remaining workers are started all at once.
        """
        members = [node for node in nodes if not node.worker]
        workers = [node for node in nodes if node.worker]
        if nodes:
            self.progress(f"starting {', '.join(node.name for node in nodes)}")
        self._start(record, members)
        # Dozens of workers that load Python at the same time would delay the election of a leader.
        for begin in range(0, len(workers), WORKERS_AT_ONCE):
            wave = workers[begin : begin + WORKERS_AT_ONCE]
            self.progress(f"starting workers {wave[0].name} to {workers[-1].name}")
            self._start(record, wave)
            while any(self._is_loading(node) for node in wave) and time.monotonic() < deadline:
                time.sleep(POLL_S)

    def _start(self, record: ClusterRecord, nodes: Sequence[NodeRecord]) -> None:
        def one(node: NodeRecord) -> StartedNode | StartFailed:
            # Do not leave this to raftd. If no other member knows an earlier start, its join file lets it begin again,
            # empty or from the old backup. That is always so in a cluster with a single member.
            if node in record.members and not self.founds and not self.directory.has_store(node.name):
                return lost_store(self.directory, record, node.name)
            try:
                return self.command.start(self.directory, record, node)
            except StartFailed as failure:
                return failure
            except OSError as error:
                try_ = try_with_space(node.name) if is_full(error) else ""
                return StartFailed(
                    node.name, f"{node.name} cannot be started: {system_error(error)}", (), try_
                )

        with ThreadPoolExecutor(max(1, len(nodes))) as pool:
            for node, outcome in zip(nodes, pool.map(one, nodes), strict=True):
                if isinstance(outcome, StartFailed):
                    self.failures[node.name] = outcome
                else:
                    self._started[node.name] = outcome
        if self.founds:
            for failure in self.failures.values():
                raise failure

    def _is_loading(self, node: NodeRecord) -> bool:
        started = self._started.get(node.name)
        return started is not None and started.exit_code() is None and not is_listening(node.port)

    def _start_ended(self, record: ClusterRecord) -> None:
        """Start the nodes in `running` that have ended since the command began, each at most once.

        For example, a node that got SIGTERM just before the command was still running when the command began.
        """
        ended = [
            record.node(name)
            for name, identity in self.running.items()
            if name not in self._started and name not in self.failures and not is_alive(identity)
        ]
        if ended:
            self.progress(f"starting {', '.join(node.name for node in ended)}, which just ended")
            self._start(record, ended)

    def check(self, record: ClusterRecord, *, but: Collection[str] = ()) -> None:
        """Start the nodes in `running` that have ended. Raise StartFailed if a node has ended that was started here.

        Each failed node is reported only once. The nodes in `but` are not reported.
        """
        self._start_ended(record)
        for name, started in self._started.items():
            code = started.exit_code()
            if code is not None and name not in self.failures and name not in but:
                self.failures[name] = ended_early(self.directory, name, code)
                raise self.failures[name]

    def without_failures(self, wait: Callable[[], T]) -> T:
        """Call `wait` and return its result. If a node ends meanwhile, add it to `failures` and call `wait` again.

        Args:
            wait: must call `check` regularly, which notices that a node has ended.
        """
        while True:
            try:
                return wait()
            except StartFailed:
                if self.founds:
                    raise

    def give_up(self, missing: Mapping[str, str]) -> None:
        """Record that nodes were not ready in time. They continue to run.

        Args:
            missing: the nodes, and what each of them lacks, such as ``does not answer``.
        """
        for name, lack in missing.items():
            try_ = f"raftctl node restart {name}" if lack == SILENT else "raftctl cluster wait"
            log_lines = last_lines(self.directory, name, 5)
            self.failures[name] = StartFailed(
                name, f"{name} is not ready in time: it {lack}", log_lines, try_
            )

    @property
    def started(self) -> Collection[str]:
        """The names of the nodes that were started, including those that have ended again."""
        return self._started.keys()

    def failed(self, record: ClusterRecord) -> tuple[StartFailed, ...]:
        """Return the failures, in the same order as the nodes in the record."""
        return tuple(self.failures[name] for name in record.names if name in self.failures)

    def runs(self, name: str) -> bool:
        """Return whether a node runs. Only nodes that this object has started are checked; others count as running."""
        started = self._started.get(name)
        return name not in self.failures and (started is None or started.exit_code() is None)
