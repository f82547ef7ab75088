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

from raftctl.client.models import now_ms
from raftctl.cluster import join_files, ports
from raftctl.cluster.faults import is_paused, resume_nodes
from raftctl.cluster.nodes import (
    POLL_S,
    ClusterView,
    NodeProbe,
    NotReady,
    is_listening,
    look,
    wait_for,
    wait_ready,
)
from raftctl.cluster.request import DEFAULT_SIZE, UpRequest
from raftctl.cluster.spawn import MARK_VARIABLE, RaftdCommand, Starting, mark_of
from raftctl.cluster.start_errors import NotStarted, StartFailed
from raftctl.discovery.cluster_files import (
    HOST,
    BrokenState,
    ClusterDirectory,
    ClusterRecord,
    NodeRecord,
    OldCluster,
    utc_now,
)
from raftctl.discovery.locks import exclusive
from raftctl.discovery.process import (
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
from raftctl.errors import CliError, reported_error_try
from raftd.errors import ExitCode
from raftd.security import join_file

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


@dataclass(frozen=True, slots=True)
class Backup:
    """A backup that has been checked, and from which a new cluster begins."""

    path: Path
    checksum: str


def ignore_message(_: object) -> None:
    """Do nothing with a message. This is the default for `Launcher.progress` and `Launcher.note`."""


@dataclass(frozen=True, slots=True)
class Launcher:
    """Creates, starts, stops and deletes the local cluster in this directory.

    Attributes:
        progress: called with the current step, for a line that is overwritten by the next step.
        note: called with messages that the user should still see afterwards.
        has_stayed: returns whether a node is certainly still a member, although its removal was requested.
        backup: the backup from which `up` creates the cluster; None for an empty cluster.
    """

    directory: ClusterDirectory
    probe: NodeProbe
    command: RaftdCommand = field(default_factory=RaftdCommand)
    progress: Callable[[str], None] = ignore_message
    note: Callable[[str], None] = ignore_message
    lock_timeout_s: float = 10.0
    has_stayed: Callable[[str], bool] = lambda _: False
    backup: Backup | None = None

    @property
    def name(self) -> str:
        return self.directory.name

    def accepting_copies(self, moved: bool) -> Self:
        """Return a launcher like this one. If `moved` is True, its nodes accept data directories that were copied."""
        return replace(self, command=replace(self.command, moved=moved))

    def running(self, record: ClusterRecord) -> dict[str, ProcessIdentity]:
        """Return the processes of the cluster's nodes that run or are paused."""
        found = {name: self.directory.process(name) for name in record.names}
        return {
            name: one.identity for name, one in found.items() if one is not None and is_alive(one.identity)
        }

    def _running_or_found(self, record: ClusterRecord, names: Sequence[str]) -> dict[str, ProcessIdentity]:
        """Return the same as `running`, and also nodes that run but have no ``pid.json``.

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
        for name in record.names:
            pid = None if name in running else self.directory.lock_holder(name)
            found = None if pid is None else identify(pid)
            if found is not None and has_variable(
                found, MARK_VARIABLE, mark_of(self.directory, record, name)
            ):
                self.directory.write_process(name, found)
                running[name] = found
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
            if self.backup is not None:
                raise CliError(
                    f"cluster {self.name!r} already exists, and a backup becomes a new cluster",
                    "choose another NAME for the new cluster",
                    ExitCode.REJECTED,
                )
            if record.is_old:
                raise OldCluster(record)
            if differences := request.differences(record):
                raise Conflict(self.name, differences, request.suggested_fix(record))
            return self._converge(record, wait, deadline)

    def preview(self, request: UpRequest) -> ClusterRecord:
        """Return the cluster that `up` would create. Its ports and ids are examples."""
        with self._new_cluster(request) as (record, _):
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
                record = self._start(record, down, starting, deadline)
                self._wait_serving(record, names, starting, deadline)
                served = [name for name in names if name not in starting.failures]
                started = tuple(name for name in served if name in starting.started)
                if starting.failures:
                    raise NotStarted(started, starting.failed(record))
                return started

    def _starting(
        self, running: Mapping[str, ProcessIdentity] | None = None, *, founds: bool = False
    ) -> Starting:
        return Starting(self.directory, self.command, self.progress, running or {}, founds)

    def _start(
        self, record: ClusterRecord, names: Sequence[str], starting: Starting, deadline: float
    ) -> ClusterRecord:
        """Start nodes that are down. Return the record, in which some of them may have new ports."""
        record = self._with_free_ports(record, names)
        join_files.refresh_invitation(self.directory, record)
        nodes = [record.node(name) for name in names]
        starting.start(record, [node for node in nodes if not node.worker], deadline)
        self._start_workers(record, [node for node in nodes if node.worker], starting, deadline)
        return record

    def invite_workers(self, record: ClusterRecord, deadline: float) -> None:
        """Write the join file of the workers, with a new invitation. The caller must hold the cluster's lock."""
        token = self.probe.invite_workers(max(PROBE_TIMEOUT_S, deadline - time.monotonic()))
        join_files.write_invitation(self.directory, record, token)

    def _create(self, request: UpRequest, wait: bool, deadline: float, keep_on_failure: bool) -> UpOutcome:
        """Create a cluster. If one node fails, delete everything: an empty cluster is not worth repairing."""
        for attempt in range(1, CREATE_ATTEMPTS + 1):
            with self._new_cluster(request) as (record, founders):
                self.directory.create(record)
            with self._starting(founds=True) as starting:
                try:
                    if request.config is not None:
                        shutil.copyfile(request.config, self.directory.config_file)
                    if self.backup is not None:
                        self.directory.backup_link.symlink_to(self.backup.path.absolute())
                    join_files.write_founders(self.directory, record, founders)
                    starting.start(record, record.members, deadline)
                    self._wait_founded(record, starting, deadline)
                    record = record.completed()
                    self.directory.write(record)
                    self._start_workers(record, record.workers, starting, deadline)
                    seen = self._wait(record, starting, deadline) if wait else None
                except BaseException as failure:
                    port_lost = isinstance(failure, StartFailed) and self._lost_its_port(record, failure.node)
                    if port_lost or not keep_on_failure:
                        self._discard(record)
                        # Do not suggest to read the log, because it was deleted.
                        if isinstance(failure, StartFailed):
                            keep_logs = "run it again with --keep-on-failure to keep the logs"
                            failure.try_ = reported_error_try(failure.message) or keep_logs
                    else:
                        self.directory.write(record.completed())  # so that `node logs` finds it
                    if not port_lost or attempt == CREATE_ATTEMPTS:
                        raise
                    self.progress("another program has taken a port: trying other ports")
                else:
                    return UpOutcome(record, True, record.names, seen)
        raise AssertionError("the last attempt returns or raises")

    def _wait_founded(self, record: ClusterRecord, starting: Starting, deadline: float) -> None:
        """Wait until all members of a new cluster have data directories. Without one, a member cannot start again."""

        def lacks(_: ClusterView) -> str:
            names = [node.name for node in record.members if not self.directory.has_store(node.name)]
            return f"no data directory yet for {', '.join(names)}" if names else ""

        wait_for((), self.probe, deadline, lacks, self.progress, lambda: starting.check(record))

    def _start_workers(
        self, record: ClusterRecord, workers: Sequence[NodeRecord], starting: Starting, deadline: float
    ) -> None:
        """Start workers. If they have no join file yet, first wait for a leader, which makes their invitation."""
        if workers and not self.directory.invitation_file.exists():
            starting.without_failures(
                lambda: wait_for(
                    record.members, self.probe, deadline, _led, self.progress, lambda: starting.check(record)
                )
            )
            self.invite_workers(record, deadline)
        starting.start(record, workers, deadline)

    def _converge(self, record: ClusterRecord, wait: bool, deadline: float) -> UpOutcome:
        """Start all nodes that are down.

        If some do not start, do not stop the others: they may have the last copies of the data.
        """
        resumed = self._resume(record.expected)
        running = self._running_or_found(record, record.names)
        # A node that has not joined is started only by `node add`: it would not become ready by itself.
        down = [node.name for node in record.expected if node.name not in running]
        with self._starting(running) as starting:
            record = self._start(record, down, starting, deadline)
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
        """Wait until each of these nodes serves or has failed to start. Raises NotReady after the deadline."""

        def wait() -> None:
            nodes = [record.node(name) for name in names if name not in starting.failures]
            self._until_serving(nodes, deadline, lambda: starting.check(record))

        starting.without_failures(wait)

    def _until_serving(self, nodes: Sequence[NodeRecord], deadline: float, check: Callable[[], None]) -> None:
        """Wait until members answer and workers listen. A worker answers only through a member, and none may run."""

        def lacks(seen: ClusterView) -> str:
            silent = [name for name, view in seen.views.items() if view is None]
            silent += [node.name for node in nodes if node.worker and not is_listening(node.port)]
            return f"no answer yet from {', '.join(silent)}" if silent else ""

        wait_for(
            [node for node in nodes if not node.worker], self.probe, deadline, lacks, self.progress, check
        )

    @contextmanager
    def _new_cluster(
        self, request: UpRequest
    ) -> Iterator[tuple[ClusterRecord, Sequence[join_file.JoinFile]]]:
        """Yield the record of a new cluster, and the join files of its members.

        The ``with`` block must write the record to the disk. Until the block ends, no other command can choose the same
        ports.
        """
        size = DEFAULT_SIZE if request.size is None else request.size
        worker_count, options = request.workers or 0, request.options()
        with ports.chosen_ports(size + worker_count, self.lock_timeout_s) as chosen:
            addresses = [f"{HOST}:{port}" for port in chosen[:size]]
            founders = join_file.prepare(self.name, addresses, options.allow, self._backup_word())
            members = [
                NodeRecord(one.name, f"{one.store_id:016x}", port)
                for one, port in zip(founders, chosen[:size], strict=True)
            ]
            workers = [
                NodeRecord(f"w{number}", "", port, worker=True)
                for number, port in enumerate(chosen[size:], 1)
            ]
            record = ClusterRecord(
                self.name,
                founders[0].cluster_id,
                utc_now(),
                options,
                (*members, *workers),
                numbers_given=size,
                worker_numbers_given=worker_count,
            )
            yield record, founders

    def _backup_word(self) -> str:
        """Return the value of `JoinFile.backup` for a new cluster."""
        if self.backup is None:
            return ""
        from raftd.backup.archive import Restoration  # slow to import, and rarely needed

        return str(Restoration(now_ms(), self.backup.checksum, Path(self.directory.backup_link.name)))

    def _with_free_ports(self, record: ClusterRecord, names: Sequence[str]) -> ClusterRecord:
        """Check the ports of nodes that are down. If another program uses a port, give the node a new one.

        The other members learn the new address when the node connects to them, or when they start. Workers learn it
        from the members, or from their join file.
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
                self._until_serving(nodes, deadline, check)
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
            record = self.directory.require(may_be_old=True)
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


def _led(seen: ClusterView) -> str:
    return "no node leads yet" if seen.leader is None else ""
