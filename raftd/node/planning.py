"""Turns the leader's scheduling decisions into proposals."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from raftd.errors import RaftdError
from raftd.node.proposals import Proposal, Proposer
from raftd.node.protocols import LeaderHooks
from raftd.node.role import LeadershipState
from raftd.scheduler.state.commands import Command
from raftd.scheduler.state.replies import Reply


class PlanDriver:
    """Runs the leader's planner, and reports the outcome of each plan back to it."""

    def __init__(self, leadership: LeadershipState, wake: Callable[[], None]) -> None:
        self._leadership = leadership
        self._wake = wake
        self._event_loop = asyncio.get_running_loop()

    def propose(self, proposer: Proposer, now_ms: int) -> None:
        """Queue the next plan if one is due."""
        hooks = self._leadership.hooks
        if not self._leadership.is_serving or hooks is None or now_ms < hooks.next_plan_ms:
            return
        commands = tuple(hooks.plan(now_ms))
        if commands:
            proposal = self._make_proposal(hooks, commands)
            if hooks.can_wait(commands):
                proposal.linger(self._wake)
            proposer.add(proposal)
            self._wake()

    def extra_commands(self, batch: Sequence[Command]) -> Proposal | None:
        """Return a proposal to piggyback on the entry that contains ``batch``, if any."""
        hooks = self._leadership.hooks
        if not self._leadership.is_serving or hooks is None:
            return None
        commands = tuple(hooks.extra_commands(batch))
        return self._make_proposal(hooks, commands) if commands else None

    def _make_proposal(self, hooks: LeaderHooks, commands: tuple[Command, ...]) -> Proposal:
        done: asyncio.Future[tuple[Reply, ...]] = self._event_loop.create_future()

        def on_done(future: asyncio.Future[tuple[Reply, ...]]) -> None:
            error = future.exception()
            hooks.on_settled(commands, error if isinstance(error, RaftdError) else None)
            self._wake()

        done.add_done_callback(on_done)
        return Proposal(commands, 128 * len(commands), self._event_loop.time() + 3600, done, internal=True)
