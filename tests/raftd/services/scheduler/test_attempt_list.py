"""Tests for the compact attempt listing.

A response has one list per column. Node and task names are positions in a string table, which each response extends
with ``new_strings``.
"""

from __future__ import annotations

import pytest

from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import NodeLost
from raftd.scheduler.state.model import AttemptOutcome
from raftd.services.scheduler import attempt_list
from raftd.services.scheduler.attempt_list import list_attempts
from tests.raftd.scheduler.world import SchedulerWorld


async def list_responses(world: SchedulerWorld) -> list[pb.ListAttemptsResponse]:
    return [message async for message in list_attempts(world.state)]


async def test_lists_every_started_attempt() -> None:
    world = SchedulerWorld(["n1", "n2"])
    first = world.submit_array(2).first_task_id
    second = first + 1
    world.submit()  # stays pending, so it has no attempt to list
    start_ms = world.now_ms
    world.occupy(first, "n1")
    world.occupy(second, "n2")

    # n2 is lost. The attempt on n1 keeps running, so its finish time and outcome stay 0.
    world.advance(100)
    last_contact_ms = world.now_ms
    world.advance(6_000)
    world.propose(NodeLost("n2", incarnation=1, last_contact_ms=last_contact_ms))

    (message,) = await list_responses(world)
    strings = list(message.new_strings)
    assert list(message.task_ids) == [first, second]
    assert [strings[position] for position in message.nodes] == ["n1", "n2"]
    assert [strings[position] for position in message.names] == [world.task(first).spec.kind] * 2
    assert list(message.started_at_ms) == [world.state.wall_clock.wall_ms(start_ms)] * 2
    assert list(message.finished_at_ms) == [0, world.state.wall_clock.wall_ms(last_contact_ms)]
    assert list(message.outcomes) == [0, AttemptOutcome.LOST]
    assert list(message.array_indexes) == [world.task(task_id).array_index for task_id in (first, second)]
    assert list(message.job_ids) == [world.task(first).job_id] * 2
    assert message.next_index == world.state.applied_index + 1


async def test_long_list_is_chunked_and_strings_are_sent_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt_list, "ATTEMPTS_PER_MESSAGE", 1)
    world = SchedulerWorld(["n1"])
    first = world.submit_array(300).first_task_id  # the state stores 256 tasks in one chunk
    last = first + 299
    for task_id in (first, last):
        world.run(task_id)

    # A response can end only between chunks. The final one carries the remainder, which is empty here.
    responses = await list_responses(world)
    assert [list(response.task_ids) for response in responses] == [[first], [last], []]
    assert [list(response.new_strings) for response in responses] == [["n1", world.task(1).spec.kind], [], []]
