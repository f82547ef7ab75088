"""``raftctl doctor``: diagnose problems with this machine and the cluster, and suggest fixes.

Each check produces findings. OK findings show the user what was checked.
"""

from __future__ import annotations

import ctypes
import os
import platform
import resource
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

import typer
from msgspec import structs
from rich.console import Group
from rich.text import Text

import raftctl
from raftctl.base.hints import prog
from raftctl.base.text import format_size, pluralize, sanitize
from raftctl.cli import interrupts, output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls.progress import format_rough_duration
from raftctl.client.models import BlobStat, NodeRow
from raftctl.client.nodes import NodeInfo
from raftctl.client.reads.cluster_view import ClusterView, find_truncated_nodes
from raftctl.cluster import ports
from raftctl.cluster.readiness import wait_for_repairs
from raftctl.discovery import cluster_files
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.discovery.endpoints import NO_FILES, Endpoints, remote_start_hint
from raftctl.discovery.find import locate
from raftctl.discovery.process import ProcessState, find_by_variable
from raftctl.discovery.target import state_home
from raftctl.errors import format_error
from raftctl.views.headline import describe_restart_required
from raftctl.views.occupancy import describe_health_error
from raftctl.views.status import all_cordoned
from raftd import errors
from raftd.base.paths import exists
from raftd.errors import CorruptState, ExitCode, LegacyCluster, RaftdError, Remedy
from raftd.tasks.render import INSTALL, PACKAGE

app = CommandGroup()

SLOW_FSYNC_MS = 10.0
LATE_MS = 100.0


@app.command()
async def doctor(options: GlobalOptions, client: AsyncClient) -> None:
    """Diagnose problems with this machine and the cluster.

    Exits with code 1 if it finds an error.

    Examples:
      raftctl doctor
      raftctl doctor -c test
    """
    with output.progress(options) as show_progress:
        show_progress("checking")
        findings = await _run_checks(options, client)
    output.emit(
        options,
        [
            {"level": item.level, "message": item.message, "hint": item.hint or None, "see": item.see or None}
            for item in findings
        ],
        [item.message for item in findings if item.level != "ok"],
        lambda: _render_findings(findings),
    )
    if any(item.level == "error" for item in findings):
        raise typer.Exit(ExitCode.ERROR)


async def _run_checks(options: GlobalOptions, client: AsyncClient) -> list[Finding]:
    findings: list[Finding] = []
    if options.target.is_local:
        with interrupts.interruptible():
            findings += [*check_machine(), *check_orphans()]
        directory = cluster_files.ClusterDirectory(options.cluster_name())
        try:
            findings += check_files(directory, directory.require())
        except LegacyCluster as error:
            return [*findings, Finding(ERROR, format_error(error), error.hint)]
        except RaftdError as error:
            if options.target.cluster is None:
                return [*findings, Finding(OK, error.message, error.hint)]
            return [*findings, Finding(ERROR, error.message, error.hint, Runbook.RESTORE)]
    try:
        view = await wait_for_repairs(lambda: diagnostics.cluster_view(client, recent_count=0))
        if view.stale:
            view = structs.replace(view, problem=await diagnostics.diagnose(client))
        elif (await client.admin.members()).certificates.count("BEGIN") > 1:
            message = "key rotation is incomplete: the old signing key is still accepted"
            findings.append(Finding(WARNING, message, f"{prog()} cluster rotate-key"))
    except RaftdError as error:
        return [*findings, _diagnose_error(error)]
    return [*findings, *check_nodes(view, locate(options.target)), *await _check_blobs(client, view)]


def _render_findings(findings: list[Finding]) -> Any:
    """Render each finding, followed by its hint and runbook link."""
    colours = {"ok": "green", "warning": "yellow", "error": "bold red"}
    lines = []
    for finding in findings:
        level = Text(f"{finding.level:<8} ", style=colours[finding.level])
        lines.append(level.append(finding.message, style="default"))
        if finding.hint:
            lines.append(Text(f"         try: {finding.hint}", style="dim"))
        if finding.see:
            lines.append(Text(f"         see: {finding.see}", style="dim"))
    return Group(*lines)


OK, WARNING, ERROR = "ok", "warning", "error"

MIN_FREE_BYTES = 200 * 1024**2
LOW_FREE_BYTES = 2 * 1024**3
MIN_OPEN_FILES = 4096
FSYNC_SAMPLES = 9
MAX_LISTED_BLOBS = 10
MAX_CLOCK_SKEW_MS = 2_000
IMPORT_TIMEOUT_S = 60.0


class Runbook(StrEnum):
    """An entry in the runbook table in ``docs/deployment/operations.md``. The value is its anchor."""

    NODE_DOWN = "node-down"
    DISK_FULL = "disk-full"
    UNHEALTHY = "unhealthy"
    DISK_LOST = "disk-lost"
    UNDER_REPLICATED = "under-replicated"
    BLOB_UNREADABLE = "blob-unreadable"
    BLOB_LOST = "blob-lost"
    MAJORITY_LOST = "two-disks-lost"
    FAILED_ENTRY = "failed-entry"
    WRONG_CLOCK = "wrong-clock"
    SLOW_NODE = "slow-node"
    CERTIFICATE = "certificate"
    UPGRADE = "upgrade"
    RESTORE = "restore"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Attributes:
        level: OK, WARNING or ERROR.
        hint: the suggested fix.
        runbook: the relevant runbook entry, if any.
    """

    level: str
    message: str
    hint: str = ""
    runbook: Runbook | None = None

    @property
    def see(self) -> str:
        """The runbook link, or an empty string."""
        return f"docs/deployment/operations.md#{self.runbook}" if self.runbook else ""


# --- this machine -----------------------------------------------------------------------------------------------------


def check_machine() -> Iterator[Finding]:
    """Check this machine's prerequisites for running nodes. No cluster is required."""
    yield Finding(
        OK, f"raftctl {raftctl.__version__}, Python {platform.python_version()}, {platform.system()}"
    )
    yield _check_renderer()
    directory = state_home()
    while not exists(directory):
        directory = directory.parent
    yield _check_disk_space(directory)
    yield _check_fsync_latency(directory)
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit != resource.RLIM_INFINITY and limit < MIN_OPEN_FILES:
        yield Finding(WARNING, f"open file limit is only {limit}", f"ulimit -Hn {MIN_OPEN_FILES}")
    else:
        yield Finding(OK, f"open file limit: {'unlimited' if limit < 0 else limit}")


def _check_renderer() -> Finding:
    if find_spec(PACKAGE) is None:
        return Finding(
            OK,
            "the renderer is not installed; local nodes cannot render",
            f"{INSTALL}, then {prog()} cluster restart",
        )
    if platform.system() == "Linux":
        try:
            ctypes.CDLL("libatomic.so.1")
        except OSError:
            return Finding(
                WARNING,
                "libatomic.so.1 not found; only the renderer requires it",
                "apt-get install libatomic1, or your system's equivalent",
            )
    try:
        result = subprocess.run(
            [sys.executable, "-c", f"import {PACKAGE}"],
            capture_output=True,
            text=True,
            check=False,
            timeout=IMPORT_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        return Finding(WARNING, f"loading the renderer timed out after {IMPORT_TIMEOUT_S:g} s")
    if result.returncode == 0:
        return Finding(OK, "the renderer (Mitsuba) can be loaded")
    reason = (result.stderr.strip().splitlines() or [f"exit code {result.returncode}"])[-1]
    return Finding(
        WARNING, f"the renderer cannot be loaded: {reason}", f"{INSTALL}, then {prog()} cluster restart"
    )


def _check_disk_space(directory: Path) -> Finding:
    free_bytes = shutil.disk_usage(directory).free
    message = f"{format_size(free_bytes)} free for clusters in {directory}"
    if free_bytes < MIN_FREE_BYTES:
        hint = "free some disk space, or set XDG_STATE_HOME to another disk"
        return Finding(ERROR, message, hint, Runbook.DISK_FULL)
    if free_bytes < LOW_FREE_BYTES:
        return Finding(WARNING, message, "free some disk space", Runbook.DISK_FULL)
    return Finding(OK, message)


def _check_fsync_latency(directory: Path) -> Finding:
    """Time a small write and fsync, which is on every submission's critical path."""
    samples_ms = []
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            for _ in range(FSYNC_SAMPLES):
                started_s = time.perf_counter()
                file.write(bytes(4096))
                file.flush()
                os.fsync(file.fileno())
                samples_ms.append((time.perf_counter() - started_s) * 1000)
    except OSError as error:
        return Finding(ERROR, f"{directory}: {error.strerror}", "set XDG_STATE_HOME to a writable directory")
    message = f"fsync latency: {median(samples_ms):.1f} ms"
    if median(samples_ms) > SLOW_FSYNC_MS:
        return Finding(WARNING, message, "set XDG_STATE_HOME to a directory on a faster disk")
    return Finding(OK, message)


# --- local clusters ---------------------------------------------------------------------------------------------------


def check_orphans() -> Iterator[Finding]:
    """Check for orphaned processes that have outlived their node."""
    live_markers = set()
    for name in cluster_files.cluster_names():
        directory = cluster_files.ClusterDirectory(name)
        try:
            record = directory.read()
        except CorruptState as error:
            yield Finding(ERROR, error.message, error.hint)
            return  # without the record, live nodes' processes would look like orphans
        if record is not None:
            alive = [node for node in record.names if directory.state(node) is not ProcessState.GONE]
            live_markers |= {directory.marker(record, node) for node in alive}
    orphans = [
        str(identity.pid)
        for identity, environment in find_by_variable(cluster_files.MARKER_VARIABLE)
        if environment[cluster_files.MARKER_VARIABLE] not in live_markers
        and _get_state_home(environment) == state_home()
    ]
    if orphans:
        yield Finding(WARNING, f"orphaned processes: {len(orphans)}", f"kill {' '.join(orphans)}")
    else:
        yield Finding(OK, "no orphaned processes")


def _get_state_home(environment: Mapping[str, str]) -> Path:
    """Return the state directory that a process with this environment uses."""
    home = environment.get("XDG_STATE_HOME") or os.path.join(environment.get("HOME", ""), ".local", "state")
    return Path(home) / "raftctl"


def check_files(directory: cluster_files.ClusterDirectory, record: ClusterRecord) -> Iterator[Finding]:
    """Check a local cluster's credential file permissions, and its stopped nodes for port conflicts."""
    secret_paths = (directory.path, *sorted(directory.path.glob("*.join")))
    exposed = [path for path in secret_paths if path.stat().st_mode & 0o077]
    if exposed:
        paths = " ".join(map(str, exposed))
        yield Finding(
            ERROR,
            f"other users can read {paths} and use the token to run programs as you",
            f"chmod go= {paths}",
        )
    else:
        yield Finding(OK, "only you can read the cluster token")
    unavailable = directory.unavailable_nodes()
    for node in record.nodes:
        is_stopped = unavailable.get(node.name) == "down" and not node.ssh
        if is_stopped and (port := ports.find_port_conflict(node.port)):
            yield Finding(
                WARNING,
                f"{node.name}'s port {port} is in use",
                f"{prog()} node start {node.name}, which picks a free port",
            )


# --- the nodes --------------------------------------------------------------------------------------------------------


def check_nodes(view: ClusterView, endpoints: Endpoints) -> Iterator[Finding]:
    """Check a running cluster's leader, node health, versions, disks and clocks."""
    yield _check_leader(view)
    diverged = view.diverged_members
    for error in diverged.values():
        yield Finding(ERROR, error.message, error.hint, Runbook.DISK_LOST)
    is_all_cordoned = all_cordoned(view.status.nodes)
    if is_all_cordoned:
        yield Finding(WARNING, "all nodes are cordoned", f"{prog()} node uncordon --all", Runbook.RESTORE)
    for node in view.status.nodes:
        name = node.name
        if node.is_removed or ((name in diverged or node.is_in_pool) and name not in view.infos):
            continue
        if node.health_error:
            yield Finding(ERROR, *describe_health_error(node), Runbook.UNHEALTHY)
        if name not in view.infos:
            yield _diagnose_unreachable(view, node, endpoints)
        elif node.eligibility not in ("ready", "") and not is_all_cordoned:
            yield Finding(
                WARNING, f"{name} is {node.eligibility}: no new tasks", f"{prog()} node uncordon {name}"
            )
    for name in find_truncated_nodes(view.infos.values()):
        yield Finding(
            ERROR, f"{name} lost acknowledged log entries", f"{prog()} node replace {name}", Runbook.DISK_LOST
        )
    if view.blocked_links:
        yield Finding(WARNING, "nodes are partitioned by fault injection", f"{prog()} heal")
    yield from _check_versions(view, endpoints)
    for info in sorted(view.infos.values(), key=lambda info: info.name):
        yield from _check_node_health(info)
    yield from _check_clocks(view)


def _check_leader(view: ClusterView) -> Finding:
    quorum, problem = view.status.quorum, view.problem
    summary = f"{quorum.up} of {quorum.voters} voters are up"
    if view.stale or view.status.leader is None:
        return _diagnose_error(problem) if problem else Finding(ERROR, f"no leader: {summary}")
    return Finding(
        OK if quorum.up == quorum.voters else WARNING, f"{view.status.leader} is the leader, {summary}"
    )


def _diagnose_error(error: RaftdError) -> Finding:
    """Convert an RPC error to a finding with the matching runbook entry."""
    runbooks: dict[type[RaftdError], Runbook] = {
        errors.MajorityLost: Runbook.MAJORITY_LOST,
        errors.DiskFull: Runbook.DISK_FULL,
        errors.NoQuorum: Runbook.NODE_DOWN,
        errors.NodeUnreachable: Runbook.NODE_DOWN,
    }
    runbook = Runbook.FAILED_ENTRY if error.remedy is Remedy.RECOVER else runbooks.get(type(error))
    return Finding(ERROR, error.message, error.hint, runbook)


def _diagnose_unreachable(view: ClusterView, node: NodeRow, endpoints: Endpoints) -> Finding:
    """Return the finding for an unreachable node."""
    name, reason = node.name, view.process_states.get(node.name, "")
    if reason == NO_FILES or name in endpoints.failed_entries():
        if view.status.quorum.ok:
            return Finding(ERROR, f"{name} is {reason}", f"{prog()} node replace {name}", Runbook.DISK_LOST)
        # Replacing a node requires a quorum. The leader finding explains how to restore one.
        return Finding(ERROR, f"{name} is {reason}")
    if reason:
        hint = f"{prog()} node {'thaw' if reason == 'frozen' else 'start'} {name}"
        return Finding(ERROR, f"{name} is {reason}", hint, Runbook.NODE_DOWN)
    restart = f"{prog()} node restart {name}" if endpoints.cluster else remote_start_hint(name)
    return Finding(
        ERROR,
        f"{name} is unreachable",
        f"{restart}, or {prog()} node {'replace' if node.is_member else 'remove'} {name}",
        Runbook.NODE_DOWN,
    )


def _check_versions(view: ClusterView, endpoints: Endpoints) -> Iterator[Finding]:
    infos = sorted(view.infos.values(), key=lambda info: info.name)
    mismatches = [f"{info.name} has {info.version}" for info in infos if info.version != raftctl.__version__]
    restart = f"{prog()} cluster restart --rolling --drain" if endpoints.cluster else "restart the nodes"
    if message := describe_restart_required(view):
        yield Finding(WARNING, message, restart, Runbook.UPGRADE)
    elif mismatches:
        yield Finding(
            WARNING,
            f"raftctl has version {raftctl.__version__}, but {', '.join(mismatches)}",
            f"upgrade all machines, then {restart}",
            Runbook.UPGRADE,
        )
    else:
        yield Finding(OK, f"all nodes have version {raftctl.__version__}")


def _check_node_health(info: NodeInfo) -> Iterator[Finding]:
    """Check a node's self-reported disk, certificate and load metrics."""
    name = info.name
    if info.disk_full:
        yield Finding(ERROR, f"{name}'s disk is full", "free some disk space", Runbook.DISK_FULL)
    elif 0 < info.election_timeout_ms <= 2 * info.fsync_ms:  # the candidate syncs, then the voters do
        yield Finding(
            WARNING,
            f"{name}'s last fsync took {info.fsync_ms:.0f} ms: "
            f"elections may exceed their {info.election_timeout_ms} ms timeout",
            "use a faster disk, or raise election_ticks on all members",
            Runbook.SLOW_NODE,
        )
    elif info.fsync_ms > SLOW_FSYNC_MS:
        yield Finding(
            WARNING,
            f"{name}'s last fsync took {info.fsync_ms:.0f} ms",
            "use a faster disk",
            Runbook.SLOW_NODE,
        )
    if info.overdue_certificate_expires_at_ms is not None:
        expires_at = datetime.fromtimestamp(info.overdue_certificate_expires_at_ms / 1000).astimezone()
        yield Finding(
            WARNING,
            f"{name}'s certificate expires at {expires_at:%Y-%m-%d %H:%M}, and renewal is overdue",
            f"check {name}'s log, then restart it with its join file",
            Runbook.CERTIFICATE,
        )
    if info.loop_lag_ms > LATE_MS:
        yield Finding(
            WARNING,
            f"{name} lagged by {info.loop_lag_ms:.0f} ms: its machine is overloaded",
            "stop other programs, or use fewer slots",
            Runbook.SLOW_NODE,
        )


def _check_clocks(view: ClusterView) -> Iterator[Finding]:
    skewed = {name: ms for name, ms in sorted(view.clocks_ahead_ms.items()) if abs(ms) > MAX_CLOCK_SKEW_MS}
    for name, ahead_ms in skewed.items():
        direction = "ahead of" if ahead_ms > 0 else "behind"
        yield Finding(
            WARNING,
            f"{name}'s clock is {format_rough_duration(abs(ahead_ms) / 1000)} {direction} this machine's",
            "synchronize the clocks with NTP",
            Runbook.WRONG_CLOCK,
        )
    if not skewed:
        yield Finding(OK, "clocks are in sync")


async def _check_blobs(client: AsyncClient, view: ClusterView) -> list[Finding]:
    """Report under-replicated, unreadable and lost blobs. Only operators may list them individually."""
    findings = []
    if count := view.status.under_replicated_blobs:
        hint = f"start or replace down members, free disk space, then {prog()} blob list --under-replicated"
        findings.append(
            Finding(ERROR, pluralize(count, "under-replicated blob"), hint, Runbook.UNDER_REPLICATED)
        )
    if count := view.status.unreadable_blobs:
        hint = "fix the nodes' disks or mounts; the waiting tasks then start automatically"
        findings.append(
            Finding(ERROR, f"{pluralize(count, 'blob')} unreadable", hint, Runbook.BLOB_UNREADABLE)
        )
    if count := view.status.lost_blobs:
        hint = f"upload it again with {prog()} blob put FILE, or rerun the task that produced it"
        findings.append(Finding(ERROR, f"{pluralize(count, 'blob')} lost", hint, Runbook.BLOB_LOST))
    if view.stale or not (view.status.unreadable_blobs or view.status.lost_blobs):
        return findings
    try:
        unavailable = [
            stat
            for stat in await client.blobs.list(under_replicated=True)
            if stat.locations == stat.unreadable
        ]
    except RaftdError as error:
        return [*findings, Finding(WARNING, f"cannot list these blobs: {error.message}", error.hint)]
    unavailable.sort(key=lambda stat: bool(stat.locations))  # lost blobs first
    return [*findings, *map(_describe_unavailable_blob, unavailable[:MAX_LISTED_BLOBS])]


def _describe_unavailable_blob(stat: BlobStat) -> Finding:
    blob = f"blob {stat.blob.digest[:12]} ({format_size(stat.blob.size_bytes)})"
    references = sanitize(", ".join((*map(repr, stat.names), *stat.task_ids)))
    used_by = references and f"; used by {references}"
    if stat.unreadable:
        message = f"{blob} is unreadable on {', '.join(stat.unreadable)}{used_by}"
        return Finding(ERROR, message, f"{prog()} node logs {stat.unreadable[0]}")
    purge = f"{prog()} task purge {' '.join(stat.task_ids)}, then " if stat.task_ids else ""
    remove = f"{prog()} blob remove {sanitize(shlex.join(stat.names)) or stat.blob.digest}"
    return Finding(ERROR, f"{blob} is lost{used_by}", f"discard it: {purge}{remove}")
