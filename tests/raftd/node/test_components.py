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

    elapsed = 0
    date = NOON_MS

    def monotonic_ms(self) -> int:
        return self.elapsed

    def wall_ms(self) -> int:
        return self.date


# --- clock --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("jump_ms", [2 * HOUR_MS, -2 * HOUR_MS, -NOON_MS])
def test_cluster_time_is_elapsed_time_and_does_not_depend_on_the_wall_clock(jump_ms: int) -> None:
    clock = ManualClock()
    cluster = ClusterClock(clock)
    first = cluster.now_ms()
    clock.date += jump_ms
    assert cluster.now_ms() == first
    clock.elapsed += 500
    assert cluster.now_ms() == first + 500


def test_a_new_leader_continues_from_the_time_in_the_last_entry() -> None:
    clock = ManualClock()
    cluster = ClusterClock(clock)
    cluster.observe(7_000)
    clock.elapsed += 10
    assert cluster.now_ms() == 7_010
    cluster.observe(7_020)
    assert cluster.now_ms() == 7_020


@pytest.mark.parametrize("written_after_ms", [1, 10, 2_999])
def test_an_entry_that_is_applied_late_does_not_set_the_clock_back(written_after_ms: int) -> None:
    """A new leader commits an entry that the old one wrote seconds ago."""
    clock = ManualClock()
    cluster = ClusterClock(clock)
    cluster.observe(7_000)
    clock.elapsed += 3_000
    cluster.observe(7_000 + written_after_ms)
    assert cluster.now_ms() == 10_000


def test_the_time_without_a_cluster_does_not_count() -> None:
    """A node that starts an hour before the others must not be an hour ahead of them."""
    clock = ManualClock()
    cluster = ClusterClock(clock)
    cluster.observe(7_000)
    clock.elapsed += HOUR_MS
    cluster.start()
    assert cluster.now_ms() == 7_000
    clock.elapsed += HOUR_MS
    cluster.start()
    assert cluster.now_ms() == 7_000 + HOUR_MS, (
        "the cluster has run since then, with this leader or another one"
    )


# --- proposals ----------------------------------------------------------------------------------------------------


def make_proposal(*, commands: int = 1, size_bytes: int = 10, expires_at: float = 100) -> Proposal:
    done: asyncio.Future[tuple[Reply, ...]] = asyncio.get_running_loop().create_future()
    return Proposal(tuple(Cancel(task_id=1) for _ in range(commands)), size_bytes, expires_at, done)


def vacate_proposal(*, commands: int = 1) -> Proposal:
    proposal = make_proposal()
    vacate = Vacate(1, 1, FencingToken(1, 1), AttemptOutcome.SUCCEEDED)
    return replace(proposal, commands=(vacate,) * commands)


async def test_batches_are_limited_in_bytes_and_commands_but_never_empty() -> None:
    book = ProposalTracker()
    for size in (MAX_BATCH_BYTES * 2, MAX_BATCH_BYTES - 10, 10, 1):
        book.add(make_proposal(size_bytes=size))
    assert [len(book.dequeue(0)) for _ in range(4)] == [1, 2, 1, 0]
    for commands in (MAX_CLIENT_COMMANDS - 1, 1, 1, MAX_CLIENT_COMMANDS + 1, 1):
        book.add(make_proposal(commands=commands))
    assert [len(book.dequeue(0)) for _ in range(5)] == [2, 1, 1, 1, 0]
    for commands in (MAX_INTERNAL_COMMANDS - 1, 1, 1):
        book.add(vacate_proposal(commands=commands))
    assert [len(book.dequeue(0)) for _ in range(3)] == [2, 1, 0]


async def test_each_merged_submission_counts_towards_the_limit_of_an_entry() -> None:
    book = ProposalTracker()
    for _ in range(3):
        proposal = make_proposal()
        proposal.commands = tuple(merge_submits(numbered_submissions(MAX_CLIENT_COMMANDS // 2)))
        book.add(proposal)
    assert [len(book.dequeue(0)) for _ in range(3)] == [2, 1, 0]


async def test_each_entry_takes_some_ends_and_some_commands_of_clients() -> None:
    book = ProposalTracker()
    flood = [make_proposal(commands=MAX_CLIENT_COMMANDS) for _ in range(100)]
    ends = [vacate_proposal(commands=MAX_INTERNAL_COMMANDS) for _ in range(100)]
    for proposal in flood + ends:
        book.add(proposal)
    assert [book.dequeue(0) for _ in flood] == [list(pair) for pair in zip(ends, flood, strict=True)]


@pytest.mark.parametrize("clients_flood", [False, True])
async def test_a_backlog_stays_in_its_queue_so_that_the_other_queue_can_overtake_it(
    clients_flood: bool,
) -> None:
    book = ProposalTracker()
    many, other = (make_proposal, vacate_proposal()) if clients_flood else (vacate_proposal, make_proposal())
    flood = [many(commands=100) for _ in range(100)]
    for proposal in flood:
        book.add(proposal)
    index = 0
    while book.is_due(0):
        book.appended(index := index + 1, 1, book.dequeue(0))
    assert 1 < index < 5
    book.add(other)
    assert book.is_due(0)
    assert book.dequeue(0) == [other]
    book.applied(1, 1, ())
    assert book.dequeue(0)[0] is next(one for one in flood if not one.appended)
    book.appended(index + 1, 1, flood[50:])
    assert not book.is_due(0)
    book.fail_appended(OutcomeUnknown("lost"))
    assert book.is_due(0), "the entries of an earlier term do not count"


async def test_a_plan_never_overtakes_an_end_whatever_commands_it_has() -> None:
    book = ProposalTracker()
    queued = [
        vacate_proposal(commands=MAX_INTERNAL_COMMANDS),
        vacate_proposal(),
        replace(make_proposal(), internal=True),
    ]
    for proposal in queued:
        book.add(proposal)
    assert book.dequeue(0) + book.dequeue(0) == queued


async def test_the_queue_for_client_proposals_is_limited_and_the_error_names_the_limit() -> None:
    book = ProposalTracker()
    part = MAX_QUEUED_BYTES // 4
    queued = [make_proposal(size_bytes=part) for _ in range(4)]
    for proposal in queued:
        book.add(proposal)
    with pytest.raises(TooManyUncommitted, match=str(MAX_QUEUED_BYTES)) as refused:
        book.add(make_proposal(size_bytes=part))
    assert refused.value.retryable
    end = vacate_proposal()
    book.add(end)
    assert book.dequeue(0) == [end]
    assert book.dequeue(0) == queued[:1]
    book.add(make_proposal(size_bytes=part))
    book.reject_clients(TooManyUncommitted("full"))
    assert isinstance(queued[1].done.exception(), TooManyUncommitted)
    for proposal in [make_proposal(size_bytes=part) for _ in range(4)]:
        book.add(proposal)


async def test_expired_and_cancelled_proposals_are_skipped() -> None:
    book = ProposalTracker()
    late, gone, kept = make_proposal(expires_at=1), make_proposal(), make_proposal()
    for proposal in (late, gone, kept):
        book.add(proposal)
    gone.done.cancel()
    assert book.dequeue(now=2) == [kept]
    assert isinstance(late.done.exception(), DeadlineExceeded)
    assert not len(book)


async def test_each_caller_gets_its_own_replies_from_a_shared_entry() -> None:
    book = ProposalTracker()
    first, gone, last = make_proposal(commands=2), make_proposal(), make_proposal()
    book.appended(7, 3, [first, gone, last])
    gone.done.cancel()
    replies = tuple(Affected(number, None) for number in range(4))
    book.applied(7, 3, replies)
    assert first.done.result() == replies[:2]
    assert last.done.result() == replies[3:]
    book.applied(7, 3, replies)  # a second call for the same index has no effect


async def test_a_proposal_fails_if_another_leaders_entry_replaced_it() -> None:
    book = ProposalTracker()
    proposal = make_proposal()
    book.appended(7, 3, [proposal])
    book.applied(6, 3, ())
    assert not proposal.done.done()
    book.applied(7, 4, ())
    assert isinstance(proposal.done.exception(), NotLeader)


async def test_appended_and_queued_proposals_fail_with_different_errors() -> None:
    book = ProposalTracker()
    queued, appended = make_proposal(), make_proposal()
    book.add(queued)
    book.appended(7, 3, [appended])
    book.fail_appended(OutcomeUnknown("lost"))
    book.fail_queued(NotLeader("lost"))
    assert appended.appended
    assert not queued.appended
    assert isinstance(appended.done.exception(), OutcomeUnknown)
    assert isinstance(queued.done.exception(), NotLeader)
    book.applied(7, 3, (Affected(1, None),))


# --- reads --------------------------------------------------------------------------------------------------------


def make_waiter() -> Waiter:
    return asyncio.get_running_loop().create_future()


async def test_queued_reads_share_a_round_and_wait_for_their_index() -> None:
    book = ReadTracker()
    first, second, later = make_waiter(), make_waiter(), make_waiter()
    book.add(first)
    book.add(second)
    one = book.start_round()
    assert not book.queued
    book.add(later)
    two = book.start_round()
    assert one != two
    book.confirmed([ReadState(two, 9), ReadState(one, 5)])
    book.applied(4)
    assert not first.done()
    book.applied(5)
    assert first.done()
    assert second.done()
    assert not later.done()
    book.applied(12)
    assert later.done()


async def test_a_read_that_the_leader_confirmed_waits_only_for_its_index() -> None:
    book = ReadTracker()
    waiter = make_waiter()
    book.add_confirmed(7, waiter)
    assert not book.queued
    book.applied(6)
    assert not waiter.done()
    book.applied(7)
    assert waiter.done()


async def test_reads_of_a_dropped_round_fail_and_unknown_rounds_are_ignored() -> None:
    book = ReadTracker()
    dropped, gone = make_waiter(), make_waiter()
    book.add(dropped)
    book.add(gone)
    gone.cancel()
    context = book.start_round()
    book.dropped([context, 99], NotLeader("lost"))
    assert isinstance(dropped.exception(), NotLeader)
    book.confirmed([ReadState(context, 1)])
    book.applied(1)


async def test_all_reads_fail_at_shutdown() -> None:
    book = ReadTracker()
    waiters = [make_waiter() for _ in range(3)]
    book.add(waiters[0])
    book.confirmed([ReadState(book.start_round(), 100)])
    book.add(waiters[1])
    book.start_round()
    book.add(waiters[2])
    book.fail_all(ShuttingDown("over"))
    assert all(isinstance(waiter.exception(), ShuttingDown) for waiter in waiters)


# --- members and leaders ------------------------------------------------------------------------------------------


def make_node(name: str, store_id: int, address: str) -> Node:
    return Node(
        name, store_id, 1, NodeRole.VOTER, (), ("noop",), address, Health.UP, Eligibility.READY, (None,), 5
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


def test_a_leader_serves_after_the_first_entry_of_its_term_is_applied() -> None:
    reigns = RecordingPlanner()
    leadership = LeadershipState(1)
    leadership.hooks = reigns
    assert not leadership.update(SoftState(Role.LEADER, 1))
    serves = []
    for applied_term in (3, 4, 4):
        leadership.maybe_serve(4, applied_term)
        serves.append(leadership.is_serving)
    assert leadership.update(SoftState(Role.FOLLOWER, 2))
    leadership.maybe_serve(5, applied_term=5)
    serves.append(leadership.is_serving)
    assert serves == [False, True, True, False]
    assert (reigns.terms, reigns.finished) == ([4], 1)


def test_a_member_has_the_address_with_which_it_last_registered() -> None:
    state = State()
    members = MemberDirectory(StateMachine(state), 1)
    assert members.all() == ()
    assert members.by_store_id(1) is None
    state.members = (
        MemberRecord("n1", 1, "h:1", MemberStatus.VOTER),
        MemberRecord("n2", 2, "h:2", MemberStatus.LEARNER, promote=True, replaces=1),
    )
    assert [(m.name, m.address, m.voter) for m in members.all()] == [
        ("n1", "h:1", True),
        ("n2", "h:2", False),
    ]
    state.put_node(make_node("n1", 1, "h:9"))
    state.put_node(make_node("n2", 77, "h:evil"))
    assert [m.address for m in members.all()] == ["h:9", "h:2"], (
        "a registration with the name but another store does not change the address"
    )
    state.put_node(make_node("n1", 1, ""))
    found = members.by_name("n1")
    assert found is not None
    assert found.address == "h:1"
    assert (members.name_of(2), members.name_of(3)) == ("n2", "")
    assert [m.name for m in members.all() if m.voter] == ["n1"]


async def test_the_leader_watch_reports_the_next_leader() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        local = structs.replace(follower.parts.local, address="elsewhere:1")
        leaders = MemberLeaderWatch(replace(follower.parts, local=local))
        expected = (leader.name, f"127.0.0.1:{7000 + leader.store_id}")
        await eventually(lambda: leaders.leader() == expected, 10, "the leader is known")
        assert await leaders.changed(None) == expected
        waiting = asyncio.create_task(leaders.changed(expected))
        cluster.wire.isolate(leader.store_id)
        new = await cluster.leader(exclude=leader.store_id)
        assert await asyncio.wait_for(waiting, 20) != expected
        await eventually(lambda: leaders.leader() not in (None, expected), 10, "the new leader is known")
        found = leaders.leader()
        assert found is not None
        assert found[0] == new.name


# --- history ------------------------------------------------------------------------------------------------------


def node_change(index: int, name: str = "n1") -> NodeChanged:
    return NodeChanged(index, 1, NodeChange.UP, make_node(name, 1, "h:1"))


def task_change(index: int, task_id: int) -> TaskChanged:
    task = Task(
        task_id, TaskSpec("noop"), TaskState.PENDING, None, None, "r", 1, 0, (), 0, 0, 0, None, None, 0, 1
    )
    return TaskChanged(index, 1, TaskChange.SUBMITTED, task)


def indices(history: ChangeFeed, from_index: int, limit: int = 100) -> list[int]:
    return [change.index for change in history.page(from_index, limit).changes]


def test_a_page_begins_at_its_index_and_has_only_whole_entries() -> None:
    history = ChangeFeed()
    for index in (3, 5, 9):
        history.on_effects(index, [node_change(index), node_change(index, "n2")])
    history.on_effects(11, [SlotFreed(11, "n1", 1, 0, 1, FencingToken(1, 1))])
    assert history.next_index == 10, "entries without watched changes do not count"
    assert indices(history, 1) == [3, 3, 5, 5, 9, 9]
    assert indices(history, 4) == [5, 5, 9, 9]
    page = history.page(1, 1)
    assert ([change.index for change in page.changes], page.next_index, page.gap) == ([3, 3], 4, False)
    assert indices(history, page.next_index, 3) == [5, 5, 9, 9]
    assert history.page(10, 5) == replace(page, changes=(), next_index=10)
    assert history.page(1 << 63, 5).next_index == 1 << 63


def test_a_page_reports_a_gap_if_older_changes_were_dropped() -> None:
    history = ChangeFeed(max_changes=3)
    for index in range(1, 7):
        history.on_effects(index, [node_change(index)])
    page = history.page(2, 100)
    assert ([change.index for change in page.changes], page.gap) == ([4, 5, 6], True)
    assert not history.page(4, 100).gap
    history.on_effects(7, [node_change(7) for _ in range(10)])
    assert indices(history, 1) == [7] * 10, "all changes of the last entry are kept, whatever their size"


def test_the_changes_do_not_keep_large_tasks_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.node.change_feed.MAX_BYTES", 100_000)
    history = ChangeFeed()
    for index in range(1, 7):
        task = task_change(index, index).task
        finished = structs.replace(task, finished_at_ms=1, result=bytes(40_000))
        history.on_effects(index, [TaskChanged(index, 1, TaskChange.SUCCEEDED, finished)])
    assert indices(history, 1) == [5, 6]


async def test_a_follower_wakes_only_for_its_subjects() -> None:
    history = ChangeFeed()
    with history.subscribe((task_topic(1), task_topic(2))) as follower:
        waiting = asyncio.create_task(follower.changed())
        await asyncio.sleep(0)
        history.on_effects(3, [node_change(3)])
        history.on_effects(4, [task_change(4, 7)])
        await asyncio.sleep(0)
        assert not waiting.done()
        history.on_effects(6, [task_change(6, 2)])
        history.on_effects(7, [task_change(7, 1)])
        assert await asyncio.wait_for(waiting, 30) == 6, "the changes are read from the first one on"
        waiting = asyncio.create_task(follower.changed())
        await asyncio.sleep(0)
        history.reset(20)
        assert history.page(await asyncio.wait_for(waiting, 30), 5).gap
