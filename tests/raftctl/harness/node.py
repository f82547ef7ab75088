"""One real member or worker in the process of a test.

Nothing happens by itself, however busy the machine is: the election timeout and the leases are longer than any test,
and no node notices that another one has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial

import pytest
from msgspec.structs import replace

from raftctl.client.routing.channels import ChannelPool, Req, Res, UnaryRpc
from raftd.app.components import FatalHandler
from raftd.app.member_server import MemberServer
from raftd.app.worker_server import WorkerServer
from raftd.base.config import NodeConfig
from raftd.blobs.cluster import ClusterBlobs
from raftd.leader.leadership import Leadership
from raftd.raft.types import NO_NODE, Event, Role
from raftd.scheduler.rules.settings import SETTING_RANGES
from raftd.services.context import ServingNode
from raftd.services.member_service import ServingMember
from raftd.storage.directory import DataDirectory, WorkerDirectory
from raftd.tasks import registry
from tests.raftctl.harness.faults import Faults, FaultyInterceptor, FaultySubmissions
from tests.raftctl.harness.slots import NoSupervisor, PlayedExecutor, PlayedSlots

ELECTION_TICKS = 10_000
LONG_MS = SETTING_RANGES["lease_ms"].maximum
ANSWER_S = 20.0
"""A client waits at least this long for the answer of a node that runs and does not hang, whatever its timeout is."""

_registry = cache(registry.load)


@contextmanager
def ignoring_load(nodes: Mapping[str, Node]) -> Iterator[None]:
    """Let these nodes and their clients behave in the same way on a busy machine, until the block ends."""
    ask = ChannelPool.call_node

    async def ask_patiently(
        self: ChannelPool,
        address: str,
        pick: UnaryRpc[Req, Res],
        request: Req,
        timeout_s: float,
        worker: str = "",
    ) -> Res:
        if any(
            node.address == address and node.is_running and not node.hangs for node in list(nodes.values())
        ):
            timeout_s = max(timeout_s, ANSWER_S)
        return await ask(self, address, pick, request, timeout_s, worker)

    with pytest.MonkeyPatch.context() as patch:
        # A test that gives up after a short timeout would sometimes not get the answer of a node that works.
        patch.setattr(ChannelPool, "call_node", ask_patiently)
        # A leader would step down if a write takes long, or if the process stalls during a write.
        patch.setattr("raftd.node.role.STALL_MS", LONG_MS)
        patch.setattr("raftd.node.startup.DISK_STALL_MS", LONG_MS)
        # Tests do not wait for the disk.
        patch.setattr("os.fsync", lambda _: None)
        patch.setattr("os.fdatasync", lambda _: None, raising=False)
        # A node without a leader would answer just before the deadline of a call; on a busy machine, just after it.
        patch.setattr("raftd.services.forwarding.LEADER_WAIT_S", 0.0)
        # Commands would warn that the nodes are slow.
        patch.setattr("raftd.node.clock.LoopLag.max_ms", 0.0)
        patch.setattr("raftctl.commands.doctor.SLOW_FSYNC_MS", LONG_MS)
        # After two seconds, commands would add a column "LAST SEEN", or say what they are waiting for.
        patch.setattr("raftctl.views.status.LAST_SEEN_WARNING_MS", LONG_MS)
        patch.setattr("raftctl.commands.submit.files._STDIN_NOTICE_DELAY_S", LONG_MS / 1000)
        patch.setattr("raftctl.commands.waiting.follow._PENDING_NOTICE_DELAY_S", LONG_MS / 1000)
        yield


class HeldLeadership(Leadership):
    """A leader that gives no task to any node while ``is_held`` is set, so that tasks stay pending."""

    is_held = True

    def hold(self, *, held: bool) -> None:
        """Stop or begin to give tasks to nodes."""
        self.is_held = held
        self._plan_soon()
        self._member.node.loop.wake()

    def _detached_nodes(self) -> frozenset[str]:
        return frozenset(self._member.state.nodes) if self.is_held else super()._detached_nodes()


class Node(Faults):
    """A node and its faults. Call its methods only in the event loop of the cluster.

    Attributes:
        address: ``host:port`` of its port for clients.
        store_id: as in a join file.
    """

    def __init__(self, config: NodeConfig, store_id: int, *, is_worker: bool = False) -> None:
        super().__init__()
        self.name = config.name
        self.address = config.listen
        self.store_id = f"{store_id:016x}"
        self.config = config
        self.is_worker = is_worker
        self.is_running = False
        self._server: MemberServer | WorkerServer

    @property
    def member(self) -> ServingMember:
        """All parts of a member."""
        assert isinstance(self._server, MemberServer), f"{self.name} is a worker"
        return self._server.member

    @property
    def serving(self) -> ServingNode:
        """The parts that members and workers both have."""
        return self._server.node if isinstance(self._server, WorkerServer) else self.member

    @property
    def blobs(self) -> ClusterBlobs:
        """The blobs of the cluster, as this node stores and reads them."""
        return self._server.blobs if isinstance(self._server, WorkerServer) else self.member.blobs

    @property
    def slots(self) -> PlayedSlots:
        """Its slots."""
        assert isinstance(self.serving.executor, PlayedExecutor)
        return self.serving.executor.played

    @property
    def leadership(self) -> HeldLeadership:
        """The duties of a member while it leads."""
        assert isinstance(self.member.leadership, HeldLeadership)
        return self.member.leadership

    async def start(self, fatal: FatalHandler, is_up: Callable[[int], bool]) -> None:
        """Start the node with its data directory, for the first time or again.

        Args:
            is_up: returns whether the node with this store id runs. A leader counts exactly these nodes as reachable.
        """
        config, path = self.config, str(self.config.data_dir)
        with self._replaced_parts():
            if self.is_worker:
                self._server = WorkerServer(config, WorkerDirectory.open(path), fatal)
            else:
                directory = DataDirectory.open(path, segment_bytes=config.segment_bytes)
                self._server = MemberServer(config, directory, fatal)
                self.member.network.on_exited = lambda _: None
                vars(self.member.node.loop)["silence_ms"] = lambda store_id: 0 if is_up(store_id) else None
                # A command in the log would change the leases only for the second leader.
                state = self.member.state
                state.change_settings(replace(state.settings, lease_ms=LONG_MS, client_timeout_ms=LONG_MS))
        await self._server.start()
        self.is_running = True

    @contextmanager
    def _replaced_parts(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftd.rpc.server.ClientInterceptor", partial(FaultyInterceptor, self))
            patch.setattr(
                "raftd.services.scheduler.service.SubmissionHandler", partial(FaultySubmissions, self)
            )
            patch.setattr("raftd.app.member_server.Leadership", HeldLeadership)
            patch.setattr("raftd.app.components.Executor", PlayedExecutor)
            patch.setattr("raftd.executor.executor.SlotPool", PlayedSlots)
            patch.setattr("raftd.executor.executor.SupervisorClient", NoSupervisor)
            patch.setattr(registry, "load", _registry)  # it reads the metadata of all installed packages
            yield

    async def stop(self) -> None:
        """End all calls at once, and stop the node. Idempotent."""
        if self.is_running:
            self.is_running = False
            await self._server._rpc.stop(0)
            await self._server.stop(hand_over=False)

    def campaign(self) -> None:
        """Act as if the election timeout had passed, unless this node asks for votes or knows a leader.

        So a repeated call only asks for pre-votes again, and never raises the term a second time.
        """
        node = self.member.node
        if not node.leader and node.status().role is not Role.CANDIDATE:
            node.loop.raw.campaign()
            node.loop.wake()

    async def forget_leader(self, term: int) -> None:
        """Act as if an election for this term had failed."""
        self.member.node.loop.raw.state.become_follower(term, NO_NODE, Event.HEARD_LATER_TERM)
        self.member.node.loop.wake()
        await asyncio.sleep(0)
