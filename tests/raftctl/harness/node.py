"""A real member or worker inside the test process.

Nothing happens spontaneously, however busy the machine is: the election timeout and leases outlast any test, and peer
exits go undetected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from functools import cache, partial

import pytest
from msgspec.structs import replace

from raftctl.client.routing.channels import ChannelPool, Req, Res, UnaryRpc
from raftctl.client.routing.probe import ClusterProbe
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
from tests.raftctl.harness.slots import FakeSlotExecutor, FakeSlotPool, StubSupervisor

ELECTION_TICKS = 10_000
LONG_MS = SETTING_RANGES["lease_ms"].maximum
MIN_RPC_TIMEOUT_S = 20.0
"""Minimum RPC timeout for a healthy node, overriding the client's own."""

_registry = cache(registry.load)


def ignore_machine_load(nodes: Mapping[str, Node], patch: pytest.MonkeyPatch) -> None:
    """Make these nodes and their clients insensitive to machine load, until `patch` is undone."""
    call_node, query_directly = ChannelPool.call_node, ClusterProbe._query_directly

    def extend(address: str, timeout_s: float) -> float:
        is_healthy = any(
            node.address == address and node.is_running and not node.hangs for node in list(nodes.values())
        )
        return max(timeout_s, MIN_RPC_TIMEOUT_S) if is_healthy else timeout_s

    async def query_with_min_timeout(self: ClusterProbe, address: str) -> object:
        probe = copy(self)  # shares the results
        probe._timeout_s = extend(address, self._timeout_s)
        return await query_directly(probe, address)

    async def call_with_min_timeout(
        self: ChannelPool,
        address: str,
        pick: UnaryRpc[Req, Res],
        request: Req,
        timeout_s: float,
        worker: str = "",
    ) -> Res:
        return await call_node(self, address, pick, request, extend(address, timeout_s), worker)

    # A short timeout would occasionally expire before a healthy node responds.
    patch.setattr(ChannelPool, "call_node", call_with_min_timeout)
    patch.setattr(ClusterProbe, "_query_directly", query_with_min_timeout)
    # A slow first response would extend the timeouts for hanging nodes.
    patch.setattr("raftctl.client.routing.latency.ROUND_TRIPS", 0)
    # A leader would step down after a slow write or a process stall during a write.
    patch.setattr("raftd.node.role.STALL_MS", LONG_MS)
    patch.setattr("raftd.node.startup.DISK_STALL_MS", LONG_MS)
    # `doctor` would add notes.
    patch.setattr("raftd.services.context.load_per_core", lambda: 0.5)
    patch.setattr("raftd.monitoring.measurements.RECENT_HEARTBEATS", 0)
    # Tests do not wait for the disk.
    patch.setattr("os.fsync", lambda _: None)
    patch.setattr("raftd.base.durability._syncfs", lambda _: None)
    patch.setattr("os.fdatasync", lambda _: None, raising=False)
    # A leaderless node responds just before the RPC deadline, and on a busy machine would miss it.
    patch.setattr("raftd.services.forwarding.LEADER_WAIT_S", 0.0)
    # Commands would warn that the nodes are slow.
    patch.setattr("raftd.node.clock.LoopLag.max_ms", 0.0)
    patch.setattr("raftctl.client.reads.health.SLOW_FSYNC_MS", LONG_MS)
    # After two seconds, commands would add a "LAST SEEN" column or print a waiting notice.
    patch.setattr("raftctl.views.status.LAST_SEEN_WARNING_MS", LONG_MS)
    patch.setattr("raftctl.commands.submit.stdin._NOTICE_DELAY_S", LONG_MS / 1000)
    patch.setattr("raftctl.commands.waiting.follow._PENDING_NOTICE_DELAY_S", LONG_MS / 1000)
    patch.setattr("raftctl.calls.wait_monitor.STALL_S", LONG_MS / 1000)


class PausableLeadership(Leadership):
    """A leader that schedules no tasks while ``is_scheduling_paused`` is set."""

    is_scheduling_paused = True

    def set_scheduling(self, *, paused: bool) -> None:
        """Suspend or resume scheduling."""
        self.is_scheduling_paused = paused
        self._plan_soon()
        self._member.node.loop.wake()

    def _detached_nodes(self) -> frozenset[str]:
        return frozenset(self._member.state.nodes) if self.is_scheduling_paused else super()._detached_nodes()


class Node(Faults):
    """A node with fault injection. Call its methods only on the cluster's event loop.

    Attributes:
        address: the client ``host:port``.
        store_id: in hex, as in a join file.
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
        """The member's components."""
        assert isinstance(self._server, MemberServer), f"{self.name} is a worker"
        return self._server.member

    @property
    def serving(self) -> ServingNode:
        """The components common to members and workers."""
        return self._server.node if isinstance(self._server, WorkerServer) else self.member

    @property
    def blobs(self) -> ClusterBlobs:
        """This node's access to the cluster's blobs."""
        return self._server.blobs if isinstance(self._server, WorkerServer) else self.member.blobs

    @property
    def slots(self) -> FakeSlotPool:
        assert isinstance(self.serving.executor, FakeSlotExecutor)
        return self.serving.executor.fake_pool

    @property
    def leadership(self) -> PausableLeadership:
        """The member's leader-only components."""
        assert isinstance(self.member.leadership, PausableLeadership)
        return self.member.leadership

    async def start(self, fatal: FatalHandler, is_up: Callable[[int], bool]) -> None:
        """Start or restart the node from its data directory.

        Args:
            is_up: whether the node with a given store id is running. Replaces the leader's liveness check.
        """
        config, path = self.config, str(self.config.data_dir)
        with self._patch_components():
            if self.is_worker:
                self._server = WorkerServer(config, WorkerDirectory.open(path), fatal)
            else:
                directory = DataDirectory.open(path, segment_bytes=config.segment_bytes)
                self._server = MemberServer(config, directory, fatal)
                self.member.network.on_exited = lambda _: None
                vars(self.member.node.loop)["since_contact_ms"] = lambda store_id: (
                    0 if is_up(store_id) else None
                )
                # A settings command in the log would not affect leases until the second leader.
                state = self.member.state
                state.change_settings(replace(state.settings, lease_ms=LONG_MS, client_timeout_ms=LONG_MS))
        await self._server.start()
        self.is_running = True

    @contextmanager
    def _patch_components(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftd.rpc.server.ClientInterceptor", partial(FaultyInterceptor, self))
            patch.setattr(
                "raftd.services.scheduler.service.SubmissionHandler", partial(FaultySubmissions, self)
            )
            patch.setattr("raftd.app.member_server.Leadership", PausableLeadership)
            patch.setattr("raftd.app.components.Executor", FakeSlotExecutor)
            patch.setattr("raftd.executor.executor.SlotPool", FakeSlotPool)
            patch.setattr("raftd.executor.executor.SupervisorClient", StubSupervisor)
            patch.setattr(registry, "load", _registry)  # it reads the metadata of all installed packages
            yield

    async def stop(self) -> None:
        """Abort all RPCs and stop the node. Idempotent."""
        if self.is_running:
            self.is_running = False
            await self._server._rpc.stop(0)
            await self._server.stop(hand_off=False)

    def campaign(self) -> None:
        """Simulate an election timeout, unless this node is a candidate or knows a leader.

        Repeated calls therefore only resend pre-votes and never increment the term twice.
        """
        node = self.member.node
        if not node.leader and node.status().role is not Role.CANDIDATE:
            node.loop.raw.campaign()
            node.loop.wake()

    async def clear_leader(self, term: int) -> None:
        """Simulate a failed election in this term."""
        self.member.node.loop.raw.state.become_follower(term, NO_NODE, Event.HIGHER_TERM)
        self.member.node.loop.wake()
        await asyncio.sleep(0)
