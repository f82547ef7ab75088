"""What ``-o json`` prints: plain values, made from the values of the SDK.

The names of fields are the keys, so that a new field is printed without any code here. Functions are only needed for
keys with another name or a computed value. The keys are a contract (``docs/cli.md``): they may be added, but not
renamed. None means that something is unknown or has not happened.
"""

from __future__ import annotations

import base64
import shlex
from collections.abc import Iterable, Mapping
from enum import Enum
from functools import cache, singledispatch
from typing import Any

import msgspec

from raftctl.base.durations import format_iso
from raftctl.client.models import (
    Accepted,
    Affected,
    BlobStat,
    Change,
    Explanation,
    FencingToken,
    Job,
    NodeRow,
    Task,
    TaskResult,
    TaskState,
)
from raftctl.client.nodes import Member, Membership, NodeInfo, PeerProgress, RaftEvent, Setting, SnapshotTaken
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.client.routing.probe import find_leader
from raftctl.views.failure_groups import FailureGroup
from raftctl.views.occupancy import classify_nodes

Data = dict[str, Any]

_MOMENTS = ("not_before_ms", "drain_deadline_ms")
"""Fields that contain a date, like those whose names end in ``_at_ms``. All other ``_ms`` fields are durations."""

_AS_IT_IS = (str, int, bool, float, type(None))


@singledispatch
def dump(value: Any) -> Any:
    """Convert a value to types that JSON has, such as lists, strings and numbers."""
    match value:
        case Enum() | FencingToken():
            return str(value)
        case tuple():
            return [dump(item) for item in value]
        case Mapping():
            return {key: dump(item) for key, item in value.items()}
        case str() | int() | float():
            return value
        case _:
            return dump_fields(value)


def dump_fields(value: Any, **keys: str) -> Data:
    """Return the fields of a record by name. A date such as ``ended_at_ms`` becomes ``ended_at``, in ISO 8601.

    Args:
        keys: other keys for some fields; an empty one leaves the field out.
    """
    found: Data = {}
    for name, default_key, is_moment in _fields(value.__class__):
        if key := keys.get(name, default_key):
            item = getattr(value, name)
            if is_moment:
                found[key] = format_iso(item)
            else:
                found[key] = item if type(item) in _AS_IT_IS else dump(item)
    return found


@cache
def _fields(kind: type[Any]) -> list[tuple[str, str, bool]]:
    """Return for each field of a dataclass or struct its name, its key, and whether it is a date."""
    found = []
    for name in kind.__struct_fields__ if issubclass(kind, msgspec.Struct) else kind.__dataclass_fields__:
        is_moment = name.endswith("_at_ms") or name in _MOMENTS
        found.append((name, name.removesuffix("_ms") if is_moment else name, is_moment))
    return found


# --- tasks and jobs --------------------------------------------------------------------------------------------------


@dump.register
def dump_task(found: Task) -> Data:
    """Return a task with its attempts."""
    return {
        **dump_fields(found, waiting_for="after", read="", surroundings_digest=""),
        "name": found.name or None,
        "values": {value.name or "{}": value.text for value in found.values} or None,
        "stdout": found.stdout or None,
        "stderr": found.stderr or None,
        "cron": found.cron or None,
        "zone": found.zone or None,
        "reason": found.reason or None,
        "run_timeout_ms": found.run_timeout_ms or None,
        "queue_timeout_ms": found.queue_timeout_ms or None,
        "grace_ms": found.grace_ms or None,
        "stale": found.read.stale if found.read is not None else None,
    }


CSV_COLUMNS = (
    "task_id", "job_id", "array_index", "name", "owner", "state", "exit_status", "reason", "node", "submitted_at",
    "started_at", "finished_at", "run_time_ms", "cpu_ms", "peak_memory_bytes", "kind", "args",
)  # fmt: skip
"""The columns of ``-o csv``, before those of the values. Facts about an attempt are those of the last one."""


def dump_csv_row(found: Task) -> Data:
    """Return the `COLUMNS` of a task, and its values. A value with the name of such a column is in braces."""
    last = found.last_attempt
    facts = {} if last is None else dump_fields(last) | (dump_fields(last.usage) if last.usage else {})
    if last is not None and last.started_at_ms is not None and last.ended_at_ms is not None:
        facts["run_time_ms"] = last.ended_at_ms - last.started_at_ms
    facts |= dump_task(found) | {"args": shlex.join(found.args)}
    values = {
        f"{{{one.name}}}" if one.name in ("", *CSV_COLUMNS) else one.name: one.text for one in found.values
    }
    return {name: facts.get(name) for name in CSV_COLUMNS} | values


@dump.register
def dump_result(found: TaskResult | None) -> Data | None:
    """Return a result as the name of its blob or by value: ``text`` if the bytes are UTF-8, else ``base64``."""
    if found is None:
        return None
    if found.blob is not None:
        return dump_fields(found.blob, mode="", modified_ns="")
    inline = found.inline or b""
    try:
        return {"text": inline.decode("utf-8"), "size_bytes": len(inline)}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(inline).decode("ascii"), "size_bytes": len(inline)}


def dump_blob(found: BlobStat) -> Data:
    """Return a blob with its names and the nodes that have it."""
    return {
        **dump_fields(found.blob, mode="", modified_ns=""),
        **dump_fields(found, blob="", local=""),
        "lost": not found.holders,
    }


def dump_job(found: Job) -> Data:
    """Return a job with the number of its tasks in each state."""
    return {
        **dump_fields(found, first_task_id="", args="", evicted_count="", read=""),
        "name": found.name or None,
        "kind": found.kind or None,
        "max_failures": found.max_failures or None,
        "max_running": found.max_running or None,
        "task_ids": list(found.task_ids),
    }


def dump_failures(found: FailureGroup) -> Data:
    """Return a group of failed tasks with the same reason."""
    return {
        "reason": found.reason or None,
        "count": len(found.tasks),
        "task_ids": [task.task_id for task in found.tasks],
        "titles": [task.title for task in found.tasks],
    }


def dump_accepted(found: Accepted) -> Data:
    """Return the id of the submitted task, or the id of the submitted job and the ids of its tasks."""
    unused = {"task_id": ""} if found.job_id else {"job_id": "", "task_ids": ""}
    return dump_fields(found, **unused, revived="", note="")


def dump_affected(found: Affected, count: str) -> Data:
    """Return what a command did to a task or job. `count` is the key for the number of affected tasks."""
    return {
        **dump_fields(found, count=count, error=""),
        "state": None if found.state is TaskState.UNKNOWN else str(found.state),
        "error": None if found.error is None else str(found.error),
    }


def dump_change(found: Change) -> Data:
    """Return a change of the cluster's state, with a few fields of its task."""
    last = found.task.last_attempt if found.task is not None else None
    return {
        "index": found.index,
        "at": format_iso(found.time_ms),
        "change": found.change,
        "task_id": found.task.task_id if found.task is not None else None,
        "task": found.task.title if found.task is not None else None,
        "state": str(found.task.state) if found.task is not None else None,
        "attempt": last.number if last is not None else None,
        "fencing_token": str(last.fencing_token) if last is not None else None,
        "node": found.node or (last.node if last is not None else None),
        "message": found.message or None,
        "by": found.by or None,
    }


def dump_raft_event(found: RaftEvent) -> Data:
    """Return a Raft event with the keys of a change. It has no index, because it is not in the log."""
    return {
        "index": None,
        **dump_fields(found, event="change", index="entry", at_ms=""),
        "at": format_iso(found.at_ms),
    }


def dump_explanation(found: Explanation) -> Data:
    """Return the explanation of a task's state."""
    return {
        "task_id": found.task.task_id,
        "state": str(found.task.state),
        **dump_fields(found, task="", ahead_count="ahead", read=""),
        "stale": found.read.stale,
    }


# --- nodes and the cluster -------------------------------------------------------------------------------------------


def dump_status(view: ClusterView, cluster: str) -> Data:
    """Return the whole state of the cluster."""

    found, nodes = view.status, classify_nodes(view)
    away = {row.node.name for row in nodes.away}
    return {
        "cluster": cluster or found.cluster_id,
        **dump_fields(found, read=""),
        "applied_index": found.read.applied_index,
        "answered_by": found.read.answered_by,
        "stale": view.stale,
        "executing": [{**dump_fields(row), "away": row.node in away} for row in found.executing],
        "free_nodes": [dump_fields(row) for row in nodes.free],
        "away": [
            {
                "node": row.node.name,
                "reasons": list(row.reasons),
                "task_ids": list(row.task_ids),
                "lease_left_ms": row.node.lease_left_ms,
            }
            for row in nodes.away
        ],
        "cuts": [{"from": sender, "to": receiver} for sender, receiver in view.cuts],
        "nodes": [dump_node(row, answers=row.name in view.infos) for row in found.nodes],
    }


def dump_node(row: NodeRow, *, answers: bool) -> Data:
    """Return the cluster's record of a node; `answers` is whether the node answered this client."""
    return {**dump_fields(row, name="id"), "answers": answers}


@dump.register
def dump_node_info(found: NodeInfo) -> Data:
    """Return what a node says about itself."""
    return {**dump_fields(found, name="id", role="raft_role"), "late_ms": round(found.late_ms, 1)}


@dump.register
def _named(found: PeerProgress | Member) -> Data:
    return dump_fields(found, name="id")


def dump_raft(infos: Mapping[str, NodeInfo], silent: Iterable[str], cluster: str) -> Data:
    """Return the state of Raft on every node, and the names of those that did not answer."""
    leader = find_leader(infos.values())
    return {
        "cluster": cluster,
        "leader": leader.name if leader is not None else None,
        "term": max((info.term for info in infos.values()), default=0),
        "nodes": [dump_node_info(infos[name]) for name in sorted(infos)],
        "silent": sorted(silent),
    }


def dump_membership(found: Membership, cluster: str) -> Data:
    """Return the members of the cluster. If another node than the leader answered, `stale` is true."""
    return {
        "cluster": cluster,
        "leader": found.answered_by if found.leads else None,
        "stale": not found.leads,
        **dump_fields(found, leads=""),
        "members": [{**dump_fields(member, name="id"), "role": member.role} for member in found.members],
    }


def dump_setting(found: Setting) -> Data:
    """Return a setting of the cluster with its value, its default and its limits."""
    return dump_fields(found, default_value="default")


def dump_snapshot(found: SnapshotTaken, cluster: str) -> Data:
    """Return which entries a new snapshot covers, and where the log begins now."""
    return {"cluster": cluster, **dump_fields(found)}
