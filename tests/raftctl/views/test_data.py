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
        make_attempt(2, outcome=m.AttemptOutcome.RUNNING, reason="again"),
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
    result=m.TaskResult(b"text", None),
    reason="because",
    read=m.ReadInfo(True, 7, "n1", None, 3),
)
JOB = m.Job("j3", "", "noop", NOW, None, 3, 1, 1, 1, 0, 0, 0, 8, 99)
JOINING = n.Member("n4", "00000000000000dd", "127.0.0.1:4004", voter=False, promote=True, replaces="n2")
VOTER = n.Member("n1", "00000000000000aa", "127.0.0.1:4001", voter=True, leaving=True)
EVENT = m.Event(12, NOW, "running", TASK, "", "")
INFOS = {
    "n3": make_node_info("n3", "leader", loop_lag_ms=1.25),
    "n1": make_node_info("n1", started_at_ms=None),
}


def make_sample_output() -> dict[str, Any]:
    """Return a sample of every kind of value that commands print."""
    values = {
        "status": data.dump_status(make_view(), "default"),
        "stale status": data.dump_status(make_view(stale=True), ""),
        "task": data.dump_task(TASK),
        "plain task": data.dump_task(make_task(18, m.TaskState.PENDING)),
        "blob": data.dump_result(m.TaskResult(None, m.BlobRef("ab" * 32, 5))),
        "binary": data.dump_result(m.TaskResult(b"\xff", None)),
        "job": data.dump_job(JOB),
        "graph": data.dump_job(
            replace(JOB, name="nightly", kind="", graph=True, max_failures=2, stopping=True)
        ),
        "accepted": data.dump_accepted(m.Accepted("r", "t1", "", (), duplicate=False)),
        "accepted job": data.dump_accepted(m.Accepted("r", "", "j1", ("t1", "t2"), duplicate=True)),
        "cancelled": data.dump_affected(m.Affected("t1", m.TaskState.CANCELLED, 1, None), "cancelled_count"),
        "not cancelled": data.dump_affected(
            m.Affected("t1", m.TaskState.UNKNOWN, 0, TaskNotFound("no t1")), "cancelled_count"
        ),
        "type": data.dump_event(EVENT),
        "node change": data.dump_event(m.Event(13, None, "node_lost", None, "n5", "unresponsive")),
        "explanation": data.dump_explanation(
            m.Explanation(
                TASK,
                "waits",
                ("for t9",),
                2,
                (m.NodeVerdict("n1", True, False, ("busy",)),),
                m.ReadInfo(False, 7, "n1", "n1", 3),
            )
        ),
        "setting": data.dump_setting(n.Setting("lease_ms", 10, 20, 1, 99)),
        "raft": data.dump_raft(INFOS, ["n5", "n2"], "default"),
        "members": data.dump_membership(n.Membership((VOTER, JOINING), True, ("0a",), "n1", False)),
        "snapshot": data.dump_snapshot(n.SnapshotTaken("n1", 90, 4, 1024, 80), "default"),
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
