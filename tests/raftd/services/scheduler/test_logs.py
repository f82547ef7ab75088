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
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support.host_faults import exhausted_descriptors
from tests.support.logs_rpc import logs_request, read_data, read_updates
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def generous_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush waits for real disk syncs, which can take seconds on a busy machine."""
    monkeypatch.setattr(replicator, "FLUSH_TIMEOUT_S", 600.0)
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 600.0)


class LogNetwork:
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

    def run(self, node: str, stderr: bytes) -> int:
        """Run a task that fails, and return its id."""
        task_id = self.world.submit()
        self.world.occupy(task_id, node)
        output = self.nodes[node].own.begin(task_id, 1)
        output.write("stderr", stderr)
        output.end()
        self.world.end(
            task_id, AttemptOutcome.FAILED, stats=AttemptStats(stdout_bytes=0, stderr_bytes=len(stderr))
        )
        return task_id

    async def read_barrier(self, **_: float) -> None:
        """Bring the state up to date."""
        self.catch_up()

    async def reach(self, node: str) -> LogsHandler:
        """Return a node's service."""
        self.calls[node] += 1
        if node in self.down:
            raise PeerUnreachable(f"{node} cannot be reached")
        if node in self.frozen:
            await asyncio.Event().wait()
        return self.nodes[node].control


class FakeMemberDirectory(MemberDirectory):
    """The member directory of a ``LogNetwork``."""

    def __init__(self, net: LogNetwork) -> None:
        super().__init__(StateMachine(net.world.state), 0)
        self._net = net

    def all(self) -> tuple[MemberView, ...]:
        return self._net.members

    def all_nodes(self) -> tuple[MemberView, ...]:
        return self._net.members


class FakePeerClient:
    """A ``raftd.transport.peer_client.PeerClient`` for a ``LogNetwork``."""

    def __init__(self, net: LogNetwork, name: str) -> None:
        self._net = net
        self.local = SimpleNamespace(name=name)

    async def unary(self, remote: RemoteNode, method: str, request: bytes, *_: object) -> bytes:
        assert method == REPLICATE_OUTPUT
        control = await self._net.reach(remote.name)
        sender = next(member.store_id for member in self._net.members if member.name == self.local.name)
        return (
            await control.store(pb.ReplicateOutputRequest.FromString(request), sender)
        ).SerializeToString()

    async def stream(
        self, remote: RemoteNode, method: str, request: bytes, *_: object
    ) -> AsyncGenerator[bytes, None]:
        control = await self._net.reach(remote.name)
        try:
            async for piece in control.read(pb.LogsRequest.FromString(request)):
                yield piece.SerializeToString()
        except RaftdError as error:
            raise RpcFailed(status_code(error), error.message, trailing_metadata(error)) from None


class LogNode:
    """A node with its task output, output replicas and services."""

    def __init__(self, net: LogNetwork, path: Path, name: str) -> None:
        self.own = OutputStore(path / "own", 2048)
        self.own.load()
        self.copies = ReplicaStore(path / "replicas", max_attempts=3)
        self.copies.load()
        members, caller = FakeMemberDirectory(net), cast("PeerClient", FakePeerClient(net, name))
        member = SimpleNamespace(
            local=caller.local,
            node=net,
            state=net.world.state,
            members=members,
            executor=SimpleNamespace(logs=self.own),
            output_replicas=self.copies,
            peer_client=caller,
        )
        self.control = LogsHandler(cast("Any", member))
        self.copier = OutputReplicator(
            self.own,
            lambda: [one.remote for one in members.all() if one.voter],
            caller,
            poll_interval_s=0.01,
            retry_delay_s=0.01,
        )

    async def hand_off(self, *voters: str) -> int:
        """Hand off all output to two of these voters. Return the number of under-replicated outputs."""
        request = pb.HandOffOutputRequest(voters=voters, replica_count=2, is_repeated=True)
        return [answer async for answer in self.control.hand_off(request)][-1].under_replicated_count

    def has_replica(self, task_id: int) -> bool:
        """Return whether this node has a replica of a task's output."""
        try:
            self.copies.open(task_id, 1)
        except OutputLost:
            return False
        return True

    async def read(self, task_id: int, *, follow: bool = False) -> bytes:
        """Read a task's output from this node as a client would."""
        return await read_data(self.control.read(logs_request(f"t{task_id}", follow=follow)))

    async def gaps(self, task_id: int) -> list[tuple[int, int]]:
        """Read a task's output to its end, and return each gap's offset and size."""
        updates = await read_updates(self.control.read(logs_request(f"t{task_id}")))
        assert updates[-1].complete
        chunks = [chunk for update in updates for chunk in update.chunks]
        return [(chunk.offset, chunk.gap_bytes) for chunk in chunks if chunk.gap_bytes]


@asynccontextmanager
async def replicating(node: LogNode) -> AsyncIterator[None]:
    """Run a node's output replicator."""
    task = asyncio.create_task(node.copier.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@pytest.mark.parametrize("size", range(1, 8))
def test_output_is_copied_to_a_majority_and_each_voter_gets_the_same_amount(size: int) -> None:
    voters = [f"n{number}" for number in range(1, size + 1)]
    chosen = {name: choose_targets(name, voters) for name in voters}
    assert all(len({name, *locations}) == size // 2 + 1 for name, locations in chosen.items())
    assert len(set(Counter(holder for locations in chosen.values() for holder in locations).values())) <= 1
    assert len(set(choose_targets("w1", voters))) == size // 2 + 1, "a worker has no vote"


async def test_output_survives_the_loss_of_its_node_and_of_a_node_with_a_copy(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3", "n4", "n5")
    reader, ran_it, away, holder = (net.nodes[name] for name in ("n1", "n2", "n3", "n4"))
    net.down.add("n3")
    task_id = net.run("n2", b"first\nsecond\n")
    async with replicating(ran_it):
        await eventually(lambda: holder.has_replica(task_id), 20, "n4 has a copy")
        await eventually(lambda: net.calls["n3"] > 1, 20, "n3 is tried again")
        assert not away.has_replica(task_id)
        net.down.clear()
        await eventually(lambda: away.has_replica(task_id), 20, "n3 gets its copy later")
    assert not net.calls["n1"] + net.calls["n5"], "two other nodes are enough"

    calls = net.calls.total()
    assert await holder.read(task_id) == b"first\nsecond\n"
    assert net.calls.total() == calls, "a node with a copy asks no other node"
    net.remove("n2")
    net.down.add("n3")
    assert await reader.read(task_id) == b"first\nsecond\n"


async def test_a_reader_waits_until_the_attempt_begins(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    task_id = net.world.submit()
    net.world.occupy(task_id, "n2")
    reading = [asyncio.create_task(net.nodes[name].read(task_id, follow=True)) for name in ("n1", "n2")]
    await eventually(lambda: net.calls["n2"] > 1, 20, "n1 has asked n2 more than once")
    output = net.nodes["n2"].own.begin(task_id, 1)
    output.write("stdout", b"late\n")
    output.end()
    net.world.end(task_id)
    assert await asyncio.gather(*reading) == [b"late\n", b"late\n"]


async def test_a_node_cannot_invent_the_output_of_another(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    task_id = net.run("n2", b"true\n")
    store = net.nodes["n2"].own
    await store.sync()
    request = pb.ReplicateOutputRequest(batch=store.batches.read(store.batches.newest_id))
    with pytest.raises(PermissionDenied, match="n2 ran attempt 1"):
        await net.nodes["n1"].control.store(request, 3)
    assert not net.nodes["n1"].has_replica(task_id)
    await net.nodes["n1"].control.store(request, 2)
    assert net.nodes["n1"].has_replica(task_id)


async def test_a_node_cannot_send_output_for_an_attempt_that_does_not_exist_yet(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    own_id, next_id = net.world.submit(), net.world.submit()
    for task_id, text in ((next_id, b"forged\n"), (own_id, b"own\n")):
        output = net.nodes["n3"].own.begin(task_id, 1)
        output.write("stderr", text)
        output.end()
    net.catch_up = lambda: net.world.occupy(own_id, "n3")
    await net.nodes["n3"].copier.flush()
    assert not net.nodes["n1"].has_replica(next_id)
    net.down.add("n3")
    net.world.lose("n3")
    assert await net.nodes["n1"].read(own_id) == b"own\n"


async def test_a_worker_that_ends_copies_its_output_to_a_majority_whichever_voter_is_down(
    tmp_path: Path,
) -> None:
    for down in ("n1", "n2", "n3", "none"):
        net = LogNetwork(tmp_path / down, "n1", "n2", "n3", "w7")
        task_id = net.run("w7", b"why\n")
        net.down.add(down)
        await net.nodes["w7"].copier.replicate_to_quorum()
        assert sum(node.has_replica(task_id) for node in net.nodes.values()) == 2


async def test_output_is_copied_later_if_it_cannot_be_read_now(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    task_id = net.run("n2", b"why\n")
    async with replicating(net.nodes["n2"]):
        with exhausted_descriptors():
            await net.nodes["n2"].copier.flush()
        assert not net.calls.total()
        await eventually(lambda: net.nodes["n3"].has_replica(task_id), 20, "n3 has a copy")


@pytest.mark.steady_time
async def test_a_node_that_does_not_answer_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 0.01)
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    task_id = net.run("n2", b"why\n")
    await net.nodes["n2"].copier.flush()
    net.frozen.add("n2")
    assert await net.nodes["n1"].read(task_id) == b"why\n"
    net.world.lose("n2")
    calls = net.calls["n2"]
    assert await net.nodes["n1"].read(task_id) == b"why\n"
    assert net.calls["n2"] == calls, "a node that is known to be down is asked last"


async def test_the_error_for_output_that_is_not_found_names_the_next_step(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    task_id = net.run("n2", b"not copied\n")
    net.down.add("n2")
    with pytest.raises(PeerUnreachable, match=f"attempt 1 of t{task_id} can only be on n2, which") as caught:
        await net.nodes["n1"].read(task_id)
    assert caught.value.hint.startswith("raftctl node start n2;")
    net.remove("n2")
    assert await net.nodes["n1"].gaps(task_id) == [(0, 11)]


async def test_the_error_never_suggests_starting_a_removed_node(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    finished, running = net.run("n2", b"not copied\n"), net.world.submit()
    net.world.occupy(running, "n2")
    net.down.add("n2")
    net.world.state.removed_stores |= {2}
    assert await net.nodes["n1"].gaps(finished) == [(0, 11)]
    with pytest.raises(OutputLost, match="n2 was removed"):
        await net.nodes["n1"].read(running)


async def test_only_a_departing_member_hands_over_and_it_sends_nothing_twice(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3", "n4", "n5")
    leaving, voters = net.nodes["n2"], ("n5", "n4", "n3")
    copied, own = net.run("n1", b"copied\n"), net.run("n2", b"own\n")
    await net.nodes["n1"].copier.flush()
    net.remove("n1")
    assert await leaving.hand_off(*voters) == 2
    net.catch_up = lambda: net.world.do(SetDecommissioning("n2", True))
    net.down |= {"n4", "n3"}
    assert await leaving.hand_off(*voters) == 2
    net.down.remove("n4")
    net.calls.clear()
    assert await leaving.hand_off(*voters) == await leaving.hand_off(*voters) == 0
    assert net.calls == {"n4": 1}
    net.remove("n2")
    assert [await net.nodes["n5"].read(one) for one in (copied, own)] == [b"copied\n", b"own\n"]


async def test_a_departing_member_cannot_invent_output_that_is_still_to_come(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    running, pending = net.world.submit(), net.world.submit()
    net.world.occupy(running, "n3")
    for task_id in (running, pending):
        output = net.nodes["n2"].own.begin(task_id, 1)
        output.write("stderr", b"forged\n")
        output.end()
    net.world.do(SetDecommissioning("n2", True))
    await net.nodes["n2"].hand_off("n1", "n3")
    assert not list(net.nodes["n1"].copies.outputs())


def stderr_batch(task_id: int, data: bytes) -> bytes:
    return b'[[%d,1,"stderr",0,%d]]\n%s' % (task_id, len(data), data)


async def test_handoff_replaces_a_short_copy(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    task_id = net.run("n2", b"complete\n")
    await net.nodes["n1"].copies.store(stderr_batch(task_id, b"comp"))
    net.world.do(SetDecommissioning("n2", True))
    assert await net.nodes["n2"].hand_off("n1", "n3") == 0
    assert net.nodes["n1"].copies.open(task_id, 1).read("stderr", 0) == (0, b"complete\n")


async def test_complete_replica_cannot_be_rewritten(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    task_id = net.world.submit()
    token = net.world.occupy(task_id, "n2").token
    net.world.do(
        Vacate(task_id, 1, token, AttemptOutcome.FAILED, stats=AttemptStats(stdout_bytes=0, stderr_bytes=4))
    )
    for data in (b"true", b"forged"):
        await net.nodes["n1"].control.store(pb.ReplicateOutputRequest(batch=stderr_batch(task_id, data)), 2)
    assert net.nodes["n1"].copies.open(task_id, 1).read("stderr", 0) == (0, b"true")


async def test_the_oldest_output_is_reported_if_not_all_fits(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    tasks = [net.run("n2", b"why\n") for _ in range(4)]
    net.world.do(SetDecommissioning("n2", True))
    assert await net.nodes["n2"].hand_off("n1", "n3") == 1
    assert list(filter(net.nodes["n1"].has_replica, tasks)) == tasks[1:]


def test_an_attempt_that_ends_during_a_hand_over_counts_until_the_next_one() -> None:
    world = SchedulerWorld(["n1"])
    world.occupy(task_id := world.submit(), "n1")
    world.apply(SetDecommissioning("n1", True), CountUnderReplicatedOutput("n1", 5, 0))
    world.end(task_id, started_at_ms=world.now_ms)
    world.do(CountUnderReplicatedOutput("n1", 0, 5))
    assert world.state.thaw(world.state.freeze()).under_replicated_output == {"n1": 1}
    world.do(CountUnderReplicatedOutput("n1", 0, 1))
    assert world.state.under_replicated_output == {"n1": 0}
    world.apply(SetDecommissioning("n1", False), CountUnderReplicatedOutput("n1", 5, 0))
    assert not world.state.under_replicated_output


async def test_each_node_is_asked_once_and_a_frozen_one_delays_no_other(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    cursors = [pb.LogCursor(task_id=f"t{net.run(node, b'text')}") for node in ("n2", "n3", "n2", "n3")]
    net.frozen.add("n2")
    async with aclosing(net.nodes["n1"].control.read(pb.LogsRequest(cursors=cursors))) as responses:
        response = await anext(responses)
    assert [update.cursor_index for update in response.updates if update.complete] == [1, 3]
    assert net.calls == {"n2": 1, "n3": 1}


@pytest.mark.parametrize("holder", ["n1", "n2", "n3"])
async def test_short_original_does_not_hide_a_replica(tmp_path: Path, holder: str) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    net.world.occupy(task_id := net.world.submit(), "n2")
    output = net.nodes["n2"].own.begin(task_id, 1)
    output.write("stderr", b"comp")
    output.end()
    net.world.end(task_id, stats=AttemptStats(stdout_bytes=0, stderr_bytes=8))
    assert await net.nodes["n1"].gaps(task_id) == [(4, 4)]
    await net.nodes[holder].copies.store(stderr_batch(task_id, b"complete"))
    assert [await node.read(task_id) for node in net.nodes.values()] == [b"complete"] * 3


@pytest.mark.parametrize("damage", ["deleted", "emptied", "bad sector"])
async def test_damaged_segment_does_not_hide_later_ones(tmp_path: Path, damage: str) -> None:
    net = LogNetwork(tmp_path, "n1", "n2")
    task_id = net.run("n1", b"line\n" * 300)
    head = net.nodes["n1"].own.path((task_id, 1), "stderr", 0)
    head_bytes = head.stat().st_size
    head.unlink()
    if damage == "emptied":
        head.touch()
    elif damage == "bad sector":
        head.symlink_to("/proc/self/mem")  # reading address 0 fails with EIO
    assert await net.nodes["n1"].gaps(task_id) == [(0, head_bytes)]
    async with replicating(net.nodes["n1"]):
        await eventually(lambda: net.nodes["n2"].has_replica(task_id), 20, "the replica")
    assert await net.nodes["n1"].gaps(task_id) == [(0, head_bytes)]
    net.remove("n1")
    assert await net.nodes["n2"].gaps(task_id) == [(0, head_bytes)]


async def test_read_error_is_retryable_rather_than_a_gap(tmp_path: Path) -> None:
    net = LogNetwork(tmp_path, "n1")
    task_id = net.run("n1", b"text")
    segment = net.nodes["n1"].own.path((task_id, 1), "stderr", 0)
    saved = segment.rename(tmp_path / "saved")
    segment.symlink_to(segment)  # opening it fails, even for root
    with pytest.raises(PeerUnreachable):
        await net.nodes["n1"].read(task_id)
    saved.replace(segment)
    assert await net.nodes["n1"].read(task_id) == b"text"


def fill_disk(node: LogNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(batch: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(node.own.batches, "add", fail)


async def test_worker_with_a_full_disk_replicates_each_output_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = LogNetwork(tmp_path, "n1", "w7")
    fill_disk(net.nodes["w7"], monkeypatch)
    for count in (1, 2):
        task_id = net.run("w7", b"why\n")
        await net.nodes["w7"].copier.replicate_to_quorum()
        await net.nodes["w7"].copier.flush()
        assert net.nodes["n1"].has_replica(task_id)
        assert net.calls["n1"] == count


async def test_member_with_a_full_disk_hands_off_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = LogNetwork(tmp_path, "n1", "n2", "n3")
    fill_disk(net.nodes["n2"], monkeypatch)
    task_id = net.run("n2", b"why\n")
    net.world.do(SetDecommissioning("n2", True))
    assert await net.nodes["n2"].hand_off("n1", "n3") == 0
    net.remove("n2")
    assert await net.nodes["n1"].read(task_id) == b"why\n"


async def test_first_response_to_a_peer_is_small_enough_for_a_slow_link(tmp_path: Path) -> None:
    store = OutputStore(tmp_path, 4 * CHUNK_BYTES)
    output = store.begin(1, 1)
    output.write("stdout", bytes(CHUNK_BYTES))
    output.end()
    responses = read_local(store.open, logs_request("t1", 1, local_only=True))
    assert (await anext(responses)).ByteSize() < 1000
    assert await read_data(responses) == bytes(CHUNK_BYTES)
