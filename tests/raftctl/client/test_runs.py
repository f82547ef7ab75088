"""The connection on which a client submits: how often it tries a node."""

import asyncio
import time

from raftctl.client.calls.connection import Runs
from raftctl.client.errors import Unavailable
from raftctl.client.routing.limits import FIRST_PAUSE_S
from raftctl.client.routing.router import Router
from raftctl.discovery.endpoints import Endpoints
from tests.raftctl.harness.cluster import CERTIFICATES
from tests.support import eventually


class Failures:
    """An observer that stores when each attempt to reach a node has failed."""

    is_idle = False

    def __init__(self) -> None:
        self.at_s: list[float] = []

    def heard(self) -> None:
        """Called before the first attempt, too."""

    def disconnected(self) -> None:
        """Called after each attempt."""

    def interrupted(self, why: Unavailable) -> None:
        self.at_s.append(time.monotonic())


def test_pauses_between_attempts_to_reach_a_node_grow() -> None:
    """Otherwise, the clients of a cluster that is down would keep their machines busy."""
    failures = Failures()

    async def use() -> None:
        router = Router(Endpoints((("n1", "127.0.0.1:1"),), "", CERTIFICATES))
        runs = Runs(router, failures)  # type: ignore[arg-type]  # no node answers, so nothing else is called
        runs.start()
        await eventually(lambda: len(failures.at_s) >= 5, 60, "five failures")
        runs.stop()
        await router.close()

    asyncio.run(use())
    # The pauses are 1, 2, 4 and 8 times FIRST_PAUSE_S, each shortened by up to a half at random.
    assert failures.at_s[4] - failures.at_s[3] >= 4 * FIRST_PAUSE_S
