"""Sends submissions on a ``Run`` stream, in batches, and resends them until they are accepted or rejected."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile

from msgspec import Struct

from raftctl.client import wire
from raftctl.client.models import Accepted
from raftctl.client.routing.rpc_errors import select_error
from raftctl.client.routing.run_stream import RunStream
from raftctl.client.routing.sender import Sender
from raftctl.client.submit.batches import RequestBudget
from raftctl.client.submit.request_ids import set_request_age
from raftd import errors
from raftd.pb import scheduler_pb2 as pb

OVERLOAD_BACKOFF_S = 1.0  # before jitter
MIN_EXPIRY_INTERVAL_S = 0.02  # between scans for timed-out requests


class Request(Struct, eq=False):
    """A task or job array submission.

    Attributes:
        future: resolves to the ids or the rejection, or to None at `deadline_s`.
    """

    future: asyncio.Future[Accepted | Exception | None]
    submission: pb.Submission
    deadline_s: float = math.inf

    def resolve(self, outcome: Accepted | Exception | None) -> None:
        """Wake the caller, unless it has stopped waiting."""
        if not self.future.done():
            self.future.set_result(outcome)


class QueueCore:
    """Sans-I/O batching. Requests accumulate while a batch is outstanding, so a thousand cost little more than one.

    Args:
        jitter: returns a random backoff factor, to avoid a thundering herd on an overloaded leader.

    Attributes:
        requests: the unfinished requests, as an ordered set.
        last_error: the most informative reason why they are stalled, or None after a response.
        send_at_s: when the backoff after an overload ends.
    """

    def __init__(self, jitter: Callable[[], float]) -> None:
        self._jitter = jitter
        self.requests: dict[Request, None] = {}
        self.last_error: errors.RaftdError | None = None
        self.send_at_s = 0.0
        self._sent: list[Request] = []  # the one unacknowledged batch

    def add(self, request: Request) -> None:
        """Queue a request."""
        if not self.requests:
            self.last_error = None
        self.requests[request] = None

    def remove(self, request: Request) -> None:
        """Remove a request, if it is still queued."""
        self.requests.pop(request, None)

    def next_batch(self, now_s: float) -> pb.RunRequest | None:
        """Return the message to send now, if any."""
        if self._sent or not self.requests or now_s < self.send_at_s:
            return None
        budget, message = RequestBudget(), pb.RunRequest(correlation_id=1)
        self._sent = list(takewhile(lambda request: budget.try_add(request.submission), self.requests))
        for request in self._sent:
            set_request_age(request.submission)
            message.submit.submissions.append(request.submission)
        return message

    def on_disconnected(self) -> None:
        """Resend the outstanding batch. The cluster deduplicates it by its request ids."""
        self._sent = []

    def on_replies(
        self, outcomes: Sequence[Accepted | Exception], now_s: float
    ) -> list[tuple[Request, Accepted | Exception]]:
        """Handle the outstanding batch's outcomes. Return the finished requests, or none after an overload."""
        sent, self._sent = self._sent, []
        if type(outcomes[0]) is errors.Overloaded:  # unlike its subclass, this rejects the whole batch
            self.last_error = outcomes[0]
            self.send_at_s = now_s + OVERLOAD_BACKOFF_S * self._jitter()
            return []
        self.last_error = None
        for request in sent:
            self.remove(request)
        return list(zip(sent, outcomes, strict=True))


class SubmitQueue:
    """Connects a `QueueCore` to the cluster and the clock. Implements `StreamObserver`."""

    def __init__(self, sender: Sender) -> None:
        self._core = QueueCore(lambda: random.uniform(0.5, 1.5))
        self._stream = RunStream(sender, self)
        self._is_send_scheduled = False
        self._expiry_timer: asyncio.TimerHandle | None = None  # runs `_expire` at `_expiry_s`
        self._expiry_s = math.inf

    async def submit(
        self, submissions: Iterable[pb.Submission], timeout_s: float
    ) -> list[Accepted | Exception]:
        """Submit tasks and job arrays. Return the ids or the rejection for each.

        Raises:
            Overloaded, Unavailable: the timeout expired.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        requests = []
        for submission in submissions:
            requests.append(request := Request(loop.create_future(), submission, deadline_s))
            self._core.add(request)
        if deadline_s < self._expiry_s:
            self._expire_at(deadline_s)
        # One response wakes many callers, which often submit again. Defer sending to the next loop iteration, or the
        # first new request would go out alone and hold up the rest for a round trip.
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            loop.call_soon(self._run_scheduled_send)
        outcomes: list[Accepted | Exception] = []
        try:
            for request in requests:
                if (outcome := await request.future) is None:
                    error = self._core.last_error or errors.NodeUnreachable("no node responded in time")
                    if outcomes or (len(requests) > 1 and self._core.last_error is None):
                        note = f"some of the {len(requests)} submissions may have been accepted"
                        raise errors.OutcomeUnknown(f"{error.message}; {note}")
                    raise error
                outcomes.append(outcome)
        except BaseException:
            for request in requests:
                self._core.remove(request)
            raise
        return outcomes

    async def close(self) -> None:
        """Fail the unfinished requests, and close the stream."""
        if stopped := self._stop(errors.ClientClosed("the client was closed before the cluster responded")):
            await asyncio.wait(stopped)

    def _run_scheduled_send(self) -> None:
        self._is_send_scheduled = False
        self.send()

    def _expire_at(self, at_s: float) -> None:
        """Set the timer that all requests share. Per-request timers would be a fifth of a submission's cost."""
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_s = at_s
        self._expiry_timer = (
            asyncio.get_running_loop().call_at(at_s, self._expire) if at_s < math.inf else None
        )

    def _expire(self) -> None:
        """Wake the callers whose deadline has passed."""
        now_s, next_s = asyncio.get_running_loop().time(), math.inf
        for request in self._core.requests:
            if request.deadline_s > now_s:
                next_s = min(next_s, request.deadline_s)
            else:
                request.resolve(None)
        self._expire_at(max(next_s, now_s + MIN_EXPIRY_INTERVAL_S))

    def _stop(self, error: Exception) -> list[asyncio.Task[None]]:
        for request in self._core.requests:
            request.resolve(error)
        self._core.requests.clear()
        self._expire_at(math.inf)
        return self._stream.stop()

    # --- stream events ------------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """See `StreamObserver`."""
        return not self._core.requests

    def send(self) -> None:
        """See `StreamObserver`."""
        try:
            now_s = asyncio.get_running_loop().time()
            if self._stream.is_writable and (message := self._core.next_batch(now_s)) is not None:
                self._stream.write(message)
        except Exception as error:  # in a callback, asyncio would only log it, and the callers would time out
            self._stop(error)
        if self._core.requests:
            self._stream.start()

    on_connected = send

    def on_response(self, response: pb.RunResponse) -> bool:
        """See `StreamObserver`."""
        loop = asyncio.get_running_loop()
        for batch in response.responses:
            outcomes = [wire.decode_reply(reply) for reply in batch.replies]
            if unavailable := [outcome for outcome in outcomes if isinstance(outcome, errors.Unavailable)]:
                self._stream.reconnect(unavailable[0])
                return False
            if not (finished := self._core.on_replies(outcomes, loop.time())):
                loop.call_at(self._core.send_at_s, self.send)
            for request, outcome in finished:
                request.resolve(outcome)
        self.send()
        return bool(response.responses)

    def on_disconnected(self) -> None:
        """See `StreamObserver`."""
        self._core.on_disconnected()

    def on_contact(self) -> None:
        """Do nothing: each request has its own deadline."""

    def on_unavailable(self, error: errors.Unavailable) -> None:
        """Record the error for the requests that time out."""
        self._core.last_error = select_error(self._core.last_error, error)

    def on_fatal_error(self, error: Exception) -> None:
        """Fail all requests after a permanent error, such as an invalid token."""
        self._stop(error)
