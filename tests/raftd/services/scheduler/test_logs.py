"""Tests for replicating task output and locating it after node loss."""

from __future__ import annotations

import asyncio
import errno
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftd.base.attempt_stats import AttemptStats
from raftd.errors import OutputLost, PeerUnreachable, PermissionDenied, RaftdError
from raftd.node.member_directory import MemberDirectory, MemberView
from raftd.output import replicator
from raftd.output.replicas import ReplicaStore
from raftd.output.replicator import REPLICATE_OUTPUT, OutputReplicator, choose_targets
from raftd.output.store import OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import status_code, trailing_metadata
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import CountUnderReplicatedOutput, SetDecommissioning, Vacate
from raftd.scheduler.state.model import AttemptOutcome
from raftd.services.scheduler.logs import LogsHandler
from raftd.services.scheduler.output_reads import handler
from raftd.services.scheduler.output_reads.local import CHUNK_BYTES, read_local
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, RpcFailed
from tests.raftd.scheduler.world import SchedulerWorld, store_of
from tests.support.host_faults import exhausted_descriptors
from tests.support.logs_rpc import logs_request, read_data, read_updates
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def generous_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush waits for real disk syncs, which can take seconds on a busy machine."""
    monkeypatch.setattr(replicator, "FLUSH_TIMEOUT_S", 600.0)
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 600.0)


class LogCluster:
    """Nodes connected by direct calls.

    Attributes:
        down: unreachable nodes.
        frozen: nodes that never respond.
        calls: the RPC count per node.
        catch_up: applies the entries that the nodes are missing.
    """

    def __init__(self, path: Path, *names: str) -> None:
        self.world = SchedulerWorld(list(names))
        self.members = tuple(MemberView(name, int(name[1:]), name, voter=name[0] == "n") for name in names)
        self.down: set[str] = set()
        self.frozen: set[str] = set()
        self.calls: Counter[str] = Counter()
        self.catch_up: Callable[[], object] = lambda: None
        self.nodes = {name: LogNode(self, path / name, name) for name in names}

    def remove(self, name: str) -> None:
        """Remove a node from the cluster."""
        self.down.add(name)
        self.members = tuple(member for member in self.members if member.name != name)

    def run_task(self, node: str, stderr: bytes) -> int:
        """Run a task that fails, and return its id."""
        task_id = self.world.submit()
        self.world.occupy(task_id, node)
        output = self.nodes[node].outputs.begin(task_id, attempt=1)
        output.write("stderr", stderr)
        output.end()
        self.world.vacate(
            task_id, AttemptOutcome.FAILED, stats=AttemptStats(stdout_bytes=0, stderr_bytes=len(stderr))
        )
        return task_id

    async def read_barrier(self, **_: float) -> None:
        """Bring the state up to date."""
        self.catch_up()

    async def connect(self, node: str) -> LogsHandler:
        """Return a node's service."""
        self.calls[node] += 1
        if node in self.down:
            raise PeerUnreachable(f"{node} cannot be reached")
        if node in self.frozen:
            await asyncio.Event().wait()
        return self.nodes[node].handler


class FakeMemberDirectory(MemberDirectory):
    """The member directory of a ``LogCluster``."""

    def __init__(self, cluster: LogCluster) -> None:
        super().__init__(StateMachine(cluster.world.state), 0)
        self._cluster = cluster

    def all(self) -> tuple[MemberView, ...]:
        return self._cluster.members

    def all_nodes(self) -> tuple[MemberView, ...]:
        return self._cluster.members


class FakePeerClient:
    """A ``raftd.transport.peer_client.PeerClient`` for a ``LogCluster``."""

    def __init__(self, cluster: LogCluster, name: str) -> None:
        self._cluster = cluster
        self.local = SimpleNamespace(name=name)

    async def unary(self, remote: RemoteNode, method: str, request: bytes, *_: object) -> bytes:
        assert method == REPLICATE_OUTPUT
        remote_handler = await self._cluster.connect(remote.name)
        sender = next(member.store_id for member in self._cluster.members if member.name == self.local.name)
        response = await remote_handler.store(pb.ReplicateOutputRequest.FromString(request), sender)
        return response.SerializeToString()

    async def stream(
        self, remote: RemoteNode, method: str, request: bytes, *_: object
    ) -> AsyncGenerator[bytes, None]:
        remote_handler = await self._cluster.connect(remote.name)
        try:
            async for response in remote_handler.read(pb.LogsRequest.FromString(request)):
                yield response.SerializeToString()
        except RaftdError as error:
            raise RpcFailed(status_code(error), error.message, trailing_metadata(error)) from None


class LogNode:
    """A node with its task output, output replicas and services."""

    def __init__(self, cluster: LogCluster, path: Path, name: str) -> None:
        self.outputs = OutputStore(path / "output", limit_bytes=2048)
        self.outputs.load()
        self.replicas = ReplicaStore(path / "replicas", max_attempts=3)
        self.replicas.load()
        members = FakeMemberDirectory(cluster)
        client = cast("PeerClient", FakePeerClient(cluster, name))
        member = SimpleNamespace(
            local=client.local,
            node=cluster,
            state=cluster.world.state,
            members=members,
            executor=SimpleNamespace(logs=self.outputs),
            output_replicas=self.replicas,
            peer_client=client,
        )
        self.handler = LogsHandler(cast("Any", member))
        self.replicator = OutputReplicator(
            self.outputs,
            lambda: [peer.remote for peer in members.all() if peer.voter],
            client,
            poll_interval_s=0.01,
            retry_delay_s=0.01,
        )

    async def hand_off(self, *voters: str) -> int:
        """Hand off all output to two of these voters. Return the number of under-replicated outputs."""
        request = pb.HandOffOutputRequest(voters=voters, replica_count=2, is_repeated=True)
        responses = [response async for response in self.handler.hand_off(request)]
        return responses[-1].under_replicated_count

    def has_replica(self, task_id: int) -> bool:
        """Return whether this node has a replica of a task's output."""
        try:
            self.replicas.open(task_id, attempt=1)
        except OutputLost:
            return False
        return True

    async def read(self, task_id: int, *, follow: bool = False) -> bytes:
        """Read a task's output from this node as a client would."""
        return await read_data(self.handler.read(logs_request(f"t{task_id}", follow=follow)))

    async def read_gaps(self, task_id: int) -> list[tuple[int, int]]:
        """Read a task's output to its end, and return each gap's offset and size."""
        updates = await read_updates(self.handler.read(logs_request(f"t{task_id}")))
        assert updates[-1].complete
        chunks = [chunk for update in updates for chunk in update.chunks]
        return [(chunk.offset, chunk.gap_bytes) for chunk in chunks if chunk.gap_bytes]


@asynccontextmanager
async def replicating(node: LogNode) -> AsyncIterator[None]:
    """Run a node's output replicator."""
    task = asyncio.create_task(node.replicator.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@pytest.mark.parametrize("size", range(1, 8))
def test_replica_targets_form_balanced_majorities(size: int) -> None:
    voters = [f"n{number}" for number in range(1, size + 1)]
    targets = {name: choose_targets(name, voters) for name in voters}
    assert all(len({name, *locations}) == size // 2 + 1 for name, locations in targets.items())
    load = Counter(target for locations in targets.values() for target in locations)
    assert len(set(load.values())) <= 1
    # A worker has no vote, so its own copy does not count.
    assert len(set(choose_targets("w1", voters))) == size // 2 + 1


async def test_output_survives_loss_of_origin_and_one_replica(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3", "n4", "n5")
    n1, n2, n3, n4 = (cluster.nodes[name] for name in ("n1", "n2", "n3", "n4"))
    cluster.down.add("n3")
    task_id = cluster.run_task("n2", b"first\nsecond\n")

    async with replicating(n2):
        await eventually(lambda: n4.has_replica(task_id), 20, "a replica on n4")
        await eventually(lambda: cluster.calls["n3"] > 1, 20, "a retry")
        assert not n3.has_replica(task_id)
        cluster.down.clear()
        await eventually(lambda: n3.has_replica(task_id), 20, "a replica on n3")
    # Two replicas and the original already form a majority.
    assert cluster.calls["n1"] == cluster.calls["n5"] == 0

    calls = cluster.calls.total()
    assert await n4.read(task_id) == b"first\nsecond\n"
    # A local replica needs no RPC.
    assert cluster.calls.total() == calls

    cluster.remove("n2")
    cluster.down.add("n3")
    assert await n1.read(task_id) == b"first\nsecond\n"


async def test_follow_waits_for_attempt_to_start(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.world.submit()
    cluster.world.occupy(task_id, "n2")
    reading = [asyncio.create_task(cluster.nodes[name].read(task_id, follow=True)) for name in ("n1", "n2")]
    await eventually(lambda: cluster.calls["n2"] > 1, 20, "n1 to poll n2 again")

    output = cluster.nodes["n2"].outputs.begin(task_id, attempt=1)
    output.write("stdout", b"late\n")
    output.end()
    cluster.world.vacate(task_id)
    assert await asyncio.gather(*reading) == [b"late\n", b"late\n"]


async def test_replica_from_wrong_node_is_rejected(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"true\n")
    store = cluster.nodes["n2"].outputs
    await store.sync()
    request = pb.ReplicateOutputRequest(batch=store.batches.read(store.batches.newest_id))

    with pytest.raises(PermissionDenied, match="n2 ran attempt 1"):
        await cluster.nodes["n1"].handler.store(request, store_of("n3"))
    assert not cluster.nodes["n1"].has_replica(task_id)

    await cluster.nodes["n1"].handler.store(request, store_of("n2"))
    assert cluster.nodes["n1"].has_replica(task_id)


async def test_replica_for_future_attempt_is_dropped(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    assigned_id = cluster.world.submit()
    pending_id = cluster.world.submit()
    for task_id, text in ((pending_id, b"forged\n"), (assigned_id, b"own\n")):
        output = cluster.nodes["n3"].outputs.begin(task_id, attempt=1)
        output.write("stderr", text)
        output.end()

    cluster.catch_up = lambda: cluster.world.occupy(assigned_id, "n3")
    await cluster.nodes["n3"].replicator.flush()
    assert not cluster.nodes["n1"].has_replica(pending_id)
    cluster.down.add("n3")
    cluster.world.lose_node("n3")
    assert await cluster.nodes["n1"].read(assigned_id) == b"own\n"


@pytest.mark.parametrize("down", ["n1", "n2", "n3", "none"])
async def test_exiting_worker_replicates_output_to_majority(tmp_path: Path, down: str) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3", "w7")
    task_id = cluster.run_task("w7", b"error\n")
    cluster.down.add(down)
    await cluster.nodes["w7"].replicator.replicate_to_quorum()
    assert sum(node.has_replica(task_id) for node in cluster.nodes.values()) == 2


async def test_replication_is_retried_after_local_read_error(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"error\n")
    async with replicating(cluster.nodes["n2"]):
        with exhausted_descriptors():
            await cluster.nodes["n2"].replicator.flush()
        assert not cluster.calls.total()
        await eventually(lambda: cluster.nodes["n3"].has_replica(task_id), 20, "a replica on n3")


@pytest.mark.steady_time
async def test_unresponsive_node_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 0.01)
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"error\n")
    await cluster.nodes["n2"].replicator.flush()
    cluster.frozen.add("n2")
    assert await cluster.nodes["n1"].read(task_id) == b"error\n"

    cluster.world.lose_node("n2")
    calls = cluster.calls["n2"]
    assert await cluster.nodes["n1"].read(task_id) == b"error\n"
    # A node that is known to be down is asked last.
    assert cluster.calls["n2"] == calls


async def test_unreachable_output_suggests_starting_its_node(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"not copied\n")
    cluster.down.add("n2")
    with pytest.raises(
        PeerUnreachable, match=f"attempt 1 of t{task_id} can only be on n2, which"
    ) as exc_info:
        await cluster.nodes["n1"].read(task_id)
    assert exc_info.value.hint.startswith("raftctl node start n2;")

    # Once the node is removed, its output becomes a gap.
    cluster.remove("n2")
    assert await cluster.nodes["n1"].read_gaps(task_id) == [(0, len(b"not copied\n"))]


async def test_output_on_removed_node_is_reported_as_lost(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    finished = cluster.run_task("n2", b"not copied\n")
    running = cluster.world.submit()
    cluster.world.occupy(running, "n2")
    cluster.down.add("n2")
    cluster.world.state.removed_stores |= {store_of("n2")}
    assert await cluster.nodes["n1"].read_gaps(finished) == [(0, len(b"not copied\n"))]
    with pytest.raises(OutputLost, match="n2 was removed"):
        await cluster.nodes["n1"].read(running)


async def test_handoff_requires_decommissioning_and_is_incremental(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3", "n4", "n5")
    leaving = cluster.nodes["n2"]
    voters = ("n5", "n4", "n3")
    replicated_id = cluster.run_task("n1", b"copied\n")
    local_id = cluster.run_task("n2", b"own\n")
    await cluster.nodes["n1"].replicator.flush()
    cluster.remove("n1")

    # Both outputs stay under-replicated: first n2 is not decommissioning, then only n5 is up.
    assert await leaving.hand_off(*voters) == 2
    cluster.catch_up = lambda: cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    cluster.down |= {"n4", "n3"}
    assert await leaving.hand_off(*voters) == 2

    # Once n4 is back, it gets one RPC and n5 gets none.
    cluster.down.remove("n4")
    cluster.calls.clear()
    for _ in range(2):
        assert await leaving.hand_off(*voters) == 0
    assert cluster.calls == {"n4": 1}

    cluster.remove("n2")
    assert await cluster.nodes["n5"].read(replicated_id) == b"copied\n"
    assert await cluster.nodes["n5"].read(local_id) == b"own\n"


async def test_handoff_of_unfinished_attempts_is_dropped(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    running, pending = cluster.world.submit(), cluster.world.submit()
    cluster.world.occupy(running, "n3")
    for task_id in (running, pending):
        output = cluster.nodes["n2"].outputs.begin(task_id, attempt=1)
        output.write("stderr", b"forged\n")
        output.end()
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    await cluster.nodes["n2"].hand_off("n1", "n3")
    assert not list(cluster.nodes["n1"].replicas.outputs())


def make_stderr_batch(task_id: int, data: bytes) -> bytes:
    """Encode a batch: a JSON index of [task, attempt, stream, offset, length] rows, then the data."""
    return b'[[%d,1,"stderr",0,%d]]\n%s' % (task_id, len(data), data)


async def test_handoff_replaces_truncated_replica(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"complete\n")
    await cluster.nodes["n1"].replicas.store(make_stderr_batch(task_id, b"comp"))
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    assert await cluster.nodes["n2"].hand_off("n1", "n3") == 0
    assert cluster.nodes["n1"].replicas.open(task_id, attempt=1).read("stderr", 0) == (0, b"complete\n")


async def test_complete_replica_cannot_be_rewritten(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.world.submit()
    token = cluster.world.occupy(task_id, "n2").token
    cluster.world.propose(
        Vacate(
            task_id,
            attempt=1,
            token=token,
            outcome=AttemptOutcome.FAILED,
            stats=AttemptStats(stdout_bytes=0, stderr_bytes=4),
        )
    )
    for data in (b"true", b"forged"):
        await cluster.nodes["n1"].handler.store(
            pb.ReplicateOutputRequest(batch=make_stderr_batch(task_id, data)), store_of("n2")
        )
    assert cluster.nodes["n1"].replicas.open(task_id, attempt=1).read("stderr", 0) == (0, b"true")


async def test_handoff_over_capacity_keeps_newest_output(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    tasks = [cluster.run_task("n2", b"error\n") for _ in range(4)]
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))

    # Each replica store holds only three attempts.
    assert await cluster.nodes["n2"].hand_off("n1", "n3") == 1
    assert list(filter(cluster.nodes["n1"].has_replica, tasks)) == tasks[1:]


def test_attempt_finishing_during_handoff_stays_under_replicated() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id, "n1")
    world.apply(
        SetDecommissioning("n1", decommissioning=True),
        CountUnderReplicatedOutput("n1", count=5, count_before=0),
    )

    # An attempt finishes while the five outputs are handed off.
    world.vacate(task_id, started_at_ms=world.now_ms)
    world.propose(CountUnderReplicatedOutput("n1", count=0, count_before=5))
    assert world.state.thaw(world.state.freeze()).under_replicated_output == {"n1": 1}

    # A second handoff covers it.
    world.propose(CountUnderReplicatedOutput("n1", count=0, count_before=1))
    assert world.state.under_replicated_output == {"n1": 0}

    # Counts are ignored once decommissioning is cancelled.
    world.apply(
        SetDecommissioning("n1", decommissioning=False),
        CountUnderReplicatedOutput("n1", count=5, count_before=0),
    )
    assert not world.state.under_replicated_output


async def test_reads_are_batched_per_node_and_independent(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_ids = [cluster.run_task(node, b"text") for node in ("n2", "n3", "n2", "n3")]
    cursors = [pb.LogCursor(task_id=f"t{task_id}") for task_id in task_ids]
    cluster.frozen.add("n2")

    async with aclosing(cluster.nodes["n1"].handler.read(pb.LogsRequest(cursors=cursors))) as responses:
        response = await anext(responses)
    assert [update.cursor_index for update in response.updates if update.complete] == [1, 3]
    assert cluster.calls == {"n2": 1, "n3": 1}


@pytest.mark.parametrize("replica_node", ["n1", "n2", "n3"])
async def test_short_original_does_not_hide_a_replica(tmp_path: Path, replica_node: str) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.world.submit()
    cluster.world.occupy(task_id, "n2")
    output = cluster.nodes["n2"].outputs.begin(task_id, attempt=1)
    output.write("stderr", b"comp")
    output.end()
    cluster.world.vacate(task_id, stats=AttemptStats(stdout_bytes=0, stderr_bytes=len(b"complete")))
    assert await cluster.nodes["n1"].read_gaps(task_id) == [(len(b"comp"), len(b"lete"))]

    await cluster.nodes[replica_node].replicas.store(make_stderr_batch(task_id, b"complete"))
    assert [await node.read(task_id) for node in cluster.nodes.values()] == [b"complete"] * 3


@pytest.mark.parametrize("corruption", ["deleted", "emptied", "bad sector"])
async def test_corrupt_segment_does_not_hide_later_ones(tmp_path: Path, corruption: str) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2")
    task_id = cluster.run_task("n1", b"line\n" * 300)
    head = cluster.nodes["n1"].outputs.path((task_id, 1), "stderr", start=0)
    head_bytes = head.stat().st_size
    head.unlink()
    if corruption == "emptied":
        head.touch()
    elif corruption == "bad sector":
        head.symlink_to("/proc/self/mem")  # reading address 0 fails with EIO

    assert await cluster.nodes["n1"].read_gaps(task_id) == [(0, head_bytes)]
    async with replicating(cluster.nodes["n1"]):
        await eventually(lambda: cluster.nodes["n2"].has_replica(task_id), 20, "the replica")
    assert await cluster.nodes["n1"].read_gaps(task_id) == [(0, head_bytes)]
    cluster.remove("n1")
    assert await cluster.nodes["n2"].read_gaps(task_id) == [(0, head_bytes)]


async def test_read_error_is_retryable_rather_than_a_gap(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1")
    task_id = cluster.run_task("n1", b"text")
    segment = cluster.nodes["n1"].outputs.path((task_id, 1), "stderr", start=0)
    saved = segment.rename(tmp_path / "saved")
    segment.symlink_to(segment)  # opening it fails, even for root
    with pytest.raises(PeerUnreachable):
        await cluster.nodes["n1"].read(task_id)

    saved.replace(segment)
    assert await cluster.nodes["n1"].read(task_id) == b"text"


def fill_disk(node: LogNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(batch: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(node.outputs.batches, "add", fail)


async def test_worker_with_a_full_disk_replicates_each_output_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = LogCluster(tmp_path, "n1", "w7")
    fill_disk(cluster.nodes["w7"], monkeypatch)
    for count in (1, 2):
        task_id = cluster.run_task("w7", b"error\n")
        await cluster.nodes["w7"].replicator.replicate_to_quorum()
        await cluster.nodes["w7"].replicator.flush()
        assert cluster.nodes["n1"].has_replica(task_id)
        assert cluster.calls["n1"] == count


async def test_member_with_a_full_disk_hands_off_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    fill_disk(cluster.nodes["n2"], monkeypatch)
    task_id = cluster.run_task("n2", b"error\n")
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    assert await cluster.nodes["n2"].hand_off("n1", "n3") == 0
    cluster.remove("n2")
    assert await cluster.nodes["n1"].read(task_id) == b"error\n"


async def test_first_response_to_peer_is_small(tmp_path: Path) -> None:
    """The first response must arrive within its timeout even on a slow link."""
    store = OutputStore(tmp_path, 4 * CHUNK_BYTES)
    output = store.begin(task_id=1, attempt=1)
    output.write("stdout", bytes(CHUNK_BYTES))
    output.end()
    responses = read_local(store.open, logs_request("t1", attempt=1, local_only=True))
    assert (await anext(responses)).ByteSize() < 1000
    assert await read_data(responses) == bytes(CHUNK_BYTES)
