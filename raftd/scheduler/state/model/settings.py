"""Cluster-wide settings."""

from __future__ import annotations

from enum import IntEnum

from raftd.scheduler.state.model.encoding import SparseRecord


class Placement(IntEnum):
    """Which node gets a task if several could run it."""

    SPREAD = 1  # the least busy node
    BINPACK = 2  # the busiest node that has room, so that other nodes stay free


class Settings(SparseRecord):
    """Replicated settings. All nodes use the same values at the same log index.

    Attributes:
        max_payload_bytes: maximum size of a task's payload.
        max_args_bytes: maximum size of a task's spec without its payload: arguments, environment, name and so on.
        max_queue: maximum number of pending tasks. A submission that would exceed it is refused.
        max_array: how many unfinished tasks of an array have records. The others get theirs when some have ended.
        max_inline_result_bytes: maximum size of a result that is stored in the task's record. Larger ones are blobs.
        request_retention_ms: how long a request id is remembered. An older id is refused if the client says its age.
        tasks_kept: how many ended tasks of each owner keep their records.
        tasks_kept_ms: how long a finished task is kept, counted from the end of its job and the job's retries.
        max_attempts_kept: how many attempts the record of a task keeps.
        crash_limit: a task fails after this many crashes of its worker process or node.
        lease_ms: how long an executor may run its attempts without a renewal by the leader.
        ageing_ms: a task that waits this long counts as if its priority were higher by one; 0 turns this off.
        placement: how to choose among nodes that could run a task.
        max_dependencies: how many tasks and jobs one task may depend on.
        max_graph: maximum number of tasks of a graph.
        reserve_depth: how many attempts may be reserved on one slot; 0 turns reservations off.
        blob_retention_ms: how long a blob is kept after the last task or name that refers to it is gone.
        client_timeout_ms: how long a client may be silent before its tasks are cancelled (``TaskSpec.client``).
        max_queue_bytes: maximum encoded size of the specs and values of all tasks that have not ended, with their
            payloads. A submission that would exceed it is refused.
        max_queue_memory_bytes: the same, without the payloads that are blobs. Every node keeps these inputs in memory.
            The records of all ended tasks may have this size, too; above it, some are deleted (``retention``).
        cordon_new_nodes: 1 if nodes that register for the first time get no tasks until they are uncordoned. A cluster
            that was made from a backup begins with this value. 0 otherwise.
    """

    max_payload_bytes: int = 256 * 1024
    max_args_bytes: int = 64 * 1024
    max_queue: int = 1_000_000
    max_array: int = 10_000
    max_inline_result_bytes: int = 4_096
    request_retention_ms: int = 3_600_000
    tasks_kept: int = 100_000
    tasks_kept_ms: int = 7 * 24 * 3_600_000
    max_attempts_kept: int = 20
    crash_limit: int = 5
    lease_ms: int = 6_000
    ageing_ms: int = 300_000
    placement: Placement = Placement.SPREAD
    max_dependencies: int = 1_000
    max_graph: int = 10_000
    reserve_depth: int = 256
    blob_retention_ms: int = 600_000
    client_timeout_ms: int = 60_000
    max_queue_bytes: int = 8 * 1024**3
    max_queue_memory_bytes: int = 256 * 1024**2
    cordon_new_nodes: int = 0
