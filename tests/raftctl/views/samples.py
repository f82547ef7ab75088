"""Sample data from a busy cluster, for view tests."""

from __future__ import annotations

from io import StringIO

from msgspec.structs import replace
from rich.console import Console, RenderableType

from raftctl.client import models as m
from raftctl.client import nodes as n
from raftctl.client.reads.cluster_view import ClusterView

NOW = 1_700_000_100_000


def render_text(renderable: RenderableType, width: int = 80) -> str:
    """Render at this console width, without colours or trailing whitespace."""
    out = StringIO()
    Console(file=out, width=width, color_system=None, highlight=False).print(renderable)
    return "\n".join(line.rstrip() for line in out.getvalue().splitlines())


def make_attempt(
    number: int = 1,
    node: str = "n2",
    outcome: m.AttemptOutcome = m.AttemptOutcome.SUCCEEDED,
    reason: str = "",
) -> m.Attempt:
    """Return an attempt that took 1.5 s."""
    return m.Attempt(
        number=number,
        node=node,
        slot=0,
        fencing_token=m.FencingToken(epoch=1, counter=56 + number),
        outcome=outcome,
        reason=reason,
        occupied_at_ms=NOW - 60_000,
        started_at_ms=NOW - 59_500,
        finished_at_ms=None if outcome is m.AttemptOutcome.RUNNING else NOW - 58_000,
        stopping=False,
    )


def make_task(
    number: int, state: m.TaskState, *attempts: m.Attempt, args: tuple[str, ...] = ("42",), reason: str = ""
) -> m.Task:
    """Return a render-tile task."""
    return m.Task(
        task_id=f"t{number}",
        name="",
        kind="render-tile",
        args=args,
        env_names=(),
        priority=0,
        state=state,
        job_id=None,
        array_index=None,
        request_id=f"request-{number}",
        submitted_at_ms=NOW - 61_000,
        finished_at_ms=NOW - 58_000 if state.terminal else None,
        not_before_ms=None,
        retries=0,
        run_timeout_ms=0,
        attempts=attempts,
        result=None,
        reason=reason,
        _changed_index=100 + number,
        title=" ".join(("render-tile", *args)),
    )


def make_node_row(name: str, **changes: object) -> m.NodeRow:
    """Return a healthy voter."""
    row = m.NodeRow(
        name=name,
        store_id="00000000000000aa",
        role="voter",
        raft_role="follower",
        health="up",
        eligibility="ready",
        address=f"127.0.0.1:400{name[1:]}",
        pid=4000 + int(name[1:]),
        incarnation=1,
        slots=1,
        slots_free=1,
        kinds=("noop", "render-tile"),
        since_contact_ms=120,
        reachable=True,
    )
    return replace(row, **changes)


def make_node_info(name: str, role: str = "follower", **changes: object) -> n.NodeInfo:
    """Return a node's self-reported state. A leader has two followers."""
    peers = (
        n.PeerProgress(
            "n2", match_index=1200, next_index=1201, progress="replicate", in_flight=0, recently_active=True
        ),
        n.PeerProgress(
            "n5", match_index=1197, next_index=1201, progress="replicate", in_flight=1, recently_active=False
        ),
    )
    info = n.NodeInfo(
        name=name,
        cluster_id="00000000000000c1",
        store_id="00000000000000aa",
        incarnation=1,
        address=f"127.0.0.1:400{name[1:]}",
        pid=4000 + int(name[1:]),
        version="0.1.0",
        raft_role=role,
        leader="n3",
        leader_address="127.0.0.1:4003",
        term=4,
        voted_for="n3",
        commit_index=1204,
        last_applied=1204,
        first_index=1,
        last_index=1204,
        peers=peers if role == "leader" else (),
        fault_injection=True,
        started_at_ms=NOW - 3_600_000,
        fsync_ms=1.25,
        storage_queue=0,
        slots_ready=True,
    )
    return replace(info, **changes)


def _make_executing_rows() -> tuple[m.ExecutingRow, ...]:
    return tuple(
        m.ExecutingRow(
            node=node,
            slot=0,
            task_id=f"t{number}",
            task=f"render-tile {number} --tiles 8x8 --width 400 --height 225 --samples 256",
            attempt=2 if number == 18 else 1,
            fencing_token=m.FencingToken(epoch=1, counter=40 + number),
            elapsed_ms=4_200,
            progress=0.62 if number == 17 else None,
            message="",
            stopping=False,
        )
        for node, number in (("n1", 17), ("n2", 18))
    )


def make_view(*, stale: bool = False) -> ClusterView:
    """Return a cluster of five nodes: n3 leads, n1 and n2 run tasks, n5 is lost."""
    failed = make_task(15, m.TaskState.FAILED, make_attempt(outcome=m.AttemptOutcome.FAILED), reason="boom")
    status = m.Status(
        cluster_id="00000000000000c1",
        leader=None if stale else "n3",
        term=4,
        commit_index=1204,
        quorum=m.Quorum(voters=5, up=2 if stale else 4, ok=not stale),
        read=m.ReadInfo(
            stale=stale, applied_index=1204, served_by="n3", leader=None if stale else "n3", term=4
        ),
        executing=_make_executing_rows(),
        free_nodes=(
            m.FreeNodeRow("n3", "voter", slots_free=1, slots=1, since_contact_ms=90),
            m.FreeNodeRow("n4", "voter", slots_free=1, slots=2, since_contact_ms=1_400),
        ),
        nodes=(
            *(make_node_row(name) for name in ("n1", "n2", "n3", "n4")),
            make_node_row("n5", health="lost", raft_role="unknown", pid=None, reachable=False),
        ),
        pending=14,
        running=2,
        succeeded=43,
        failed=1,
        cancelled=0,
        next_pending=tuple(make_task(number, m.TaskState.PENDING) for number in (19, 20)),
        recent=(
            make_task(16, m.TaskState.SUCCEEDED, make_attempt(node="n4")),
            failed,
        ),
        failures=(failed,),
        jobs=(
            m.JobRow(
                job_id="j3",
                task="train",
                total=100,
                pending=40,
                running=8,
                succeeded=47,
                failed=5,
                cancelled=0,
                remaining_ms=260_000,
            ),
            m.JobRow(
                job_id="j4",
                task="shell convert {}",
                total=9,
                pending=9,
                running=0,
                succeeded=0,
                failed=0,
                cancelled=0,
                remaining_ms=None,
            ),
        ),
        job_count=7,
    )
    infos = {
        name: make_node_info(name, "leader" if name == "n3" else "follower")
        for name in ("n1", "n2", "n3", "n4")
    }
    return ClusterView(status=status, infos=infos, unresponsive=("n5",), problem=None)
