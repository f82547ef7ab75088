"""What an executor gets from its node: settings, and the interfaces of the other parts that it uses.

Limits that must be equal on all nodes are not settings of one node. They come with the lease or with the assignment.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeAlias

from raftd.base.capacity import NVIDIA
from raftd.base.config import NodeConfig
from raftd.scheduler.state.attach import AttachDown, AttachUp
from raftd.scheduler.state.model import BlobRef
from raftd.slot.resource_limits import ResourceLimits


@dataclass(frozen=True, slots=True)
class ExecutorConfig:
    """The identity of an executor, and how it runs attempts.

    Attributes:
        node: the node's settings. **The caller must hold the lock of their data directory**, because the executor kills
            all processes that an earlier run of this node has left.
        store_id: the node's store id; it marks every process that the executor starts.
        role: voter, learner or worker.
        kinds: the kinds of task that this node offers; an attempt of another kind is not started.
        start: a random number that this process has chosen when it started. If the leader gets two different numbers
            for the same store id and incarnation, two processes run with copies of one data directory.
        leftover_wait_ms: after a program has ended, the processes that it has started may run for this long.
        stall_timeouts_ms: by kind of task: an attempt whose processes have used no CPU time for this long is stopped
            and fails. Kinds that are not listed may wait for any time.
        inline_result_bytes: the limit for kinds whose results must be in the record of the task.
        reported_result_bytes: results up to this size are sent with the end of the attempt. The executor stores larger
            ones itself, as blobs.
        result_limit_bytes: an attempt with a larger result fails.
        heartbeat_ms, lease_ms: used until a leader has sent its own values.
        fetch_timeout_ms: how long to retry the transfer of a blob while no node that has it can be reached.
        reconnect_max_ms: the longest pause between two connections to a leader, and between retries on a full disk.
        progress_ms: the shortest time between two progress messages.
        task_env: the environment of every task; None: this process's own, without RAFTD_* and RAFTCTL_*.
        client_variables: more environment variables with which clients in a task connect to the cluster.
        gpu_variable: the environment variable that tells a task which GPUs it has.
    """

    node: NodeConfig
    store_id: int
    name: str
    role: str = "voter"
    kinds: tuple[str, ...] = ()
    start: int = 0
    leftover_wait_ms: int = 10_000
    stall_timeouts_ms: Mapping[str, int] = field(default_factory=dict)
    inline_result_bytes: int = 4_096
    reported_result_bytes: int = 256 * 1024
    result_limit_bytes: int = 256 * 1024 * 1024
    heartbeat_ms: int = 2_000
    lease_ms: int = 6_000
    fetch_timeout_ms: int = 10_000
    reconnect_max_ms: int = 500
    progress_ms: int = 500
    task_env: Mapping[str, str] | None = None
    client_variables: Mapping[str, str] = field(default_factory=dict)
    gpu_variable: str = NVIDIA

    @property
    def limits(self) -> ResourceLimits:
        """What one attempt may use."""
        node = self.node
        return ResourceLimits(
            node.task_cpu_ms, node.task_memory_bytes, node.task_file_bytes, node.task_processes
        )

    def base_env(self) -> dict[str, str]:
        """Return the environment of the slots, which every task inherits."""
        if self.task_env is not None:
            return dict(self.task_env)
        env = {k: v for k, v in os.environ.items() if not k.startswith(("RAFTD_", "RAFTCTL_"))}
        # Neither ssh nor systemd activates the virtual environment of raftd, which has `python` and `raftctl`.
        script = Path(sys.argv[0])
        bin_dir = (script.resolve() if script.name == "raftd" else Path(sys.executable)).parent
        path = dict.fromkeys((str(bin_dir), *(env.get("PATH") or os.defpath).split(os.pathsep)))
        return env | {"PATH": os.pathsep.join(path)}


# --- other parts of the node -----------------------------------------------------------------------------------------


# A member, a worker and the simulator each pass in their own implementations.

NextIncarnation: TypeAlias = Callable[[], Awaitable[int]]
"""Raises the incarnation (the number with which this node registers) by one, makes it durable and returns it.

After ``DiskFull``, the caller can try again.
"""


Clock: TypeAlias = Callable[[], int]
"""Returns the time since the machine started, in ms, as ``kernel.boottime_ms`` does. It measures leases."""


class BlobStore(Protocol):
    """Stores large results, and reads and stores blobs for tasks (``raftd.blobs.cluster.Blobs``)."""

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        """Store the bytes; return when a majority of the voters has fsynced them, and the log lists these nodes.

        The cluster keeps them at least until the running attempt of this task has ended.

        Raises:
            RaftdError: after a retryable error the executor retries until the lease is lost or the attempt is stopped;
                after any other error the attempt fails.
        """
        ...

    def upload_progress(self, task_id: int) -> tuple[int, int]:
        """Return how many bytes of what a task is storing were sent, and how many there are in all."""
        ...

    async def fetch(self, digest: str) -> Path:
        """Return a local file with the content of a blob. If this node does not have the blob, copy it from a peer.

        The digest is the blob's BLAKE3 (64 lower-case hex digits).

        Raises:
            RaftdError: no node that can be reached has it.
        """
        ...

    async def put_file(self, path: Path, task_id: int) -> BlobRef:
        """Store a file as a blob, like ``put``.

        Raises:
            RaftdError: see ``put``.
            OSError: the file cannot be read.
        """
        ...


class AttachStream(Protocol):
    """One open stream to a leader."""

    async def send(self, message: AttachUp) -> None:
        """Send one message.

        Raises:
            RaftdError: the stream is closed.
        """
        ...

    async def receive(self) -> AttachDown:
        """Return the next message.

        Raises:
            IncarnationLost: the cluster has declared this incarnation lost, or knows a later one.
            WrongIdentity: this node does not belong to that cluster.
            RaftdError: the stream has ended.
        """
        ...

    async def close(self) -> None:
        """Close the stream. Idempotent."""
        ...


class AttachTransport(Protocol):
    """Opens streams to leaders."""

    async def connect(self, leader_name: str, address: str, /) -> AttachStream:
        """Open a stream; this may return before the leader has answered.

        Raises:
            RaftdError: the stream cannot be opened.
        """
        ...


Leader: TypeAlias = tuple[str, str]
"""A leader's name and its address."""


class LeaderWatcher(Protocol):
    """Tells the executor which node leads."""

    def leader(self) -> Leader | None:
        """Return the leader's name and address, or None if no leader is known."""
        ...

    async def changed(self, seen: Leader | None, /) -> Leader | None:
        """Wait until ``leader()`` differs from ``seen``, and return it."""
        ...

    def report_failure(self, leader: Leader, /) -> None:
        """Note that this leader could not be reached or did not renew the lease.

        A worker takes no part in Raft, so it now searches for another leader. A member ignores this call: Raft tells it
        which node leads.
        """

    def report_success(self, leader: Leader, /) -> None:
        """Note that this leader has renewed the lease, which proves that it is the leader."""
