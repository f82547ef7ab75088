"""`Failover`: the one loop that asks one node after the other. Every caller has this shape::

    tries = Tries(router, timeout_s)
    while True:
        try:
            address = await tries.next()
            return await router.call_node(address, ...)
        except errors.Unavailable as error:
            await tries.on_failure(error)

The caller decides which errors are worth another try. `Failover` decides which node is next, when to pause, when to give
up, and which error to raise then.
"""

import asyncio
import math
import random
import time
from collections.abc import Mapping
from typing import Literal

from raftctl.client import errors
from raftctl.client.routing import timeouts
from raftctl.client.routing.channels import ChannelPool
from raftctl.client.routing.rpc_errors import select_error
from raftd.base.backoff import ExponentialBackoff


class Failover:
    """Chooses the nodes for one request or stream.

    A round ends when each node has failed once. After a pause, the next round begins with time limits that are twice
    as long, so that a slow cluster can answer too.

    Args:
        timeout_s: give up after this many seconds without progress.
        rounds: give up after this many rounds without progress.
        prefer: ``any`` begins with the last known leader, but takes the first node that answers. ``leader`` and
            ``follower`` move on if that node turns out to have the other role.
        avoid: nodes to ask last although they may answer, by address. The one with the highest number is the last.
        pause: the pauses between rounds, in seconds, if they differ from those in `limits`.

    Attributes:
        address: the node of the current try.
        error: the most useful error since the last progress; None if there was none.
        probe_s: how long a node may take in this round to show that it runs.
        timeout_s: how long it may take in this round to answer a short request.
    """

    def __init__(
        self,
        channels: ChannelPool,
        timeout_s: float = math.inf,
        *,
        rounds: float = math.inf,
        prefer: Literal["any", "leader", "follower"] = "any",
        avoid: Mapping[str, int] | None = None,
        backoff: ExponentialBackoff[float] | None = None,
    ) -> None:
        self._channels = channels
        self._timeout_s = timeout_s
        self._max_rounds = rounds
        self._prefer = prefer
        self._avoid = {} if avoid is None else avoid
        self._backoff = backoff or ExponentialBackoff(timeouts.INITIAL_BACKOFF_S, timeouts.MAX_BACKOFF_S)
        self.address = ""
        self._max_position = 0
        self.restart()

    def restart(self) -> None:
        """Forget all failures, and count the timeout from now on. Call this when a stream has done something useful."""
        self.error: errors.RaftdError | None = None
        self.probe_s, self.rpc_s = timeouts.INITIAL_PROBE_S, timeouts.INITIAL_RPC_S
        self._deadline_s = time.monotonic() + self._timeout_s
        self._rounds_left = self._max_rounds
        self._failed_nodes: set[str] = set()  # the nodes that have failed in this round
        self._backoff.reset()

    def progress(self, position: int) -> None:
        """`restart` if a stream has come further than in all earlier tries. `position` counts bytes or log entries.

        What is sent again after a failure does not count. Otherwise the tries could go on forever, without a pause.
        """
        if position > self._max_position:
            self._max_position = position
            self.restart()

    @property
    def remaining_s(self) -> float:
        """The time until the timeout, in seconds."""
        return self._deadline_s - time.monotonic()

    async def next(self) -> str:
        """Return the address of the next node that seems to run.

        Raises:
            Unavailable: the round or the time has ended without such a node. Pass this error to `failed`, too.
        """
        if self.remaining_s <= 0:
            raise errors.NodeUnreachable("no node answered in time")
        while True:
            address = self.address = self._select_node()
            try:
                if len(self._channels.nodes.addresses) > 1:  # otherwise there is no choice
                    await self._channels.ensure_reachable(
                        address, min(self.remaining_s, self.probe_s), math.inf
                    )
            except errors.Unavailable as error:
                self._record_failure(error)
                if self._is_round_over or self.remaining_s <= 0:
                    raise
            else:
                if self._prefer == "any" or address == self._select_node():
                    return address

    async def on_failure(self, error: errors.RaftdError) -> None:
        """Note that the current try has failed. If it was the last of its round, pause.

        Raises:
            RaftdError: the most useful error, if the time or the rounds are used up.
        """
        best_error = self._record_failure(error)
        if self._is_round_over:
            self._rounds_left -= 1
            if not self._rounds_left:
                raise best_error
            await asyncio.sleep(min(self.remaining_s, self._backoff.next_delay() * random.uniform(0.5, 1.0)))
            self._failed_nodes.clear()
            self.probe_s = min(2 * self.probe_s, timeouts.MAX_RPC_S)
            self.rpc_s = min(2 * self.rpc_s, timeouts.MAX_RPC_S)
        if self.remaining_s <= 0:
            raise best_error

    def _select_node(self) -> str:
        order = self._channels.nodes.order(followers_first=self._prefer == "follower")
        return min(order, key=lambda address: (address in self._failed_nodes, self._avoid.get(address, 0)))

    @property
    def _is_round_over(self) -> bool:
        return self._failed_nodes.issuperset(self._channels.nodes.addresses)

    def _record_failure(self, error: errors.RaftdError) -> errors.RaftdError:
        """Note the failure of the current try. Return the most useful error."""
        self._failed_nodes.add(self.address)
        if isinstance(error, errors.ChangePending):  # the leader says so, and all nodes would ask the leader
            self._failed_nodes.update(self._channels.nodes.addresses)
            self.error = None
        self.error = select_error(self.error, error)
        return self.error
