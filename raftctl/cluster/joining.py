"""The local steps of adding and removing nodes: the join file, the process, and the entry in ``cluster.json``.

Changing the membership of the cluster is the task of the commands, which do the same for nodes on other machines. A
node is written to ``cluster.json`` before it is created, and marked as joined when the cluster has added it. If the
command is interrupted in between, either `begin` continues with this node later, or `forget` deletes the node.
"""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from msgspec.structs import replace

from raftctl.client.errors import OutcomeUnknown
from raftctl.cluster import join_files, ports
from raftctl.cluster.faults import LEADER, FaultChange, write_cuts
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.request import MAX_SIZE, MAX_WORKERS
from raftctl.cluster.start_errors import StartFailed, last_lines
from raftctl.discovery.cluster_files import ClusterRecord, NodeRecord
from raftctl.discovery.locks import exclusive
from raftctl.discovery.process import ProcessState
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode, RaftdError

_NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")


def begin(launcher: Launcher, name: str | None, timeout_s: float, *, worker: bool = False) -> NodeRecord:
    """Create and start a node that is not a member yet. Return when it serves.

    Args:
        name: the name of the node; None chooses a name that was never used in this cluster. If an interrupted command
            has already created this node, continue with it.
        worker: whether it is a worker, which does not become a member.

    Raises:
        CliError: there is a node with this name (exit code 6), or it did not start (StartFailed, NotReady). A new node
            is deleted again.
        UsageError: the name is not valid.
    """
    deadline = time.monotonic() + timeout_s
    with exclusive(launcher.name, launcher.lock_timeout_s):
        record = launcher.directory.require()
        name = _checked(launcher, record, name, worker)
        left = next((node for node in record.nodes if node.name == name), None)
        if worker:  # the user may have withdrawn the last invitation
            launcher.invite_workers(record, deadline)
        if left is None:
            with ports.chosen_ports(1, launcher.lock_timeout_s) as (port,):
                node = NodeRecord(name, "", port, joined=worker, worker=worker)
                launcher.directory.write(record.with_node(node))
        else:
            node = left
        launcher.directory.node(name).mkdir(mode=0o700, exist_ok=True)
    with ExitStack() as unless_it_serves:
        if left is None:
            unless_it_serves.callback(undo, launcher, name)
        launcher.progress(f"starting {name}")
        try:
            if not launcher.directory.join_file(node).exists():
                join_files.write_new_member(launcher.directory, record, node)
            launcher.start_nodes([name], max(0.0, deadline - time.monotonic()))
        except StartFailed as failure:
            if left is None:  # do not suggest to read the log of a new node, because `undo` deletes the log
                failure.try_ = "fix the cause, then run the same command again"
            raise
        unless_it_serves.pop_all()
    return launcher.directory.require().node(name)  # read it again: `start_nodes` may have changed the port


def undo(launcher: Launcher, name: str) -> None:
    """Delete a node that the cluster has certainly never added. Its number can be used again."""
    forget(launcher, name)
    with exclusive(launcher.name, launcher.lock_timeout_s):
        record = launcher.directory.require()
        if name == f"w{record.worker_numbers_given}":
            launcher.directory.write(replace(record, worker_numbers_given=record.worker_numbers_given - 1))
        if name == f"n{record.numbers_given}":
            launcher.directory.write(replace(record, numbers_given=record.numbers_given - 1))


def mark_joined(launcher: Launcher, name: str, store_id: str) -> None:
    """Record that the cluster has added the node."""
    with exclusive(launcher.name, launcher.lock_timeout_s):
        record = launcher.directory.require()
        record = record.with_node(replace(record.node(name), joined=True, store_id=store_id))
        launcher.directory.write(record)
        join_files.refresh_invitation(launcher.directory, record)


@contextmanager
def leaving(launcher: Launcher, name: str) -> Iterator[None]:
    """Mark a node as leaving in ``cluster.json`` while the request to remove it runs.

    If the outcome of the request is unknown, the mark stays. A removed node ends by itself. Because of the mark,
    ``cluster up`` does not report this as a failure.
    """
    left_before = _note_leaving(launcher, name, leaves=True)
    try:
        yield
    except RaftdError as error:
        if not _may_be_done(error):
            # If an earlier request has marked the node as leaving, keep the mark: that request may still succeed.
            _note_leaving(launcher, name, leaves=left_before)
        raise


def _may_be_done(error: RaftdError) -> bool:
    """Whether a request that failed with this error may have had an effect, or may still have one."""
    return isinstance(error, OutcomeUnknown) or error.exit_code in (ExitCode.ERROR, ExitCode.WAIT_TIMED_OUT)


def _note_leaving(launcher: Launcher, name: str, *, leaves: bool) -> bool:
    """Set or remove the mark that a node is leaving. Return whether the node was marked before."""
    with exclusive(launcher.name, launcher.lock_timeout_s):
        record = launcher.directory.require()
        before = name in record.names and record.node(name).leaving
        if name in record.names and before != leaves:
            launcher.directory.write(record.with_node(replace(record.node(name), leaving=leaves)))
        return before


def forget(launcher: Launcher, name: str, *, keep_data: bool = False) -> Path | None:
    """Stop a node that is not a member and delete it. Return the directory of its files if they are kept."""
    launcher.stop_nodes([name])
    with exclusive(launcher.name, launcher.lock_timeout_s):
        record, files = launcher.directory.require(), launcher.directory.node(name)
        if not keep_data:  # delete the files first: on a full disk, this makes room for the new record
            launcher.note_left(launcher.directory.remove(name))
        if name in record.names and not (node := record.node(name)).worker:
            launcher.directory.join_file(node).unlink(missing_ok=True)
        launcher.directory.write(record.without_node(name))
        write_cuts(launcher.directory, FaultChange())  # drops the cuts of this node
        return files if keep_data else None


def check_runs(launcher: Launcher, name: str) -> None:
    """Raise StartFailed, with the node's last log lines, if the node's process has ended."""
    if launcher.directory.state(name) is ProcessState.GONE:
        log_lines = last_lines(launcher.directory, name)
        raise StartFailed(name, f"{name} ended before it had joined the cluster", log_lines)


def _checked(launcher: Launcher, record: ClusterRecord, name: str | None, worker: bool) -> str:
    limit, have = (MAX_WORKERS, record.workers) if worker else (MAX_SIZE, record.members)
    if len(have) >= limit:
        what = "workers" if worker else "nodes"
        raise CliError(f"a local cluster has at most {limit} {what}", exit_code=ExitCode.REJECTED)
    if name is None:
        letter, number = ("w", record.worker_numbers_given) if worker else ("n", record.numbers_given)
        number += 1
        # Skip the numbers of removed nodes whose files still exist.
        while launcher.directory.node(f"{letter}{number}").exists():
            number += 1
        return f"{letter}{number}"
    if name == LEADER:  # in commands, this word means the current leader
        raise UsageError(f"{name!r} is reserved and cannot be the name of a node", "choose another name")
    if not _NODE_NAME.fullmatch(name):
        raise UsageError(
            f"{name!r} is not a valid node name", "up to 40 lower-case letters, digits and dashes"
        )
    found = next((node for node in record.nodes if node.name == name), None)
    if found is not None and found.joined:
        raise CliError(f"there is already a node {name}", "choose another name", ExitCode.REJECTED)
    files = launcher.directory.node(name)
    if found is None and files.exists():
        raise CliError(
            f"the files of a removed node {name} still exist in {files}",
            "choose another name, or delete the files",
            ExitCode.REJECTED,
        )
    return name
