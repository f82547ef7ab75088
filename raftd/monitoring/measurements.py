"""Measurements for the metrics of a member: how fast followers answer, how long tasks wait, and how they end."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence

from raftd.base.histogram import LATENCY_BUCKETS_S, Histogram
from raftd.node.member_context import MemberContext
from raftd.raft.messages import AppendEntries, AppendEntriesReply, Message
from raftd.raft.types import NodeId
from raftd.scheduler.state.model import Task, TaskState
from raftd.scheduler.state.replies import Effect, TaskChange, TaskChanged

START_DELAYS_S = (0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 60, 300, 900, 3600, 14_400, 86_400)
"""Limits for the time that tasks wait for their start: 10 ms to a day."""


class LeaderStats:
    """Measures a member while it leads. So the sum over all members is right.

    Args:
        now_s: returns monotonic time in seconds.

    Attributes:
        round_trips_s: for each follower, the times from a heartbeat to its answer, by store id. A follower answers a
            heartbeat without a write to its disk, so they show the network and how busy the follower is. If a heartbeat
            is lost, the time continues until the follower answers a later one.
        start_delays_s: how long tasks have waited for their first start.
        ended: how many tasks have ended, by kind and state.
    """

    def __init__(self, member: MemberContext, now_s: Callable[[], float] = time.perf_counter) -> None:
        self._member = member
        self._now_s = now_s
        self.round_trips_s: dict[NodeId, Histogram] = {}
        self.start_delays_s = Histogram(START_DELAYS_S)
        self.finished: Counter[tuple[str, TaskState]] = Counter()
        self._sent: dict[NodeId, tuple[int, float]] = {}
        """For each follower, the term and the time of the first heartbeat that it has not answered."""
        member.node.loop.on_messages(self._on_messages)
        member.applier.on_effects(self._on_effects)

    # --- heartbeats ---------------------------------------------------------------------------------------------

    def _on_messages(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if type(message) is AppendEntries and message.heartbeat:
                if message.sender == self._member.local.store_id:
                    self._on_heartbeat(message)
            elif type(message) is AppendEntriesReply and message.heartbeat:
                self._on_reply(message)

    def _on_heartbeat(self, message: AppendEntries) -> None:
        pending = self._sent.get(message.receiver)
        # A heartbeat of an earlier term is never answered if this node has not led in the meantime.
        if pending is None or pending[0] != message.term:
            self._sent[message.receiver] = message.term, self._now_s()

    def _on_reply(self, message: AppendEntriesReply) -> None:
        term, sent_s = self._sent.get(message.sender, (0, 0.0))
        if term != message.term:
            return
        del self._sent[message.sender]
        histogram = self.round_trips_s.get(message.sender)
        if histogram is None:
            histogram = self.round_trips_s[message.sender] = Histogram(LATENCY_BUCKETS_S)
        histogram.add(self._now_s() - sent_s)

    # --- tasks --------------------------------------------------------------------------------------------------

    def _on_effects(self, _index: int, effects: Sequence[Effect]) -> None:
        """Count the starts and ends of tasks in an applied entry."""
        if not self._member.node.is_leader:
            return
        for effect in effects:
            if type(effect) is not TaskChanged:
                continue
            task = effect.task
            if task.finished_at_ms:
                self.finished[task.spec.kind, task.state] += 1
            elif effect.change is TaskChange.RUNNING:
                self._on_start(task)

    def _on_start(self, task: Task) -> None:
        attempts = task.attempts
        if len(attempts) > 1 and any(attempt.occupied_at_ms for attempt in attempts[:-1]):
            return  # the task has started before
        eligible_ms = task.not_before_ms or task.submitted_at_ms
        self.start_delays_s.add((attempts[-1].occupied_at_ms - eligible_ms) / 1000)
