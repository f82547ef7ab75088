"""Tests for `ProposalTracker`, which batches proposals into log entries and delivers their replies.

Client commands and internal commands, such as Vacate, have separate queues. `dequeue` builds one entry from both,
internal commands first. A queue pauses while too many of its commands are appended but not yet applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftd.errors import DeadlineExceeded, NotLeader, OutcomeUnknown, TooManyUncommitted
from raftd.node.proposals import (
    MAX_BATCH_BYTES,
    MAX_CLIENT_COMMANDS,
    MAX_INTERNAL_COMMANDS,
    MAX_QUEUED_BYTES,
    Proposal,
    ProposalTracker,
)
from raftd.scheduler.rules.submit_batching import merge_submits
from raftd.scheduler.state.commands import Cancel, Vacate
from raftd.scheduler.state.model import (
    AttemptOutcome,
)
from raftd.scheduler.state.replies import (
    Affected,
    Reply,
)
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.rules.submissions import numbered_submissions


def make_proposal(*, commands: int = 1, size_bytes: int = 10, expires_at: float = 100) -> Proposal:
    """Return a proposal for the client queue."""
    done: asyncio.Future[tuple[Reply, ...]] = asyncio.get_running_loop().create_future()
    return Proposal(tuple(Cancel(task_id=1) for _ in range(commands)), size_bytes, expires_at, done)


def make_vacate_proposal(*, commands: int = 1) -> Proposal:
    """Return a proposal for the internal queue."""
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
    # The oversized proposal goes alone, and the next two fill a batch exactly.
    assert drain_batch_sizes(tracker) == [1, 2, 1]


async def test_batches_respect_client_command_limit() -> None:
    tracker = ProposalTracker()
    for commands in (MAX_CLIENT_COMMANDS - 1, 1, 1, MAX_CLIENT_COMMANDS + 1, 1):
        tracker.add(make_proposal(commands=commands))
    # The first two fill a batch exactly. The oversized one shares a batch with neither neighbour.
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


MakeProposal = Callable[..., Proposal]


def flood_until_paused(tracker: ProposalTracker, make: MakeProposal) -> list[Proposal]:
    """Flood one queue, append entries 1, 2, ... until it pauses, and return the proposals still queued."""
    flood = [make(commands=100) for _ in range(100)]
    for proposal in flood:
        tracker.add(proposal)
    index = 0
    while tracker.is_due(now=0):
        index += 1
        tracker.appended(index, term=1, proposals=tracker.dequeue(now=0))
    assert 1 < index < 5, "only a few entries should be unapplied at a time"
    return [proposal for proposal in flood if not proposal.appended]


@pytest.mark.parametrize(
    ("make_flood", "make_other"),
    [(make_proposal, make_vacate_proposal), (make_vacate_proposal, make_proposal)],
    ids=["client backlog", "internal backlog"],
)
async def test_backlog_in_one_queue_does_not_block_the_other(
    make_flood: MakeProposal, make_other: MakeProposal
) -> None:
    tracker = ProposalTracker()
    flood_until_paused(tracker, make_flood)
    other = make_other()
    tracker.add(other)
    assert tracker.is_due(now=0)
    assert tracker.dequeue(now=0) == [other]


@pytest.mark.parametrize("make", [make_proposal, make_vacate_proposal])
async def test_paused_queue_resumes_when_entry_is_applied(make: MakeProposal) -> None:
    tracker = ProposalTracker()
    queued = flood_until_paused(tracker, make)
    tracker.applied(index=1, term=1, replies=())
    assert tracker.dequeue(now=0)[0] is queued[0]


@pytest.mark.parametrize("make", [make_proposal, make_vacate_proposal])
async def test_paused_queue_resumes_when_appended_proposals_fail(make: MakeProposal) -> None:
    tracker = ProposalTracker()
    flood_until_paused(tracker, make)
    tracker.fail_appended(OutcomeUnknown("lost"))
    assert tracker.is_due(now=0)


async def test_plan_never_overtakes_vacate() -> None:
    """If a planned NodeLost overtook that node's Vacate, the finished task would run again."""
    tracker = ProposalTracker()
    queued = [
        make_vacate_proposal(commands=MAX_INTERNAL_COMMANDS),  # fills the first batch
        make_vacate_proposal(),
        replace(make_proposal(), internal=True),  # a plan is internal, whatever its commands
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
