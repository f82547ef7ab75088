"""Node startup errors, with diagnostics and recovery hints."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from raftctl.base.failures import DetailedError, format_os_error, is_disk_full
from raftctl.base.hints import prog
from raftctl.cluster.readiness import NOT_STARTED, UNREACHABLE, format_reasons
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord, has_quorum
from raftctl.discovery.endpoints import NO_FILES, failed_entry_hint, lost_majority_hint
from raftctl.discovery.local_endpoints import recovery_hint, unavailable_nodes
from raftd.base import last_error
from raftd.errors import ExitCode, Remedy

RETRY_HINT = "fix the cause, then run the same command again"

_TAIL_LIMIT_BYTES = 64 * 1024
_MIN_FREE_BYTES = 4096
_STORAGE_EXIT_CODE = 3  # raftd's exit code for an unusable data directory


class StartFailed(DetailedError):
    """A node failed to start. `log_lines` holds its log tail."""

    def __init__(
        self, node: str, message: str, log_lines: Sequence[str], hint: str = "", remedy: Remedy = Remedy.NONE
    ) -> None:
        super().__init__(message, hint or f"{prog()} node logs {node}, then {prog()} node start {node}")
        self.node, self.remedy = node, remedy
        self.log_lines = tuple(log_lines)

    @property
    def failures(self) -> tuple[StartFailed, ...]:
        """The per-node errors."""
        return (self,)


class HostFailed(StartFailed):
    """A node's host is unreachable or unusable."""


class NodesFailed(StartFailed):
    """One or more nodes failed to start."""

    def __init__(self, failures: Sequence[StartFailed]) -> None:
        hint = "; ".join(dict.fromkeys(error.hint for error in failures if not isinstance(error, HostFailed)))
        super().__init__(failures[0].node, _summarize(failures), failures[0].log_lines, hint or RETRY_HINT)
        self._failures, self.details = tuple(failures), _format_host_errors(failures)

    @property
    def failures(self) -> tuple[StartFailed, ...]:
        """The per-node errors."""
        return self._failures


class NotReady(NodesFailed):
    """Nodes did not become ready before the timeout, and are left running. Exit code 124.

    Args:
        reasons: why each node is not ready, by name.
        failures: the errors of other nodes that exited.
    """

    def __init__(
        self, directory: ClusterDirectory, reasons: Mapping[str, str], failures: Sequence[StartFailed]
    ) -> None:
        # Only the first nodes' logs are shown, and the others are usually waiting for an unresponsive one.
        names = sorted(reasons, key=lambda name: reasons[name] != UNREACHABLE)
        super().__init__([*failures, *(timeout_error(directory, name, reasons[name]) for name in names)])
        self.message = f"not ready in time: {format_reasons(reasons)}"
        self.message += f"; {_summarize(failures)}" if failures else ""
        self.exit_code = ExitCode.WAIT_TIMED_OUT
        self.hint = "run the same command again, with a longer --timeout"
        if unreachable := [name for name, reason in reasons.items() if reason == UNREACHABLE]:
            self.hint += f", or {prog()} node logs {unreachable[0]}"
            if directory.ssh_nodes():
                self.hint += "; open each node's port and the next one in the firewall"


class Degraded(NodesFailed):
    """Only part of the cluster started. Exit code 7, or 4 if it has no quorum.

    Args:
        voters: the current voters. Defaults to the recorded members.
    """

    def __init__(
        self, record: ClusterRecord, failures: Sequence[StartFailed], voters: Collection[str] = ()
    ) -> None:
        super().__init__(failures)
        lost = [failure.node for failure in failures]
        voters = voters or [node.name for node in record.members]
        if has_quorum(voters, lost):
            self.message = f"{record.name} is degraded: {self.message}"
            self.exit_code = ExitCode.DEGRADED
            return
        count = sum(name not in lost for name in voters)
        self.message = f"no quorum: {count} of {len(voters)} members running; {self.message}"
        self.exit_code = ExitCode.UNAVAILABLE
        # `node replace` needs a quorum, so suggest recovery instead.
        remedies = {error.remedy for error in failures}
        if Remedy.RECOVER in remedies:
            self.hint = failed_entry_hint(record.name)
        elif Remedy.REPLACE in remedies:
            self.hint = lost_majority_hint(record.name)


class HostsFailed(DetailedError):
    """An operation failed on some hosts, leaving their nodes in an unknown state."""

    exit_code = ExitCode.UNAVAILABLE

    def __init__(self, summary: str, failures: Sequence[StartFailed]) -> None:
        super().__init__(f"{summary}; {_summarize(failures)}", RETRY_HINT)
        self.details = _format_host_errors(failures)


def _summarize(failures: Sequence[StartFailed]) -> str:
    """Join the error messages. Failed hosts are only named; `_format_host_errors` gives the details."""
    hosts = ", ".join(error.node for error in failures if isinstance(error, HostFailed))
    parts = [error.message for error in failures if not isinstance(error, HostFailed)]
    return "; ".join([*parts, f"cannot use {hosts}"] if hosts else parts)


def _format_host_errors(failures: Sequence[StartFailed]) -> tuple[str, ...]:
    return tuple(f"{error.message}; try: {error.hint}" for error in failures if isinstance(error, HostFailed))


def read_log_tail(directory: ClusterDirectory, node: str, count: int = 8) -> tuple[str, ...]:
    """Return the tail of a node's stderr since its last start, falling back to its log file."""
    lines = _tail(directory.stderr(node), count) or _tail(directory.log(node), count)
    return tuple(lines)


def early_exit_error(directory: ClusterDirectory, node: str, exit_code: int | None) -> StartFailed:
    """Diagnose a node that exited during startup. `exit_code` is negative for a signal, or None if unknown."""
    status = ""
    if exit_code is not None:
        status = f" (exit code {exit_code})" if exit_code >= 0 else f" (signal {-exit_code})"
    log_lines = read_log_tail(directory, node)
    error = last_error.read(directory.error_file(node))
    message = f"{node} exited during startup{status}" + (f": {error.message}" if error else "")
    if error is None and shutil.disk_usage(directory.path).free < _MIN_FREE_BYTES:
        # On a full disk raftd could not log why it exited, so the log lines are from an earlier run.
        message += f": {directory.path}: {os.strerror(errno.ENOSPC)}"
        return StartFailed(node, message, (), _disk_full_hint(node))
    if error is None and directory.ssh_nodes() and not _tail(directory.stderr(node), 1):
        message += ", without an error: its host may kill processes on ssh logout"
        hint = "add your user to KillExcludeUsers in the host's logind.conf, or run raftd under systemd"
        return StartFailed(node, message, log_lines, hint)
    if error is None:
        return StartFailed(node, message, log_lines)
    # Omit raftd's generic hint in favour of ours, which names the node.
    lines = [line for line in log_lines if line != f"try: {error.hint}"]
    if error.remedy is not Remedy.NONE:
        return StartFailed(node, message, lines, *_resolve_remedy(directory, node, error.remedy))
    is_storage_error = error.hint and exit_code in (None, _STORAGE_EXIT_CODE)
    hint = f"{error.hint}: {prog()} node start {node}" if is_storage_error else ""
    return StartFailed(node, message, lines, hint)


def timeout_error(directory: ClusterDirectory, node: str, reason: str) -> StartFailed:
    """Return the error for a node that did not become ready in time. `reason` is as in `explain_unready`."""
    hints = {UNREACHABLE: f"{prog()} node logs {node}", NOT_STARTED: f"{prog()} cluster start"}
    hint = hints.get(reason, f"{prog()} cluster wait")
    message = f"{node} is not ready in time: it {reason}"
    return StartFailed(node, message, read_log_tail(directory, node, 5), hint)


def spawn_error(node: str, error: OSError) -> StartFailed:
    """Return the error for a node whose process or files could not be created."""
    hint = _disk_full_hint(node) if is_disk_full(error) else ""
    return StartFailed(node, f"{node} cannot be started: {format_os_error(error)}", (), hint)


def lost_store_error(directory: ClusterDirectory, record: ClusterRecord, node: str) -> StartFailed:
    """Return the error for a member whose data directory is missing."""
    lost = {name for name in record.names if not directory.has_store(name)}
    message = f"{node} cannot be started: its data directory {directory.data(node)} is missing or empty"
    return StartFailed(node, message, (), _lost_member_hint(record, node, lost), Remedy.REPLACE)


def _lost_member_hint(record: ClusterRecord, node: str, lost: Collection[str]) -> str:
    """Suggest replacing a permanently failed member, or recovery if it and the `lost` members break quorum."""
    if record.has_quorum_without({node, *lost}):
        return f"{prog()} node replace {node}"
    return lost_majority_hint(record.name)


def _disk_full_hint(node: str) -> str:
    return f"free some disk space, then {prog()} node start {node}"


def _resolve_remedy(directory: ClusterDirectory, node: str, remedy: Remedy) -> tuple[str, Remedy]:
    """Return a hint for the remedy that a node reported, and the remedy that actually applies."""
    if remedy is Remedy.RECOVER:
        return recovery_hint(directory, node), remedy
    if remedy is Remedy.REMOVE:  # `node remove` or `node replace` was interrupted
        return f"{prog()} node remove {node}", remedy
    process_states = unavailable_nodes(directory)
    lost = {name for name, reason in process_states.items() if reason == NO_FILES}
    record = directory.require()
    if record.node(node).worker:  # `node replace` works only for members
        return f"{prog()} node remove {node}, then {prog()} node add --worker", Remedy.REMOVE
    return _lost_member_hint(record, node, lost), Remedy.REPLACE


def _tail(path: Path, count: int) -> list[str]:
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - _TAIL_LIMIT_BYTES))
            return file.read().decode("utf-8", errors="replace").splitlines()[-count:]
    except FileNotFoundError:
        return []
