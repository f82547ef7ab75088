"""Tests for `ReadTracker`, which holds linearizable reads until they are safe to serve.

A read is queued, joins a heartbeat round, is confirmed with a log index, and completes once that index is applied.
"""

from __future__ import annotations

import asyncio

from raftd.errors import NotLeader, ShuttingDown
from raftd.node.proposals import (
    ReadTracker,
    Waiter,
)
from raftd.raft.ready import ReadState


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
    confirmed = make_waiter()
    in_round = make_waiter()
    queued = make_waiter()
    tracker.add(confirmed)
    tracker.confirmed([ReadState(tracker.start_round(), index=100)])
    tracker.add(in_round)
    tracker.start_round()
    tracker.add(queued)
    tracker.fail_all(ShuttingDown("over"))

    assert all(isinstance(waiter.exception(), ShuttingDown) for waiter in (confirmed, in_round, queued))
