"""`-o json` output is a contract: keys may be added, but never removed or redefined."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from raftctl.client import models as m
from raftctl.client import nodes as n
from raftctl.views import data
from raftd.errors import TaskNotFound
from tests.raftctl.views.samples import NOW, make_attempt, make_node_info, make_task, make_view

GOLDEN_FILE = Path(__file__).with_name("golden.json")
"""The sample output as of December 2026. Add new keys by hand, and only if programs may rely on them."""

TASK = replace(
    make_task(
        17,
        m.TaskState.RUNNING,
        make_attempt(),
        make_attempt(number=2, outcome=m.AttemptOutcome.RUNNING, reason="again"),
    ),
    name="tile",
    title="tile",
    env_names=("A",),
    priority=3,
    job_id="j3",
    array_index=4,
    not_before_ms=NOW,
    run_timeout_ms=1_000,
    queue_timeout_ms=2_000,
    waiting_for=(m.Dependency("t9", m.Condition.ANY), m.Dependency("j2")),
    require={"gpu": "yes"},
    result=m.TaskResult(b"text", blob=None),
    reason="because",
    read=m.ReadInfo(stale=True, applied_index=7, served_by="n1", leader=None, term=3),
)
JOB = m.Job(
    job_id="j3",
    name="",
    kind="noop",
    submitted_at_ms=NOW,
    finished_at_ms=None,
    total=3,
    pending=1,
    running=1,
    succeeded=1,
    failed=0,
    cancelled=0,
    max_failures=0,
    _first_task_id=8,
)
JOINING = n.Member("n4", "00000000000000dd", "127.0.0.1:4004", voter=False, promote=True, replaces="n2")
VOTER = n.Member("n1", "00000000000000aa", "127.0.0.1:4001", voter=True, leaving=True)
EVENT = m.Event(index=12, time_ms=NOW, type="running", task=TASK, node="", message="")
INFOS = {
    "n3": make_node_info("n3", "leader", loop_lag_ms=1.25),
    "n1": make_node_info("n1", started_at_ms=None),
}


def make_sample_output() -> dict[str, Any]:
    """Return a sample of every kind of value that commands print."""
    values = {
        "status": data.dump_status(make_view(), "default"),
        "stale status": data.dump_status(make_view(stale=True), cluster=""),
        "task": data.dump_task(TASK),
        "plain task": data.dump_task(make_task(18, m.TaskState.PENDING)),
        "blob": data.dump_result(m.TaskResult(inline=None, blob=m.BlobRef("ab" * 32, size_bytes=5))),
        "binary": data.dump_result(m.TaskResult(b"\xff", blob=None)),
        "job": data.dump_job(JOB),
        "graph": data.dump_job(
            replace(JOB, name="nightly", kind="", graph=True, max_failures=2, stopping=True)
        ),
        "accepted": data.dump_accepted(
            m.Accepted(request_id="r", task_id="t1", job_id="", task_ids=(), duplicate=False)
        ),
        "accepted job": data.dump_accepted(
            m.Accepted(request_id="r", task_id="", job_id="j1", task_ids=("t1", "t2"), duplicate=True)
        ),
        "cancelled": data.dump_affected(
            m.Affected(id="t1", state=m.TaskState.CANCELLED, count=1, error=None), "cancelled_count"
        ),
        "not cancelled": data.dump_affected(
            m.Affected(id="t1", state=m.TaskState.UNKNOWN, count=0, error=TaskNotFound("no t1")),
            "cancelled_count",
        ),
        "type": data.dump_event(EVENT),
        "node change": data.dump_event(
            m.Event(index=13, time_ms=None, type="node_lost", task=None, node="n5", message="unresponsive")
        ),
        "explanation": data.dump_explanation(
            m.Explanation(
                TASK,
                "waits",
                ("for t9",),
                ahead_count=2,
                nodes=(m.NodeVerdict("n1", fits=True, available=False, reasons=("busy",)),),
                read=m.ReadInfo(stale=False, applied_index=7, served_by="n1", leader="n1", term=3),
            )
        ),
        "setting": data.dump_setting(
            n.Setting("lease_ms", value=10, default_value=20, min_value=1, max_value=99)
        ),
        "raft": data.dump_raft(INFOS, ["n5", "n2"], "default"),
        "members": data.dump_membership(
            n.Membership(
                (VOTER, JOINING), joint=True, removed_stores=("0a",), served_by="n1", is_leader=False
            )
        ),
        "snapshot": data.dump_snapshot(
            n.SnapshotTaken("n1", index=90, term=4, size_bytes=1024, first_index=80), "default"
        ),
    }
    output: dict[str, Any] = json.loads(json.dumps(values))
    return output


def test_json_output_is_backward_compatible() -> None:
    expected = json.loads(GOLDEN_FILE.read_text(encoding="utf-8"))
    assert list(find_differences("", expected, make_sample_output())) == []


def find_differences(path: str, expected: Any, actual: Any) -> Iterator[str]:
    """Yield a message for each expected key that is missing or has a different value."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in expected:
            if key in actual:
                yield from find_differences(f"{path}.{key}", expected[key], actual[key])
            else:
                yield f"{path}.{key} is missing"
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, item in enumerate(expected):
            yield from find_differences(f"{path}[{index}]", item, actual[index])
    elif expected != actual:
        yield f"{path}: expected {expected!r}, got {actual!r}"
