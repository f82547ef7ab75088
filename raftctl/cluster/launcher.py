"""Creating, starting, stopping and deleting local clusters.

`Launcher` decides the order of the steps and what happens when one fails. Each call is idempotent: it looks at what
exists and does what is missing. Changes of one cluster happen one at a time, under its lock.
"""

import shutil
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from msgspec import structs

from raftctl.cluster import ports
from raftctl.cluster.faults import is_paused, resume_nodes
from raftctl.cluster.layout import BrokenState, ClusterDirectory, ClusterRecord, NodeRecord, new_id, utc_now
from raftctl.cluster.locks import exclusive
from raftctl.cluster.nodes import POLL_S, ClusterView, NodeProbe, NotReady, look, wait_for, wait_ready
from raftctl.cluster.process import (
    ProcessIdentity,
    has_variable,
    identify,
    is_alive,
    is_ending,
    marked_with,
    send_signal,
    stop_all,
    wait_gone,
)
from raftctl.cluster.request import DEFAULT_SIZE, UpRequest
from raftctl.cluster.spawn import MARK_VARIABLE, RaftdCommand, Starting, mark_of
from raftctl.cluster.start_errors import NotStarted, StartFailed
from raftctl.durations import now_ms
from raftctl.errors import CliError, reported_error_try
from raftd.errors import ExitCode

CREATE_ATTEMPTS = 3
STOP_GRACE_S = 15.0
LEFTOVER_GRACE_S = 5.0
ENDING_TIMEOUT_S = 15.0
PORT_TIMEOUT_S = 1.0
PROBE_TIMEOUT_S = 1.0


class Conflict(CliError):
    """The cluster exists and differs from what was requested. Exit code 6."""

    def __init__(self, name: str, differences: Sequence[str], try_: str) -> None:
        super().__init__(
            f"cluster {name!r} already exists, with {' and '.join(differences)}", try_, ExitCode.REJECTED
        )


@dataclass(frozen=True, slots=True)
class UpOutcome:
    """The result of `Launcher.up` and `Launcher.start`.

    Attributes:
        started: the nodes that were down or paused and run now.
        seen: what the nodes answered at the end; None if the command did not wait, or if there is no quorum.
        failures: why nodes did not start.
    """

    record: ClusterRecord
    created: bool
    started: tuple[str, ...]
    seen: ClusterView | None
    failures: tuple[StartFailed, ...] = ()


def ignore_message(_: object) -> None:
    """Do nothing with a message. This is the default for `Launcher.progress` and `Launcher.note`."""


@dataclass(frozen=True, slots=True)
class Launcher:
    """Creates, starts, stops and deletes the local cluster in this directory.

    Attributes:
        progress: called with the current step, for a line that is overwritten by the next step.
        note: called with messages that the user should still see afterwards.
        has_stayed: returns whether a node is certainly still a member, although its removal was requested.
    """

    directory: ClusterDirectory
    probe: NodeProbe
    command: RaftdCommand = field(default_factory=RaftdCommand)
    progress: Callable[[str], None] = ignore_message
    note: Callable[[str], None] = ignore_message
    lock_timeout_s: float = 10.0
    has_stayed: Callable[[str], bool] = lambda _: False

    @property
    def name(self) -> str:
        return self.directory.name

    def accepting_copies(self, moved: bool) -> Self:
        """Return a launcher like this one. If `moved` is True, its nodes accept data directories that were copied."""
        return replace(self, command=replace(self.command, moved=moved))

    def restoring(self, path: Path, checksum: str) -> Self:
        """Return a launcher like this one, which creates the cluster from a backup."""
        from raftd.backup_file import Restoration  # slow to import, and rarely needed

        backup = Restoration(now_ms(), checksum, path.absolute())
        return replace(self, command=replace(self.command, restore=str(backup)))

    def running(self, record: ClusterRecord) -> dict[str, ProcessIdentity]:
        """Return the processes of the cluster's nodes that run or are paused."""
        found = {name: self.directory.process(name) for name in record.names}
        return {
            name: one.identity for name, one in found.items() if one is not None and is_alive(one.identity)
        }

    def _running_or_found(self, record: ClusterRecord, names: Sequence[str]) -> dict[str, ProcessIdentity]:
        """Return the same as `running`, and also nodes that answer but have no ``pid.json``.

        ``cluster up`` starts a process first, and then writes this file. If the command is killed in between, the file
        is missing.

        Nodes that were just killed still use their ports for a moment. So first wait until their processes have ended.

        Raises:
            CliError: a node of `names` runs on another machine, or in another container.
        """
        running = self.running(record)
        if ending := {name: one for name, one in running.items() if is_ending(one)}:
            self.progress(f"waiting for the old process of {', '.join(ending)} to end")
            wait_gone(ending.values(), min(ENDING_TIMEOUT_S, self.lock_timeout_s))
            running = self.running(record)
        for node in record.nodes:
            if node.name in running or not ports.taken_port(node.port):
                continue
            view = self.probe.view(node, PROBE_TIMEOUT_S)
            found = identify(view.pid) if view is not None else None
            mark = mark_of(self.directory, record, node.name)
            if found is not None and has_variable(found, MARK_VARIABLE, mark):
                self.directory.write_process(node.name, found)
                running[node.name] = found
        self.directory.check_here(names)
        return running

    # --- up and start -------------------------------------------------------------------------------------------------

    def up(
        self, request: UpRequest, *, wait: bool, timeout_s: float, keep_on_failure: bool = False
    ) -> UpOutcome:
        """Create the cluster, or start its nodes that are down.

        Raises:
            Conflict: the cluster exists and differs from the request.
            CliError: a new cluster did not start (StartFailed, NotReady). It is deleted, unless `keep_on_failure`. If
                an existing cluster does not start completely, the other nodes run, and the result names the failures.
            BrokenState: its files are damaged.
        """
        deadline = time.monotonic() + timeout_s
        with exclusive(self.name, timeout_s):
            record = self.directory.read()
            if record is not None and not record.complete:
                self._discard(record)  # `cluster up` was killed before this cluster was complete
                record = None
            if record is None:
                self._discard(None)
                return self._create(request, wait, deadline, keep_on_failure)
            if self.command.restore:
                raise CliError(
                    f"cluster {self.name!r} already exists, and a backup becomes a new cluster",
                    "choose another NAME for the new cluster",
                    ExitCode.REJECTED,
                )
            if differences := request.differences(record):
                raise Conflict(self.name, differences, request.suggested_fix(record))
            return self._converge(record, wait, deadline)

    def preview(self, request: UpRequest) -> ClusterRecord:
        """Return the cluster that `up` would create. Its ports and ids are examples."""
        with self._new_record(request) as record:
            return record

    def start(self, *, wait: bool, timeout_s: float) -> UpOutcome:
        """Start every node that is down. Raises CliError (exit code 3) if there is no such cluster."""
        deadline = time.monotonic() + timeout_s
        with exclusive(self.name, timeout_s):
            return self._converge(self.directory.require(), wait, deadline)

    def change_options(self, request: UpRequest) -> None:
        """Change the options for the next start of the nodes. Running nodes do not change."""
        with exclusive(self.name, self.lock_timeout_s):
            record = self.directory.require()
            self.directory.write(structs.replace(record, options=request.changed(record.options)))

    def start_nodes(self, names: Sequence[str], timeout_s: float) -> tuple[str, ...]:
        """Start nodes and wait until they answer. Return the names of those that were down.

        This does not wait for a leader: there may be none before these nodes run.

        Raises:
            NotStarted: some did not start; the others run.
            NotReady: some did not answer in time. They are left running.
        """
        deadline = time.monotonic() + timeout_s
        with exclusive(self.name, self.lock_timeout_s):
            record = self.directory.require()
            running = self._running_or_found(record, names)
            down = [name for name in names if name not in running]
            with self._starting({name: running[name] for name in names if name in running}) as starting:
                record = self._with_free_ports(record, down)
                starting.start(record, [record.node(name) for name in down], deadline)
                self._wait_serving(record, names, starting, deadline)
                served = [name for name in names if name not in starting.failures]
                started = tuple(name for name in served if name in starting.started)
                if starting.failures:
                    raise NotStarted(started, starting.failed(record))
                return started

    def _starting(
        self, running: Mapping[str, ProcessIdentity] | None = None, *, all_or_nothing: bool = False
    ) -> Starting:
        return Starting(self.directory, self.command, self.progress, running or {}, all_or_nothing)

    def _create(self, request: UpRequest, wait: bool, deadline: float, keep_on_failure: bool) -> UpOutcome:
        """Create a cluster. If one node fails, delete everything: an empty cluster is not worth repairing."""
        for attempt in range(1, CREATE_ATTEMPTS + 1):
            with self._new_record(request) as record:
                self.directory.create(record)
            with self._starting(all_or_nothing=True) as starting:
                try:
                    if request.config is not None:
                        shutil.copyfile(request.config, self.directory.config_file)
                    starting.start(record, record.members, deadline, founds=True)
                    record = record.completed()
                    self.directory.write(record)
                    starting.start(record, record.workers, deadline)
                    seen = self._wait(record, starting, deadline) if wait else None
                except BaseException as failure:
                    port_lost = isinstance(failure, StartFailed) and self._lost_its_port(record, failure.node)
                    if port_lost or not keep_on_failure:
                        self._discard(record)
                        # Do not suggest to read the log, because it was deleted.
                        if isinstance(failure, StartFailed):
                            keep_logs = "run it again with --keep-on-failure to keep the logs"
                            failure.try_ = reported_error_try(failure.message) or keep_logs
                    if not port_lost or attempt == CREATE_ATTEMPTS:
                        raise
                    self.progress("another program has taken a port: trying other ports")
                else:
                    return UpOutcome(record, True, record.names, seen)
        raise AssertionError("the last attempt returns or raises")

    def _converge(self, record: ClusterRecord, wait: bool, deadline: float) -> UpOutcome:
        """Start all nodes that are down.

        If some do not start, do not stop the others: they may have the last copies of the data.
        """
        resumed = self._resume(record.expected)
        running = self._running_or_found(record, record.names)
        # A node that has not joined is started only by `node add`: it would not become ready by itself.
        down = [node.name for node in record.expected if node.name not in running]
        with self._starting(running) as starting:
            record = self._with_free_ports(record, down)
            starting.start(record, [record.node(name) for name in down], deadline)
            try:
                seen = self._wait(record, starting, deadline) if wait else None
            except NotReady as late:
                if not record.has_quorum_without({*starting.failures, *late.missing}):
                    late.message = "; ".join(
                        (late.message, *(one.message for one in starting.failed(record)))
                    )
                    raise
                starting.give_up(late.missing)
                seen = look(record.members, self.probe, PROBE_TIMEOUT_S)
            back = [
                name for name in record.names if name in (*resumed, *starting.started) and starting.runs(name)
            ]
            return UpOutcome(record, False, tuple(back), seen, starting.failed(record))

    def _resume(self, nodes: Sequence[NodeRecord]) -> tuple[str, ...]:
        """Resume paused nodes, which would never become ready. Return their names."""
        resumed = resume_nodes(self.directory, [node for node in nodes if is_paused(self.directory, node)])
        if resumed:
            self.note(f"resumed {', '.join(resumed)}")
        return resumed

    def _wait_serving(
        self, record: ClusterRecord, names: Sequence[str], starting: Starting, deadline: float
    ) -> None:
        """Wait until each of these nodes answers or has failed to start. Raises NotReady after the deadline."""

        def wait() -> None:
            nodes = [record.node(name) for name in names if name not in starting.failures]
            wait_for(nodes, self.probe, deadline, _serving, self.progress, lambda: starting.check(record))

        starting.without_failures(wait)

    @contextmanager
    def _new_record(self, request: UpRequest) -> Iterator[ClusterRecord]:
        """Yield the record of a new cluster.

        The ``with`` block must write the record to the disk. Until the block ends, no other command can choose the same
        ports.
        """
        size = DEFAULT_SIZE if request.size is None else request.size
        workers = request.workers or 0
        names = [f"n{number}" for number in range(1, size + 1)]
        names += [f"w{number}" for number in range(1, workers + 1)]
        with ports.chosen_ports(len(names), self.lock_timeout_s) as chosen:
            yield ClusterRecord(
                self.name,
                new_id(),
                utc_now(),
                request.options(),
                tuple(
                    NodeRecord(name, new_id(), port, worker=name.startswith("w"))
                    for name, port in zip(names, chosen, strict=True)
                ),
                numbers_given=size,
                worker_numbers_given=workers,
            )

    def _with_free_ports(self, record: ClusterRecord, names: Sequence[str]) -> ClusterRecord:
        """Check the ports of nodes that are down. If another program uses a port, give the node a new one.

        The other nodes learn the new address when the node connects to them, or when they start.
        """
        deadline = time.monotonic() + PORT_TIMEOUT_S
        nodes = [record.node(name) for name in names]
        while lost := {node: taken for node in nodes if (taken := ports.taken_port(node.port))}:
            if time.monotonic() >= deadline:
                break
            time.sleep(POLL_S)  # the socket of a node that was just killed may exist a little longer
        if lost:
            with ports.chosen_ports(len(lost), self.lock_timeout_s) as chosen:
                for (node, taken), port in zip(lost.items(), chosen, strict=True):
                    record = record.with_node(structs.replace(node, port=port))
                    self.note(f"another program uses port {taken}; {node.name} now uses port {port}")
                self.directory.write(record)
        return record

    def _lost_its_port(self, record: ClusterRecord, node_name: str) -> bool:
        process = self.directory.process(node_name)
        alive = process is not None and is_alive(process.identity)
        return not alive and ports.taken_port(record.node(node_name).port) is not None

    def _wait(self, record: ClusterRecord, starting: Starting, deadline: float) -> ClusterView | None:
        """Wait until all nodes are ready, except those that failed and those that may have been removed.

        Return None if too few nodes are left to elect a leader.
        """
        leaving = [node.name for node in record.expected if node.leaving]
        seen = self._wait_without(leaving, record, starting, deadline)
        stayed = [name for name in leaving if self.has_stayed(name)]
        if stayed:
            for name in stayed:
                record = record.with_node(structs.replace(record.node(name), leaving=False))
            self.directory.write(record)
            leaving = [name for name in leaving if name not in stayed]
            seen = self._wait_without(leaving, record, starting, deadline)
        for name in leaving:
            # The outcome of the removal is unknown. The files of a node may only be deleted if it is not a member.
            self.note(
                f"{name} may not be a member any more; if it is not in the list of raftctl raft members, delete its "
                f"files: raftctl node remove {name}"
            )
        return seen

    def _wait_without(
        self, leaving: Sequence[str], record: ClusterRecord, starting: Starting, deadline: float
    ) -> ClusterView | None:
        def wait() -> ClusterView | None:
            passed_over = {*leaving, *starting.failures}
            nodes = [node for node in record.expected if node.name not in passed_over]
            if not record.has_quorum_without(starting.failures):
                wait_for(nodes, self.probe, deadline, _serving, self.progress, check)
                return None
            return wait_ready(nodes, self.probe, deadline, check, self.progress)

        def check() -> None:
            starting.check(record, but=leaving)

        return starting.without_failures(wait)

    # --- stop and down ------------------------------------------------------------------------------------------------

    def stop(self) -> tuple[str, ...]:
        """Stop all nodes and keep their data. Return the names of those that ran.

        Raises:
            CliError: there is no such cluster (exit code 3).
        """
        with exclusive(self.name, self.lock_timeout_s):
            record = self.directory.require()
            running = self._running_or_found(record, record.names)
            self._end(record, running, signal_number=signal.SIGQUIT)
            return tuple(running)

    def stop_nodes(self, names: Sequence[str], grace_s: float = STOP_GRACE_S) -> tuple[str, ...]:
        """Stop these nodes and keep their data. Return the names of those that ran."""
        with exclusive(self.name, self.lock_timeout_s):
            record = self.directory.require()
            running = self._running_or_found(record, names)
            ending = {name: running[name] for name in names if name in running}
            self._end(record, ending, grace_s, signal.SIGQUIT if ending == running else signal.SIGTERM)
            return tuple(ending)

    def down(self, *, purge: bool = False) -> bool:
        """Stop the cluster and delete its files. Return False if there was no such cluster.

        Raises:
            BrokenState: its files are damaged, and `purge` is False.
        """
        if not self.directory.exists():
            return False
        with exclusive(self.name, self.lock_timeout_s):
            try:
                record = self.directory.read()
            except BrokenState:
                if not purge:
                    raise
                record = None
            self._discard(record)
            return True

    def _discard(self, record: ClusterRecord | None) -> None:
        """Stop all processes and delete the files. `record` is None if it cannot be read."""
        if self.directory.exists():
            # A node without `pid.json` may be one of an interrupted `up`. `_end` finds it by its mark.
            self.directory.check_here(self.directory.processes())
            self._end(record, self.directory.processes(), signal_number=signal.SIGQUIT)
            self.note_left(self.directory.remove())

    def note_left(self, mount_points: Iterable[Path]) -> None:
        """Print a note for each mount point that could not be deleted."""
        for path in mount_points:
            self.note(f"{path} is a mount point: it was emptied, but cannot be deleted while it is mounted")

    def _end(
        self,
        record: ClusterRecord | None,
        processes: dict[str, ProcessIdentity],
        grace_s: float = STOP_GRACE_S,
        signal_number: int = signal.SIGTERM,
    ) -> None:
        """Stop these nodes and the processes that they started.

        With SIGTERM, a leader transfers its leadership before it ends. With SIGQUIT it does not. This is faster if all
        nodes stop, because the new leader would be stopped next.
        """
        if processes:
            self.progress(f"stopping {', '.join(processes)}")
        stop_all(processes.values(), grace_s, signal_number)
        for name in processes:
            self.directory.forget_process(name)
        if record is not None:
            self._end_leftovers(record)

    def _end_leftovers(self, record: ClusterRecord) -> None:
        """Wait a moment for processes that stopped nodes have left behind. Then kill them."""
        running = self.running(record)
        stopped = [mark_of(self.directory, record, name) for name in record.names if name not in running]
        left = wait_gone(marked_with(MARK_VARIABLE, stopped), LEFTOVER_GRACE_S)
        for identity in left:
            send_signal(identity, signal.SIGKILL)
        wait_gone(left, LEFTOVER_GRACE_S)


def _serving(seen: ClusterView) -> str:
    silent = [name for name, view in seen.views.items() if view is None]
    return f"no answer yet from {', '.join(silent)}" if silent else ""
