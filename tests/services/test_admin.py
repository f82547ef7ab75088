"""The Admin service: node status, membership, node settings, and partitions."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import grpc
import pytest
from msgspec import structs

from raftd.codec.log import encode_batch, encode_conf_change
from raftd.errors import BlobNotFound, NodeNotFound
from raftd.formats import FORMAT
from raftd.node.clock import START_MS, ClusterClock, SystemClock
from raftd.node.members import ClusterWatch, Members
from raftd.node.raft_events import RaftEvents
from raftd.pb import admin_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.raft.ready import ProgressStatus, Status
from raftd.raft.types import Configuration, Entry, EntryType, Role, Snapshot
from raftd.scheduler.commands import (
    Batch,
    Cancel,
    Command,
    ForgetNode,
    Header,
    MembershipChange,
    MembershipChangeKind,
)
from raftd.scheduler.members import MemberRecord, Standing
from raftd.scheduler.model import Eligibility, NodeRole, Settings
from raftd.scheduler.replies import MembersChanged, NodeChanged, Reply
from raftd.scheduler.state import State
from raftd.services.admin import AdminService, Operations
from raftd.services.forwarding import Forwarder
from raftd.services.invitations import Invitations
from raftd.services.raft_view import RaftView
from raftd.transport.base import USER_KEY, LocalNode
from raftd.transport.caller import FORWARDED_KEY, Caller
from raftd.transport.faults import FaultTable
from tests.certificates import member_node
from tests.scheduler.world import World, registration
from tests.services.hosts import (
    CLUSTER,
    FakeNode,
    FakeStores,
    Host,
    channel_to,
    failure_of,
    make_host,
    run,
    serving,
)

T = TypeVar("T")

NOW_MS = 1_900_000_000_000
LOCAL = member_node(CLUSTER, 1, "n1")
STATUS = Status(
    id=1,
    role=Role.FOLLOWER,
    term=7,
    vote=9,
    leader=2,
    commit=20,
    applied=19,
    first_index=1,
    last_index=25,
    durable_index=24,
    uncommitted_bytes=0,
    pending_reads=0,
    outstanding_readies=0,
    configuration=Configuration((1, 2, 3)),
    progress=(),
)


@dataclass
class Facts:
    """What the node reports about itself. The test can change it."""

    now: Status = STATUS
    removed_stores: tuple[int, ...] = (0xDEAD, 7)

    def status(self) -> Status:
        return self.now

    def figures(self) -> dict[str, Any]:
        return {
            "membership": "voter",
            "slots_ready": True,
            "disk_full": True,
            "late_ms": 7.5,
            "fsync_ms": 1.5,
            "storage_queue": 3,
            "snapshot_bytes": 4096,
        }


class StoppedClock(SystemClock):
    """A clock that never advances."""

    def wall_ms(self) -> int:
        return NOW_MS

    def monotonic_ms(self) -> int:
        return 0


class Control:
    """A fake node that records the requested changes and applies proposed commands.

    It implements ``MembershipControl``, ``Snapshotting`` and ``Consensus`` of ``raftd.services.admin``.
    """

    def __init__(self) -> None:
        self.asked: list[tuple[Any, ...]] = []
        self.facts = Facts()
        self.snapshots_count = 0
        self.world = World(["n1", "n2"])
        self.world.state.format = FORMAT
        self.world.do(structs.replace(registration("n9"), name="w9", store_id=99, role=NodeRole.WORKER))
        self.world.lose("w9")
        self.cluster_watch: ClusterWatch | None = None
        self.leader_moved = asyncio.Event()
        self.raft_events = RaftEvents(lambda store_id: f"n{store_id}", is_first_start=False)
        self.entries: tuple[Entry, ...] = ()
        self.blobs_fetched = asyncio.Event()
        self.blobs_fetched.set()
        self.backup_ended = asyncio.Event()

    def bulletin_of(self, members: Members) -> ClusterWatch:
        self.cluster_watch = ClusterWatch(self, members)
        return self.cluster_watch

    def status(self) -> Status:
        return self.facts.now

    def last_entries(self, count: int) -> tuple[Entry, ...]:
        return self.entries[-count:]

    async def leader_changed(self) -> None:
        await self.leader_moved.wait()
        self.leader_moved.clear()

    async def add(
        self,
        name: str,
        store_id: int,
        address: str,
        *,
        learner: bool,
        replaces: str,
        timeout: float,
        by: str,
    ) -> int:
        self.asked.append(("add", name, store_id, address, learner, replaces, by))
        return 5

    async def promote(self, name: str, *, timeout: float, by: str) -> int:
        self.asked.append(("promote", name, by))
        return 6

    async def remove(self, name: str, *, force: bool, timeout: float, by: str) -> int:
        if name == "n9":
            raise NodeNotFound("there is no member n9")
        self.asked.append(("remove by force" if force else "remove", name, by))
        return 7

    async def transfer(self, target: str, *, timeout: float) -> tuple[str, int]:
        self.asked.append(("transfer", target))
        return "n2", 8

    async def propose(self, commands: Sequence[Command], *, timeout: float) -> tuple[Reply, ...]:
        self.asked += [(type(command).__name__,) for command in commands]
        return self.world.apply(*commands).replies

    async def read(self, read: Callable[[], T], *, timeout: float) -> T:
        return read()

    async def take_snapshot(self) -> Snapshot:
        self.snapshots_count += 1
        return Snapshot(19, 7, Configuration((1, 2, 3)), 4096)

    async def make(self, *, allow_missing: bool, without_results: bool) -> AsyncGenerator[bytes, None]:
        try:
            await self.blobs_fetched.wait()
        finally:
            self.backup_ended.set()
        yield b"a backup"
        if not allow_missing:
            raise BlobNotFound("no node can send 2 inputs or results now")
        yield b" without two blobs"


def admin_of(path: Path, local: LocalNode, control: Control, forwarder: Forwarder) -> AdminService:
    """Return the real service for one of three nodes."""
    state = State()
    state.members = tuple(
        MemberRecord(f"n{number}", number, f"h:{number}", Standing.VOTER) for number in (1, 2, 3)
    )
    members = Members(lambda: state)
    return AdminService(
        local=local,
        incarnation=lambda: 4,
        address="h:1",
        started_at_ms=1_700_000_000_000,
        members=members,
        cluster_watch=control.bulletin_of(members),
        facts=control.facts,
        faults=FaultTable(local.name, path / f"cuts-{local.name}.json"),
        control=control,
        snapshots=control,
        backups=control,
        operations=Operations(control, lambda: control.world.state, ClusterClock(StoppedClock())),
        invitations=Invitations(
            local,
            control,
            lambda: control.world.state,
            ClusterClock(StoppedClock()),
            FakeStores(),
            forwarder,
        ),
        forwarder=forwarder,
        raft=RaftView(local.name, 1_700_000_000_000, control.raft_events, control),
    )


def service(path: Path, *, control: Control | None = None, leads: bool = True) -> tuple[AdminService, Facts]:
    control = control or Control()
    node = FakeNode()
    node.follow(1, leads=leads)
    caller = Caller(LOCAL, FaultTable("n1", None))
    return admin_of(path, LOCAL, control, Forwarder(node, lambda _: None, caller)), control.facts


def test_node_info_contains_identity_and_raft_status(tmp_path: Path) -> None:
    async def scenario() -> None:
        admin, facts = service(tmp_path)
        host = make_host(tmp_path, admin=admin)
        (tmp_path / "cuts-n1.json").write_text('[["n2", "n1"], ["n2", "n3"]]')
        began_ms = time.time_ns() // 1_000_000
        async with serving(host), channel_to(host.address) as channel:
            info = await AdminStub(channel).NodeInfo(pb.NodeInfoRequest())
            assert (info.name, info.cluster_id, info.store_id) == (
                "n1",
                "00000000000000c1",
                "0000000000000001",
            )
            assert (info.incarnation, info.address, info.role, info.term) == (4, "h:1", "follower", 7)
            assert (info.leader, info.leader_address) == ("n2", "h:2")
            assert info.voted_for == "0000000000000009", "a store that is not a member is named by its id"
            assert (info.commit_index, info.last_applied, info.first_index, info.last_index) == (
                20,
                19,
                1,
                25,
            )
            assert (info.fsync_ms, info.storage_queue, info.late_ms, info.slots_ready) == (1.5, 3, 7.5, True)
            assert info.fault_injection
            assert list(info.cuts) == [pb.Cut(from_node="n2", to_node="n1")]
            assert not info.peers

            row = ProgressStatus(2, "replicate", 18, 21, 1, 64, True, False)
            facts.now = replace(
                STATUS, role=Role.LEADER, leader=1, vote=1, progress=(replace(row, node=1), row)
            )
            info = await AdminStub(channel).NodeInfo(pb.NodeInfoRequest())
            assert (info.role, info.leader, info.voted_for) == ("leader", "n1", "n1")
            (peer,) = info.peers
            assert (peer.name, peer.match_index, peer.next_index, peer.progress) == (
                "n2",
                18,
                21,
                "replicate",
            )
            assert peer.in_flight == 1
            assert peer.recently_active

            assert (info.membership, info.snapshot_bytes, info.disk_full) == ("voter", 4096, True)
            assert began_ms <= info.clock_ms <= time.time_ns() // 1_000_000
            told = await AdminStub(channel).Members(pb.MembersRequest())
            assert list(told.removed_stores) == ["0000000000000007", "000000000000dead"]
            assert not told.joint
            members = told.members
            assert [(member.name, member.address, member.voter) for member in members] == [
                ("n1", "h:1", True),
                ("n2", "h:2", True),
                ("n3", "h:3", True),
            ]

    run(scenario())


def test_the_leader_and_the_members_are_reported_after_every_change(tmp_path: Path) -> None:
    async def scenario() -> None:
        control = Control()
        admin, facts = service(tmp_path, control=control)
        host = make_host(tmp_path, admin=admin)
        assert control.cluster_watch is not None
        async with serving(host), channel_to(host.address) as channel:
            noticing = asyncio.create_task(control.cluster_watch.run())
            watch = AdminStub(channel).WatchMembers(pb.WatchMembersRequest())
            first = await asyncio.wait_for(watch.read(), 20)
            assert isinstance(first, pb.WatchMembersResponse)
            assert (first.node, first.leader, first.leader_address, first.term) == ("n1", "n2", "h:2", 7)
            assert [member.name for member in first.members.members] == ["n1", "n2", "n3"]
            assert len(first.members.removed_stores) == 2

            facts.now = replace(STATUS, leader=0, term=8)
            control.leader_moved.set()
            none = await asyncio.wait_for(watch.read(), 20)
            assert isinstance(none, pb.WatchMembersResponse)
            assert (none.leader, none.term) == ("", 0), (
                "a term without a leader does not change the last known leader"
            )

            # A log entry that changes the members notifies the watcher, too. The message also has the new leader.
            facts.now = replace(STATUS, leader=3, term=8)
            control.cluster_watch.on_effects(21, [MembersChanged(21, ())])
            last = await asyncio.wait_for(watch.read(), 20)
            assert isinstance(last, pb.WatchMembersResponse)
            assert (last.leader, last.leader_address, last.term) == ("n3", "h:3", 8)
            noticing.cancel()
            watch.cancel()

    run(scenario())


def test_raft_events_are_sent_at_once_and_when_they_happen(tmp_path: Path) -> None:
    async def scenario() -> None:
        control = Control()
        admin, _ = service(tmp_path, control=control)
        events = control.raft_events
        events.on_new_term(7, 21)
        host = make_host(tmp_path, admin=admin)
        async with serving(host), channel_to(host.address) as channel:
            stub = AdminStub(channel)
            (known,) = [answer async for answer in stub.WatchRaft(pb.WatchRaftRequest())]
            (began,) = known.events
            assert (known.node, known.started_at_ms, known.since_us) == (
                "n1",
                1_700_000_000_000,
                began.time_us,
            )
            assert (began.number, began.event, began.term, began.index) == (1, "term_began", 7, 21)
            assert began.message == "n1 has committed entry 21, the first of term 7"
            assert began.time_us <= known.now_us

            watch = stub.WatchRaft(pb.WatchRaftRequest(follow=True))
            first = await asyncio.wait_for(watch.read(), 20)
            assert isinstance(first, pb.WatchRaftResponse)
            assert list(first.events) == [began]
            events.on_peer_ended(2)
            later = await asyncio.wait_for(watch.read(), 20)
            assert isinstance(later, pb.WatchRaftResponse)
            assert [(event.event, list(event.peers)) for event in later.events] == [("peer_ended", ["n2"])]
            watch.cancel()

    run(scenario())


def test_the_end_of_the_log_is_described(tmp_path: Path) -> None:
    async def scenario() -> None:
        control = Control()
        admin, _ = service(tmp_path, control=control)
        joins = MembershipChange(MembershipChangeKind.ADD_VOTER, 4, "n4", "h:4")
        commands: tuple[Command, ...] = (
            Cancel(task_id=17),
            Cancel(task_id=18),
            ForgetNode("w1"),
            *[Cancel(task_id=1)] * 9,
        )
        contents = [
            (EntryType.CONFIGURATION, b"the members"),
            (EntryType.NORMAL, b""),
            (EntryType.CONF_CHANGE, encode_conf_change([joins])),
            (EntryType.CONF_CHANGE, b""),
            (EntryType.NORMAL, encode_batch(Batch(Header(1, 1), commands[:3]))),
            (EntryType.NORMAL, encode_batch(Batch(Header(1, 1), commands))),
        ]
        control.entries = tuple(Entry(7, index, *content) for index, content in enumerate(contents, 20))
        host = make_host(tmp_path, admin=admin)
        async with serving(host), channel_to(host.address) as channel:
            log = await AdminStub(channel).ReadLog(pb.ReadLogRequest(entry_count=10))
            assert [(entry.index, entry.term, entry.content) for entry in log.entries] == [
                (20, 7, "first members"),
                (21, 7, "no-op"),
                (22, 7, "add voter n4"),
                (23, 7, "end of the change of members"),
                (24, 7, "cancel t17 t18, forget node w1"),
                (25, 7, "cancel (11), forget node w1"),
            ]
            assert (log.node, log.commit_index, log.last_index) == ("n1", 20, 25)
            terms = await AdminStub(channel).ReadLog(pb.ReadLogRequest(entry_count=2, only_terms=True))
            assert [(entry.index, entry.term, entry.content) for entry in terms.entries] == [
                (24, 7, ""),
                (25, 7, ""),
            ]

    run(scenario())


def test_membership_changes_are_passed_to_the_leader_unchanged(tmp_path: Path) -> None:
    async def scenario() -> None:
        control = Control()
        admin, _ = service(tmp_path, control=control)
        host = make_host(tmp_path, admin=admin)
        async with serving(host), channel_to(host.address) as channel:
            stub = AdminStub(channel)
            added = await stub.AddMember(
                pb.AddMemberRequest(
                    name="n6",
                    store_id="00000000000000ff",
                    address="h:6",
                    learner=True,
                    replaces="n3",
                ),
                metadata=((USER_KEY, "anna"),),
            )
            promoted = await stub.PromoteMember(
                pb.PromoteMemberRequest(name="n6"), metadata=((USER_KEY, "ben"),)
            )
            removed = await stub.RemoveMember(
                pb.RemoveMemberRequest(name="n3"), metadata=((USER_KEY, "cleo"),)
            )
            handed = await stub.TransferLeadership(pb.TransferLeadershipRequest(target="n2"))
            taken = await stub.TakeSnapshot(pb.TakeSnapshotRequest())
            assert (added.index, promoted.index, removed.index) == (5, 6, 7)
            assert (handed.leader, handed.term) == ("n2", 8)
            assert (taken.index, taken.term, taken.size_bytes, taken.first_index) == (19, 7, 4096, 1)
            assert control.asked == [
                ("add", "n6", 0xFF, "h:6", True, "n3", "anna"),
                ("promote", "n6", "ben"),
                ("remove", "n3", "cleo"),
                ("transfer", "n2"),
            ]
            code, _ = await failure_of(stub.RemoveMember(pb.RemoveMemberRequest(name="n9")))
            assert code is grpc.StatusCode.NOT_FOUND
            for wrong in (
                pb.AddMemberRequest(name="n6", store_id="xyz", address="h:6"),
                pb.AddMemberRequest(name="n6", store_id="0", address="h:6"),
                pb.AddMemberRequest(name="n6", store_id="6", address="h"),
                pb.AddMemberRequest(name="n6", store_id="6", address="h:0"),
            ):
                code, _ = await failure_of(stub.AddMember(wrong))
                assert code is grpc.StatusCode.INVALID_ARGUMENT

    run(scenario())


CHANGES: dict[str, Callable[[Any], Awaitable[object]]] = {
    "add": lambda stub: stub.AddMember(
        pb.AddMemberRequest(name="n6", store_id="00000000000000ff", address="h:6"), timeout=20
    ),
    "promote": lambda stub: stub.PromoteMember(pb.PromoteMemberRequest(name="n6"), timeout=20),
    "remove": lambda stub: stub.RemoveMember(pb.RemoveMemberRequest(name="n3"), timeout=20),
    "transfer": lambda stub: stub.TransferLeadership(pb.TransferLeadershipRequest(target="n2"), timeout=20),
    "SetEligibility": lambda stub: stub.SetEligibility(
        pb.SetEligibilityRequest(node="n1", eligibility="cordoned"), timeout=20
    ),
    "SetLabels": lambda stub: stub.SetLabels(pb.SetLabelsRequest(node="n1", set={"zone": "a"}), timeout=20),
    "DeclareDead": lambda stub: stub.DeclareDead(pb.DeclareDeadRequest(node="w9"), timeout=20),
    "ForgetNode": lambda stub: stub.ForgetNode(pb.ForgetNodeRequest(node="w9"), timeout=20),
    "SetSettings": lambda stub: stub.SetSettings(pb.SetSettingsRequest(changes={"max_queue": 9}), timeout=20),
}


def test_a_backup_is_sent_in_parts_and_fails_if_blobs_are_missing(tmp_path: Path) -> None:
    async def scenario() -> None:
        host = make_host(tmp_path, admin=service(tmp_path)[0])
        async with serving(host), channel_to(host.address) as channel:
            stub = AdminStub(channel)
            parts = [part.data async for part in stub.Backup(pb.BackupRequest(allow_missing=True))]
            assert parts == [b"a backup", b" without two blobs"]
            call = stub.Backup(pb.BackupRequest())
            assert await call.read() == pb.BackupResponse(data=b"a backup")
            code, _ = await failure_of(call.read())
            assert code is grpc.StatusCode.NOT_FOUND

    run(scenario())


def test_a_node_sends_empty_pieces_while_it_prepares_a_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.services.admin.HEARTBEAT_S", 0.01)

    async def scenario() -> None:
        control = Control()
        control.blobs_fetched.clear()
        host = make_host(tmp_path, admin=service(tmp_path, control=control)[0])
        async with serving(host), channel_to(host.address) as channel:
            parts = aiter(AdminStub(channel).Backup(pb.BackupRequest(allow_missing=True)))
            assert [(await anext(parts)).data for _ in range(3)] == [b""] * 3
            control.blobs_fetched.set()
            assert b"".join([part.data async for part in parts]) == b"a backup without two blobs"

            control.blobs_fetched.clear()
            control.backup_ended.clear()
            call = AdminStub(channel).Backup(pb.BackupRequest())
            assert await call.read() == pb.BackupResponse()
            call.cancel()
            await asyncio.wait_for(control.backup_ended.wait(), 10)

    run(scenario())


def test_nodes_can_be_cordoned_drained_labelled_and_forgotten(tmp_path: Path) -> None:
    async def scenario() -> None:
        control = Control()
        world = control.world
        admin, _ = service(tmp_path, control=control)
        host = make_host(tmp_path, admin=admin)
        async with serving(host), channel_to(host.address) as channel:
            stub = AdminStub(channel)
            world.occupy(world.submit())
            drained = await stub.SetEligibility(
                pb.SetEligibilityRequest(node="n1", eligibility="draining", deadline_ms=5_000)
            )
            assert (drained.index, drained.running) == (world.state.applied_index, 1)
            node = world.state.nodes["n1"]
            assert (node.eligibility, node.drain_deadline_ms) == (Eligibility.DRAINING, START_MS + 5_000)
            await stub.SetEligibility(pb.SetEligibilityRequest(node="n1", eligibility="draining"))
            assert world.state.nodes["n1"].drain_deadline_ms == 0, "it waits without a limit"
            await stub.SetLabels(
                pb.SetLabelsRequest(node="n2", set={"zone": "a", "gpu": ""}), metadata=((USER_KEY, "anna"),)
            )
            assert [change.by for change in world.caused(NodeChanged)] == ["anna"]
            labelled = await stub.SetLabels(pb.SetLabelsRequest(node="n2", remove=["gpu"]))
            assert dict(labelled.labels) == {"zone": "a"}
            code, _ = await failure_of(stub.DeclareDead(pb.DeclareDeadRequest(node="n1")))
            assert code is grpc.StatusCode.FAILED_PRECONDITION, "its lease has not expired"
            await stub.DeclareDead(pb.DeclareDeadRequest(node="w9"))
            code, _ = await failure_of(stub.ForgetNode(pb.ForgetNodeRequest(node="n2")))
            assert code is grpc.StatusCode.FAILED_PRECONDITION, "it is a member"
            await stub.ForgetNode(pb.ForgetNodeRequest(node="w9"), metadata=((USER_KEY, "ben"),))
            assert "w9" not in world.state.nodes
            assert [(one.change, one.by) for one in world.caused(NodeChanged)] == [("node_removed", "ben")]
            for call, wanted in (
                (
                    stub.SetEligibility(pb.SetEligibilityRequest(node="n1", eligibility="asleep")),
                    "invalid_request",
                ),
                (
                    stub.SetEligibility(pb.SetEligibilityRequest(node="n8", eligibility="ready")),
                    "node_not_found",
                ),
                (stub.SetLabels(pb.SetLabelsRequest(node="n1", set={"": "a"})), "invalid_request"),
                (stub.ForgetNode(pb.ForgetNodeRequest(node="n8")), "node_not_found"),
            ):
                assert (await failure_of(call))[1]["raftd-error"] == wanted

    run(scenario())


def test_settings_are_listed_with_their_limits_and_changed_together(tmp_path: Path) -> None:
    async def scenario() -> None:
        admin, _ = service(tmp_path)
        host = make_host(tmp_path, admin=admin)
        async with serving(host), channel_to(host.address) as channel:
            stub = AdminStub(channel)
            told = {
                setting.name: setting
                for setting in (await stub.GetSettings(pb.GetSettingsRequest())).settings
            }
            assert list(told) == [field.name for field in structs.fields(Settings)]
            queue = told["max_queue"]
            assert (queue.value, queue.default_value, queue.least) == (1_000_000, 1_000_000, 1)
            changed = await stub.SetSettings(pb.SetSettingsRequest(changes={"max_queue": 7, "placement": 2}))
            now = {setting.name: setting.value for setting in changed.settings}
            assert (now["max_queue"], now["placement"]) == (7, 2)
            for changes in ({}, {"max_queue": 8, "nonsense": 1}, {"max_queue": 0}):
                refused = await failure_of(stub.SetSettings(pb.SetSettingsRequest(changes=changes)))
                assert refused[0] is grpc.StatusCode.INVALID_ARGUMENT
            settings = (await stub.GetSettings(pb.GetSettingsRequest())).settings
            assert {setting.name: setting.value for setting in settings} == now

    run(scenario())


def a_leader_and_a_follower(path: Path) -> tuple[Host, Control, Host, Control]:
    controls = Control(), Control()

    def made(number: int, control: Control) -> Host:
        local = member_node(CLUSTER, number, f"n{number}")
        return make_host(path, number, make_admin=lambda forwarder: admin_of(path, local, control, forwarder))

    leader, follower = made(1, controls[0]), made(2, controls[1])
    leader.node.follow(1, leads=True)
    follower.node.follow(1)
    return leader, controls[0], follower, controls[1]


@pytest.mark.parametrize("change", CHANGES)
def test_a_follower_forwards_a_change_to_the_leader_once(tmp_path: Path, change: str) -> None:
    async def scenario() -> None:
        leader, on_leader, follower, on_follower = a_leader_and_a_follower(tmp_path)
        async with serving(leader, follower), channel_to(follower.address) as channel:
            assert await CHANGES[change](AdminStub(channel))
            assert [asked[0] for asked in on_leader.asked] == [change]
            assert not on_follower.asked

    run(scenario())


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_whose_answer_was_lost_is_not_repeated(tmp_path: Path, change: str) -> None:
    async def scenario() -> None:
        leader, on_leader, follower, _ = a_leader_and_a_follower(tmp_path)
        async with serving(leader, follower), channel_to(follower.address) as channel:
            leader.faults.change([("n1", "n2")], [], heal=False)
            code, trailing = await failure_of(CHANGES[change](AdminStub(channel)))
            assert (code, trailing["raftd-error"]) == (grpc.StatusCode.ABORTED, "outcome_unknown")
            assert "request id" not in trailing["raftd-try"], "a change has no token"
            assert [asked[0] for asked in on_leader.asked] == [change]

    run(scenario())


def test_a_forwarded_change_is_not_forwarded_again(tmp_path: Path) -> None:
    async def scenario() -> None:
        leader, on_leader, follower, _ = a_leader_and_a_follower(tmp_path)
        async with serving(leader, follower), channel_to(follower.address) as channel:
            asked = AdminStub(channel).RemoveMember(
                pb.RemoveMemberRequest(name="n3"), metadata=((FORWARDED_KEY, "n3"),), timeout=20
            )
            assert (await failure_of(asked))[1]["raftd-error"] == "not_leader"
            assert not on_leader.asked

    run(scenario())


def test_a_follower_returns_the_leaders_refusal_of_a_change(tmp_path: Path) -> None:
    async def scenario() -> None:
        leader, _, follower, _ = a_leader_and_a_follower(tmp_path)
        async with serving(leader, follower), channel_to(follower.address) as channel:
            asked = AdminStub(channel).RemoveMember(pb.RemoveMemberRequest(name="n9"), timeout=20)
            code, trailing = await failure_of(asked)
            assert (code, trailing["raftd-error"]) == (grpc.StatusCode.NOT_FOUND, "node_not_found")

    run(scenario())


def test_a_snapshot_is_taken_on_the_node_that_gets_the_call(tmp_path: Path) -> None:
    async def scenario() -> None:
        leader, on_leader, follower, on_follower = a_leader_and_a_follower(tmp_path)
        async with serving(leader, follower), channel_to(follower.address) as channel:
            await AdminStub(channel).TakeSnapshot(pb.TakeSnapshotRequest(), timeout=20)
            assert (on_leader.snapshots_count, on_follower.snapshots_count) == (0, 1)

    run(scenario())
