"""`QueueCore` batches submissions, and resends them until each has exactly one outcome."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from raftctl.client.models import Accepted
from raftctl.client.submit.batches import MAX_BATCH_SIZE
from raftctl.client.submit.queue import OVERLOAD_BACKOFF_S, QueueCore, Request
from raftd import errors
from raftd.pb import scheduler_pb2 as pb

ACCEPTED = Accepted("", "t1", "", (), duplicate=False, note="")


@pytest.fixture
def core() -> QueueCore:
    return QueueCore(jitter=lambda: 1.0)


def add(core: QueueCore, request_id: str) -> Request:
    future: Any = None  # the core never uses it
    core.add(request := Request(future, pb.Submission(request_id=request_id)))
    return request


def send(core: QueueCore, now_s: float = 0.0) -> list[str]:
    """Return the request ids in the next batch."""
    message = core.next_batch(now_s)
    return [] if message is None else [submission.request_id for submission in message.submit.submissions]


def test_requests_are_batched_while_response_is_outstanding(core: QueueCore) -> None:
    add(core, "a")
    assert send(core) == ["a"]

    abandoned, _, _ = (add(core, request_id) for request_id in "bcd")
    core.remove(abandoned)
    assert send(core) == []

    core.on_replies([errors.QueueFull("full")], 0.0)  # any response releases the next batch
    assert send(core) == ["c", "d"]


def test_requests_beyond_batch_limit_wait_for_next_batch(core: QueueCore) -> None:
    for number in range(MAX_BATCH_SIZE + 1):
        add(core, str(number))
    assert len(send(core)) == MAX_BATCH_SIZE
    core.on_replies([ACCEPTED] * MAX_BATCH_SIZE, 0.0)
    assert send(core) == [str(MAX_BATCH_SIZE)]


def test_request_fails_if_queue_is_full(core: QueueCore) -> None:
    """Unlike for a call, the caller decides whether to retry."""
    request, error = add(core, "a"), errors.QueueFull("full")
    send(core)
    assert core.on_replies([error], 0.0) == [(request, error)]


def test_reconnect_resends_requests_unless_abandoned(core: QueueCore) -> None:
    abandoned, _ = add(core, "a"), add(core, "b")
    assert send(core) == ["a", "b"]

    core.on_disconnected()
    core.remove(abandoned)
    assert send(core) == ["b"]


def test_overloaded_leader_triggers_backoff(core: QueueCore) -> None:
    add(core, "a")
    send(core)

    assert core.on_replies([errors.Overloaded("busy")], 0.0) == []
    assert isinstance(core.last_error, errors.Overloaded)
    assert send(core) == []
    assert send(core, OVERLOAD_BACKOFF_S) == ["a"]


def test_every_request_finishes_exactly_once_in_any_interleaving(core: QueueCore) -> None:
    rng, outcomes = Random(0), Counter[Request]()
    requests: list[Request] = []
    batch: list[str] = []
    now_s = 0.0
    while len(requests) < 500 or core.requests:
        event = rng.choice(["add", "disconnect", "overload", "accept"])
        if event == "add":
            requests.append(add(core, str(len(requests))))
        elif event == "disconnect":
            core.on_disconnected()
            batch = []
        elif batch:
            outcome = ACCEPTED if event == "accept" else errors.Overloaded("busy")
            outcomes.update(request for request, _ in core.on_replies([outcome] * len(batch), now_s))
            batch = []
        now_s += rng.choice([0, OVERLOAD_BACKOFF_S])
        batch += send(core, now_s)
    assert outcomes == Counter(requests)
