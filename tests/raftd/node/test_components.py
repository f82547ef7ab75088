"""Tests for the main loop's components: clock, proposals, reads, members, leadership and change feed."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from msgspec import structs

from raftd.errors import DeadlineExceeded, NotLeader, OutcomeUnknown, ShuttingDown, TooManyUncommitted
from raftd.node.change_feed import ChangeFeed, task_topic
from raftd.node.clock import ClusterClock
from raftd.node.member_context import MemberLeaderWatch
from raftd.node.member_directory import MemberDirectory
from raftd.node.proposals import (
    MAX_BATCH_BYTES,
    MAX_CLIENT_COMMANDS,
    MAX_INTERNAL_COMMANDS,
    MAX_QUEUED_BYTES,
    Proposal,
    ProposalTracker,
    ReadTracker,
    Waiter,
)
from raftd.node.role import LeadershipState
from raftd.raft.ready import ReadState
from raftd.raft.types import Role, SoftState
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.rules.submit_batching import merge_submits
from raftd.scheduler.state.commands import Cancel, Vacate
from raftd.scheduler.state.members import MemberRecord, MemberStatus
from raftd.scheduler.state.model import (
    AttemptOutcome,
    Eligibility,
    Health,
    Node,
    NodeRole,
    Task,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import (
    Affected,
    NodeChange,
    NodeChanged,
    Reply,
    SlotFreed,
    TaskChange,
    TaskChanged,
)
from raftd.spec.records import FencingToken
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.scheduler.rules.submissions import numbered_submissions
from tests.support.waiting import eventually

HOUR_MS = 3_600_000
NOON_MS = 1_800_000_000_000


class ManualClock:
    """A manually set clock."""

    elapsed_ms = 0
    epoch_ms = NOON_MS

    def monotonic_ms(self) -> int:
        return self.elapsed_ms

    def wall_ms(self) -> int:
        return self.epoch_ms


# --- clock --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("jump_ms", [2 * HOUR_MS, -2 * HOUR_MS, -NOON_MS])
def test_cluster_time_ignores_wall_clock_jumps(jump_ms: int) -> None:
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    first = cluster_clock.now_ms()
    clock.epoch_ms += jump_ms
    assert cluster_clock.now_ms() == first
    clock.elapsed_ms += 500
    assert cluster_clock.now_ms() == first + 500


def test_cluster_time_continues_from_last_entry() -> None:
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.observe(7_000)
    clock.elapsed_ms += 10
    assert cluster_clock.now_ms() == 7_010
    cluster_clock.observe(7_020)
    assert cluster_clock.now_ms() == 7_020


@pytest.mark.parametrize("written_after_ms", [1, 10, 2_999])
def test_late_entry_does_not_rewind_cluster_time(written_after_ms: int) -> None:
    """A new leader commits an entry that the old one wrote seconds ago."""
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.observe(7_000)
    clock.elapsed_ms += 3_000
    cluster_clock.observe(7_000 + written_after_ms)
    assert cluster_clock.now_ms() == 10_000


def test_time_before_cluster_start_does_not_count() -> None:
    """A node that starts an hour before the others must not be an hour ahead of them."""
    clock = ManualClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.observe(7_000)
    clock.elapsed_ms += HOUR_MS
    cluster_clock.start()
    assert cluster_clock.now_ms() == 7_000

    clock.elapsed_ms += HOUR_MS
    cluster_clock.start()
    assert cluster_clock.now_ms() == 7_000 + HOUR_MS, "only the first start discards elapsed time"


# --- proposals ----------------------------------------------------------------------------------------------------


def make_proposal(*, commands: int = 1, size_bytes: int = 10, expires_at: float = 100) -> Proposal:
    done: asyncio.Future[tuple[Reply, ...]] = asyncio.get_running_loop().create_future()
    return Proposal(tuple(Cancel(task_id=1) for _ in range(commands)), size_bytes, expires_at, done)


def make_vacate_proposal(*, commands: int = 1) -> Proposal:
    proposal = make_proposal()
    vacate = Vacate(
        task_id=1, attempt=1, token=FencingToken(epoch=1, counter=1), outcome=AttemptOutcome.SUCCEEDED
    )
    return replace(proposal, commands=(vacate,) * commands)


def drain_batch_sizes(tracker: ProposalTracker) -> list[int]:
    """Dequeue until a batch is empty, and return the number of proposals in each earlier batch."""
    sizes: list[int] = []
    while True:
        batch = tracker.dequeue(now=0)
        if not batch:
            return sizes
        sizes.append(len(batch))


async def test_batches_respect_byte_limit() -> None:
    tracker = ProposalTracker()
    for size in (MAX_BATCH_BYTES * 2, MAX_BATCH_BYTES - 10, 10, 1):
        tracker.add(make_proposal(size_bytes=size))
    assert drain_batch_sizes(tracker) == [1, 2, 1]


async def test_batches_respect_client_command_limit() -> None:
    tracker = ProposalTracker()
    for commands in (MAX_CLIENT_COMMANDS - 1, 1, 1, MAX_CLIENT_COMMANDS + 1, 1):
        tracker.add(make_proposal(commands=commands))
    assert drain_batch_sizes(tracker) == [2, 1, 1, 1]


async def test_batches_respect_internal_command_limit() -> None:
    tracker = ProposalTracker()
    for commands in (MAX_INTERNAL_COMMANDS - 1, 1, 1):
        tracker.add(make_vacate_proposal(commands=commands))
    assert drain_batch_sizes(tracker) == [2, 1]


async def test_merged_submissions_count_individually_towards_limit() -> None:
    tracker = ProposalTracker()
    for _ in range(3):
        proposal = make_proposal()
        proposal.commands = tuple(merge_submits(numbered_submissions(MAX_CLIENT_COMMANDS // 2)))
        tracker.add(proposal)
    assert drain_batch_sizes(tracker) == [2, 1]


async def test_batches_mix_internal_and_client_commands() -> None:
    tracker = ProposalTracker()
    flood = [make_proposal(commands=MAX_CLIENT_COMMANDS) for _ in range(100)]
    vacates = [make_vacate_proposal(commands=MAX_INTERNAL_COMMANDS) for _ in range(100)]
    for proposal in flood + vacates:
        tracker.add(proposal)

    for vacate, client_proposal in zip(vacates, flood, strict=True):
        assert tracker.dequeue(now=0) == [vacate, client_proposal]


@pytest.mark.parametrize("clients_flood", [False, True])
async def test_backlog_in_one_queue_does_not_block_the_other(
    clients_flood: bool,
) -> None:
    tracker = ProposalTracker()
    if clients_flood:
        flood = [make_proposal(commands=100) for _ in range(100)]
        other = make_vacate_proposal()
    else:
        flood = [make_vacate_proposal(commands=100) for _ in range(100)]
        other = make_proposal()
    for proposal in flood:
        tracker.add(proposal)

    # Only a few entries of the backlog are in flight at a time.
    index = 0
    while tracker.is_due(now=0):
        index += 1
        tracker.appended(index, term=1, proposals=tracker.dequeue(now=0))
    assert 1 < index < 5

    tracker.add(other)
    assert tracker.is_due(now=0)
    assert tracker.dequeue(now=0) == [other]

    # Applying an entry makes space for the next part of the backlog.
    tracker.applied(index=1, term=1, replies=())
    assert tracker.dequeue(now=0)[0] is next(proposal for proposal in flood if not proposal.appended)
    tracker.appended(index + 1, term=1, proposals=flood[50:])
    assert not tracker.is_due(now=0)
    tracker.fail_appended(OutcomeUnknown("lost"))
    assert tracker.is_due(now=0), "the entries of an earlier term do not count"


async def test_plan_never_overtakes_vacate() -> None:
    tracker = ProposalTracker()
    queued = [
        make_vacate_proposal(commands=MAX_INTERNAL_COMMANDS),
        make_vacate_proposal(),
        replace(make_proposal(), internal=True),
    ]
    for proposal in queued:
        tracker.add(proposal)
    assert tracker.dequeue(now=0) + tracker.dequeue(now=0) == queued


async def test_client_queue_is_bounded_in_bytes() -> None:
    tracker = ProposalTracker()
    quarter = MAX_QUEUED_BYTES // 4
    queued = [make_proposal(size_bytes=quarter) for _ in range(4)]
    for proposal in queued:
        tracker.add(proposal)
    with pytest.raises(TooManyUncommitted, match=str(MAX_QUEUED_BYTES)) as exc_info:
        tracker.add(make_proposal(size_bytes=quarter))
    assert exc_info.value.retryable

    # Internal commands are exempt, and dequeuing frees capacity.
    vacate = make_vacate_proposal()
    tracker.add(vacate)
    assert tracker.dequeue(now=0) == [vacate]
    assert tracker.dequeue(now=0) == queued[:1]
    tracker.add(make_proposal(size_bytes=quarter))

    # Rejecting the queued proposals frees all of it.
    tracker.reject_clients(TooManyUncommitted("full"))
    assert isinstance(queued[1].done.exception(), TooManyUncommitted)
    for _ in range(4):
        tracker.add(make_proposal(size_bytes=quarter))


async def test_expired_and_cancelled_proposals_are_skipped() -> None:
    tracker = ProposalTracker()
    expired = make_proposal(expires_at=1)
    cancelled = make_proposal()
    live = make_proposal()
    for proposal in (expired, cancelled, live):
        tracker.add(proposal)
    cancelled.done.cancel()

    assert tracker.dequeue(now=2) == [live]
    assert isinstance(expired.done.exception(), DeadlineExceeded)
    assert not len(tracker)


async def test_shared_entry_replies_are_split_among_callers() -> None:
    tracker = ProposalTracker()
    first = make_proposal(commands=2)
    cancelled = make_proposal()
    last = make_proposal()
    tracker.appended(index=7, term=3, proposals=[first, cancelled, last])
    cancelled.done.cancel()

    replies = tuple(Affected(number, state=None) for number in range(4))
    tracker.applied(index=7, term=3, replies=replies)
    assert first.done.result() == replies[:2]
    assert last.done.result() == replies[3:]
    tracker.applied(index=7, term=3, replies=replies)  # a second call for the same index has no effect


async def test_proposal_fails_if_its_entry_is_overwritten() -> None:
    tracker = ProposalTracker()
    proposal = make_proposal()
    tracker.appended(index=7, term=3, proposals=[proposal])
    tracker.applied(index=6, term=3, replies=())
    assert not proposal.done.done()
    tracker.applied(index=7, term=4, replies=())
    assert isinstance(proposal.done.exception(), NotLeader)


async def test_appended_and_queued_proposals_fail_with_different_errors() -> None:
    tracker = ProposalTracker()
    queued = make_proposal()
    appended = make_proposal()
    tracker.add(queued)
    tracker.appended(index=7, term=3, proposals=[appended])
    tracker.fail_appended(OutcomeUnknown("lost"))
    tracker.fail_queued(NotLeader("lost"))
    assert appended.appended
    assert not queued.appended
    assert isinstance(appended.done.exception(), OutcomeUnknown)
    assert isinstance(queued.done.exception(), NotLeader)

    # Applying the entry of a failed proposal must not raise.
    tracker.applied(index=7, term=3, replies=(Affected(count=1, state=None),))


# --- reads --------------------------------------------------------------------------------------------------------


def make_waiter() -> Waiter:
    return asyncio.get_running_loop().create_future()


async def test_queued_reads_share_a_round_and_wait_for_their_index() -> None:
    tracker = ReadTracker()
    first = make_waiter()
    second = make_waiter()
    later = make_waiter()
    tracker.add(first)
    tracker.add(second)
    first_round = tracker.start_round()
    assert not tracker.queued
    tracker.add(later)
    second_round = tracker.start_round()
    assert first_round != second_round

    tracker.confirmed([ReadState(second_round, index=9), ReadState(first_round, index=5)])
    tracker.applied(index=4)
    assert not first.done()

    tracker.applied(index=5)
    assert first.done()
    assert second.done()
    assert not later.done()

    tracker.applied(index=12)
    assert later.done()


async def test_confirmed_read_waits_only_for_apply() -> None:
    tracker = ReadTracker()
    waiter = make_waiter()
    tracker.add_confirmed(7, waiter)
    assert not tracker.queued

    tracker.applied(index=6)
    assert not waiter.done()

    tracker.applied(index=7)
    assert waiter.done()


async def test_dropped_round_fails_its_reads() -> None:
    tracker = ReadTracker()
    dropped = make_waiter()
    cancelled = make_waiter()
    tracker.add(dropped)
    tracker.add(cancelled)
    cancelled.cancel()
    context = tracker.start_round()
    tracker.dropped([context, 99], NotLeader("lost"))  # the unknown round 99 is ignored
    assert isinstance(dropped.exception(), NotLeader)

    # A late confirmation must not raise.
    tracker.confirmed([ReadState(context, index=1)])
    tracker.applied(index=1)


async def test_all_reads_fail_at_shutdown() -> None:
    tracker = ReadTracker()
    waiters = [make_waiter() for _ in range(3)]
    tracker.add(waiters[0])
    tracker.confirmed([ReadState(tracker.start_round(), index=100)])
    tracker.add(waiters[1])
    tracker.start_round()
    tracker.add(waiters[2])
    tracker.fail_all(ShuttingDown("over"))

    assert all(isinstance(waiter.exception(), ShuttingDown) for waiter in waiters)


# --- members and leaders ------------------------------------------------------------------------------------------


def make_node(name: str, store_id: int, address: str) -> Node:
    return Node(
        name=name,
        store_id=store_id,
        incarnation=1,
        role=NodeRole.VOTER,
        labels=(),
        kinds=("noop",),
        address=address,
        health=Health.UP,
        eligibility=Eligibility.READY,
        executing=(None,),
        changed_index=5,
    )


class RecordingPlanner:
    """A fake planner that records the term of each leadership and counts those that ended."""

    def __init__(self) -> None:
        self.terms: list[int] = []
        self.finished = 0
        self.next_plan_ms = self.wake_ms = 0

    def begin(self, term: int) -> None:
        self.terms.append(term)

    def end(self) -> None:
        self.finished += 1

    def plan(self, now_ms: int) -> tuple[()]:
        return ()

    def extra_commands(self, batch: object) -> tuple[()]:
        return ()

    def can_wait(self, commands: object) -> bool:
        return False

    def on_settled(self, commands: object, error: object) -> None: ...

    def stalled(self, stall_ms: int) -> None: ...


def test_leader_serves_after_applying_entry_of_its_term() -> None:
    planner = RecordingPlanner()
    leadership = LeadershipState(local_id=1)
    leadership.hooks = planner

    def is_serving_after(*, term: int, applied_term: int) -> bool:
        leadership.maybe_serve(term, applied_term)
        return leadership.is_serving

    assert not leadership.update(SoftState(Role.LEADER, leader=1))
    assert not is_serving_after(term=4, applied_term=3)
    assert is_serving_after(term=4, applied_term=4)
    assert is_serving_after(term=4, applied_term=4)  # must not begin a second leadership

    assert leadership.update(SoftState(Role.FOLLOWER, leader=2))
    assert not is_serving_after(term=5, applied_term=5)
    assert planner.terms == [4]
    assert planner.finished == 1


def test_member_address_follows_latest_registration() -> None:
    state = State()
    members = MemberDirectory(StateMachine(state), local_id=1)
    assert members.all() == ()
    assert members.by_store_id(1) is None
    state.members = (
        MemberRecord("n1", store_id=1, address="h:1", status=MemberStatus.VOTER),
        MemberRecord("n2", store_id=2, address="h:2", status=MemberStatus.LEARNER, promote=True, replaces=1),
    )
    assert [(member.name, member.address, member.voter) for member in members.all()] == [
        ("n1", "h:1", True),
        ("n2", "h:2", False),
    ]

    state.put_node(make_node("n1", store_id=1, address="h:9"))
    state.put_node(make_node("n2", store_id=77, address="h:evil"))
    assert [member.address for member in members.all()] == ["h:9", "h:2"], (
        "a registration with the name but another store does not change the address"
    )

    state.put_node(make_node("n1", store_id=1, address=""))
    n1 = members.by_name("n1")
    assert n1 is not None
    assert n1.address == "h:1"
    assert members.name_of(2) == "n2"
    assert members.name_of(3) == ""
    assert [member.name for member in members.all() if member.voter] == ["n1"]


async def test_leader_watch_reports_leader_change() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        local = structs.replace(follower.context.local, address="elsewhere:1")
        watch = MemberLeaderWatch(replace(follower.context, local=local))
        expected = (leader.name, f"127.0.0.1:{7000 + leader.store_id}")
        await eventually(lambda: watch.leader() == expected, timeout_s=10, what="the leader")
        assert await watch.changed(None) == expected

        waiting = asyncio.create_task(watch.changed(expected))
        cluster.network.isolate(leader.store_id)
        new_leader = await cluster.leader(exclude=leader.store_id)
        assert await asyncio.wait_for(waiting, timeout=20) != expected
        await eventually(lambda: watch.leader() not in (None, expected), timeout_s=10, what="the new leader")
        current = watch.leader()
        assert current is not None
        name, _ = current
        assert name == new_leader.name


# --- change feed --------------------------------------------------------------------------------------------------


def make_node_change(index: int, name: str = "n1") -> NodeChanged:
    return NodeChanged(
        index, time_ms=1, change=NodeChange.UP, node=make_node(name, store_id=1, address="h:1")
    )


def make_task_change(index: int, task_id: int) -> TaskChanged:
    task = Task(
        id=task_id,
        spec=TaskSpec("noop"),
        state=TaskState.PENDING,
        job_id=None,
        array_index=None,
        request_id="r",
        submitted_at_ms=1,
        not_before_ms=0,
        attempts=(),
        failures=0,
        crashes=0,
        uncharged_attempts=0,
        result=None,
        reason=None,
        finished_at_ms=0,
        changed_index=1,
    )
    return TaskChanged(index, time_ms=1, change=TaskChange.SUBMITTED, task=task)


def read_indexes(feed: ChangeFeed, from_index: int, limit: int = 100) -> list[int]:
    return [change.index for change in feed.page(from_index, limit).changes]


def test_page_contains_whole_entries_from_start_index() -> None:
    feed = ChangeFeed()
    for index in (3, 5, 9):
        feed.on_effects(index, [make_node_change(index), make_node_change(index, "n2")])
    feed.on_effects(
        11,
        [
            SlotFreed(
                index=11, node="n1", incarnation=1, slot=0, task_id=1, token=FencingToken(epoch=1, counter=1)
            )
        ],
    )
    assert feed.next_index == 10, "entries without watched changes do not count"

    assert read_indexes(feed, from_index=1) == [3, 3, 5, 5, 9, 9]
    assert read_indexes(feed, from_index=4) == [5, 5, 9, 9]

    # The limit never splits an entry.
    page = feed.page(from_index=1, limit=1)
    assert [change.index for change in page.changes] == [3, 3]
    assert page.next_index == 4
    assert not page.gap
    assert read_indexes(feed, page.next_index, limit=3) == [5, 5, 9, 9]

    # Pages past the end are empty.
    assert feed.page(from_index=10, limit=5) == replace(page, changes=(), next_index=10)
    assert feed.page(from_index=1 << 63, limit=5).next_index == 1 << 63


def test_page_reports_gap_after_eviction() -> None:
    feed = ChangeFeed(max_changes=3)
    for index in range(1, 7):
        feed.on_effects(index, [make_node_change(index)])
    page = feed.page(from_index=2, limit=100)
    assert [change.index for change in page.changes] == [4, 5, 6]
    assert page.gap
    assert not feed.page(from_index=4, limit=100).gap

    feed.on_effects(7, [make_node_change(7) for _ in range(10)])
    assert read_indexes(feed, from_index=1) == [7] * 10, (
        "all changes of the last entry are kept, whatever their size"
    )


def test_change_feed_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.node.change_feed.MAX_BYTES", 100_000)
    feed = ChangeFeed()
    for index in range(1, 7):
        task = make_task_change(index, index).task
        finished = structs.replace(task, finished_at_ms=1, result=bytes(40_000))
        feed.on_effects(index, [TaskChanged(index, time_ms=1, change=TaskChange.SUCCEEDED, task=finished)])
    assert read_indexes(feed, from_index=1) == [5, 6]


async def test_subscriber_wakes_only_for_its_topics() -> None:
    feed = ChangeFeed()
    with feed.subscribe((task_topic(1), task_topic(2))) as subscription:
        waiting = asyncio.create_task(subscription.changed())
        await asyncio.sleep(0)
        feed.on_effects(3, [make_node_change(3)])
        feed.on_effects(4, [make_task_change(index=4, task_id=7)])
        await asyncio.sleep(0)
        assert not waiting.done()

        feed.on_effects(6, [make_task_change(index=6, task_id=2)])
        feed.on_effects(7, [make_task_change(index=7, task_id=1)])
        assert await asyncio.wait_for(waiting, timeout=30) == 6, "the index of the first matching change"

        waiting = asyncio.create_task(subscription.changed())
        await asyncio.sleep(0)
        feed.reset(20)
        index = await asyncio.wait_for(waiting, timeout=30)
        assert feed.page(index, limit=5).gap
