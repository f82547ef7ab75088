"""``raftctl cluster wait``: wait until a cluster is healthy, has a leader or is idle."""

from collections.abc import Callable
from typing import Annotated

import typer

from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import emit, progress
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.client.reads.health import ERROR, Code, Finding, diagnose, has_leader, summarize
from raftctl.client.routing.polling import Poller
from raftctl.cluster.readiness import explain_lag, format_reasons
from raftctl.commands.cluster.local import Name
from raftctl.errors import UsageError
from raftd.errors import WaitTimedOut

TIMEOUT_S = 60.0
PROBE_TIMEOUT_S = 1.0


async def wait(
    options: GlobalOptions,
    client: TaskClient,
    cluster_name: Name = None,
    for_: Annotated[
        str, typer.Option("--for", metavar="STATE", help="leader, healthy or idle (no tasks left).")
    ] = "healthy",
) -> None:
    """Wait for a leader, or a healthy or idle cluster.

    In a healthy cluster, every member has also caught up with the log. Exits with code 124 after --timeout.

    Examples:
      raftctl cluster wait
      raftctl cluster wait --for idle --timeout 10m
    """
    if for_ not in CONDITIONS:
        raise UsageError(f"invalid --for '{for_}'", f"one of: {', '.join(CONDITIONS)}")
    latest: list[ClusterView] = []
    target_index = 0

    async def poll() -> str:
        nonlocal target_index
        latest.clear()  # if the cluster becomes unreachable, the previous view's hints no longer apply
        latest.append(await client._internal.cluster.view(timeout=PROBE_TIMEOUT_S))
        view = latest[0]
        if for_ == "healthy" and not view.stale:
            # Followers always lag under load, so wait only for the first commit index observed.
            target_index = target_index or view.status.read.applied_index
        return CONDITIONS[for_](view) or _check_applied(view, target_index)

    timeout_s = options.timeout_s(TIMEOUT_S)
    try:
        with progress(options) as show:
            await Poller(timeout_s, lambda reason: show(f"waiting: {reason}")).until(poll)
    except WaitTimedOut as error:
        findings = _list_errors(latest[0]) if latest and for_ != "idle" else []
        hints = (finding.hint for finding in findings if finding.hint)
        raise WaitTimedOut(error.message, next(hints, f"{prog()} status, or a longer --timeout")) from None
    status = latest[0].status
    cluster = options.cluster_name() if options.target.is_local else status.cluster_id
    payload = {
        "cluster": cluster,
        "condition": for_,
        "leader": status.leader,
        "pending": status.pending,
        "running": status.running,
    }
    emit(
        options, payload, [cluster], lambda: f"{cluster}: {for_}, {status.leader or 'no node'} is the leader"
    )


def _list_errors(view: ClusterView) -> list[Finding]:
    return [finding for finding in summarize(diagnose(view)) if finding.severity is ERROR]


def _check_leader(view: ClusterView) -> str:
    return "" if has_leader(view) else _check_healthy(view)  # the other errors explain the missing leader


def _check_healthy(view: ClusterView) -> str:
    # Slots also restart in a healthy cluster, but a script that waits is about to use them.
    blockers = _list_errors(view) or [finding for finding in diagnose(view) if finding.code is Code.NOT_READY]
    return "; ".join(finding.message for finding in blockers)


def _check_applied(view: ClusterView, index: int) -> str:
    members = [row.name for row in view.status.nodes if row.is_member and row.name in view.infos]
    return format_reasons({name: lag for name in members if (lag := explain_lag(view.infos[name], index))})


def _check_idle(view: ClusterView) -> str:
    if reason := _check_leader(view):
        return reason
    busy = view.status.pending + view.status.running
    return f"{view.status.pending} pending, {view.status.running} running" if busy else ""


CONDITIONS: dict[str, Callable[[ClusterView], str]] = {
    "leader": _check_leader,
    "healthy": _check_healthy,
    "idle": _check_idle,
}
"""The ``--for`` conditions. Each check returns why its condition is unmet, or "" if it holds."""
