"""Cluster-wide settings."""

from __future__ import annotations

from enum import IntEnum

from raftd.spec.encoding import SparseRecord


class Placement(IntEnum):
    """The strategy for choosing among feasible nodes."""

    SPREAD = 1  # the least loaded node
    BINPACK = 2  # the most loaded node that fits, leaving other nodes idle


class Settings(SparseRecord):
    """Replicated settings, identical on all nodes at a given log index.

    Attributes:
        max_payload_bytes: maximum task payload size.
        max_args_bytes: maximum task spec size, excluding the payload: arguments, environment, name and so on.
        max_queue: maximum pending tasks. Submissions that would exceed it are rejected.
        array_window: maximum materialized unfinished tasks per array. The rest are created as earlier ones finish.
        max_inline_result_bytes: maximum size of a result inlined in the task record. Larger results are blobs.
        request_retention_ms: the deduplication window for request ids. Older ids are rejected if the client reports
            their age.
        max_finished_tasks: finished tasks retained per owner.
        task_retention_ms: how long a finished task is retained after its job and the job's retries have finished.
        max_attempt_history: attempts retained per task.
        crash_limit: a task fails after this many process or node crashes.
        lease_ms: how long an executor may run attempts without a renewal from the leader.
        ageing_ms: the waiting time that raises a task's effective priority by one; 0 disables ageing.
        placement: the strategy for choosing among feasible nodes.
        max_dependencies: maximum dependencies per task.
        max_graph_tasks: maximum tasks per graph.
        prefetch_depth: maximum prefetched attempts per slot; 0 disables prefetching.
        blob_retention_ms: how long an unreferenced blob is retained.
        client_timeout_ms: how long a client may be unreachable before the tasks tied to it are cancelled.
        max_queue_bytes: maximum encoded size of all unfinished tasks' specs, values and payloads. Submissions that
            would exceed it are rejected.
        max_queue_memory_bytes: like ``max_queue_bytes``, for the part that nodes hold in memory (no payload blobs).
            Finished tasks have a separate budget of this size, enforced by eviction.
        cordon_new_nodes: 1 to cordon nodes when they first register, otherwise 0. Restoring a backup sets it to 1.
    """

    max_payload_bytes: int = 256 * 1024
    max_args_bytes: int = 64 * 1024
    max_queue: int = 1_000_000
    array_window: int = 10_000
    max_inline_result_bytes: int = 4_096
    request_retention_ms: int = 3_600_000
    max_finished_tasks: int = 100_000
    task_retention_ms: int = 7 * 24 * 3_600_000
    max_attempt_history: int = 20
    crash_limit: int = 5
    lease_ms: int = 6_000
    ageing_ms: int = 300_000
    placement: Placement = Placement.SPREAD
    max_dependencies: int = 1_000
    max_graph_tasks: int = 10_000
    prefetch_depth: int = 256
    blob_retention_ms: int = 600_000
    client_timeout_ms: int = 60_000
    max_queue_bytes: int = 8 * 1024**3
    max_queue_memory_bytes: int = 256 * 1024**2
    cordon_new_nodes: int = 0
