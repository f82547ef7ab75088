"""The loop that asks one node after the other: when it pauses, how long it waits, and when it gives up."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raftctl.client import errors
from raftctl.client.routing import limits
from raftctl.client.routing.router import Router
from raftctl.client.routing.tries import Tries
from raftctl.discovery.endpoints import Endpoints
from tests.raftctl.harness.cluster import CERTIFICATES

ADDRESSES = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]
Run = Callable[[Callable[[Router], Awaitable[None]]], list[float]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a function that runs a test with three nodes that seem to run. It skips pauses, and returns them."""
    pauses_s: list[float] = []

    async def note_pause(pause_s: float) -> None:
        pauses_s.append(pause_s)

    def run_test(use: Callable[[Router], Awaitable[None]]) -> list[float]:
        router = Router(Endpoints(tuple(("", address) for address in ADDRESSES), "", CERTIFICATES))
        for address in ADDRESSES:
            router.nodes.note_answer(address)

        async def main() -> None:
            with monkeypatch.context() as patch:
                patch.setattr(asyncio, "sleep", note_pause)
                await use(router)

        asyncio.run(main())
        return pauses_s

    return run_test


async def fail(tries: Tries, *failures: errors.RaftdError) -> list[str]:
    """Let one try fail with each error. Return the addresses that were tried."""
    tried = []
    for failure in failures:
        tried.append(await tries.next())
        await tries.failed(failure)
    return tried


def test_pauses_and_time_limits_grow_with_each_round(run: Run) -> None:
    """The clients of a cluster that is down must not keep their machines busy, and slow nodes must get their time."""

    async def use(router: Router) -> None:
        tries = Tries(router)
        assert await fail(tries, *[errors.NoLeader("no")] * 24) == ADDRESSES * 8
        assert tries.probe_s == tries.answer_s == limits.LONGEST_TRY_S

    pauses_s = run(use)
    assert len(pauses_s) == 8
    assert pauses_s[0] <= limits.FIRST_PAUSE_S
    assert limits.LONGEST_PAUSE_S / 2 <= pauses_s[-1] <= limits.LONGEST_PAUSE_S


def test_the_most_useful_error_is_raised_after_the_last_round(run: Run) -> None:
    async def use(router: Router) -> None:
        tries = Tries(router, rounds=1)
        await fail(tries, errors.NodeUnreachable("a"), errors.NoQuorum("b"))
        with pytest.raises(errors.NoQuorum):
            await fail(tries, errors.NoLeader("c"))

    assert run(use) == []


def test_data_that_is_sent_again_is_not_progress(run: Run) -> None:
    """Otherwise, a stream that always breaks at the same place would be opened again forever, without a pause."""

    async def use(router: Router) -> None:
        tries, broken = Tries(router, rounds=1), errors.NodeUnreachable("broken")
        for position in (10, 20, 30, 40, 40):
            tries.progress(position)
            await fail(tries, broken)
        tries.progress(35)
        with pytest.raises(errors.NodeUnreachable):
            await fail(tries, broken)

    run(use)


def test_only_the_leader_is_asked_while_another_change_is_pending(run: Run) -> None:
    """The other nodes would give the same answer, and a paused one would delay the change."""

    async def use(router: Router) -> None:
        assert await fail(Tries(router), *[errors.ChangePending("wait")] * 2) == [ADDRESSES[0]] * 2

    assert len(run(use)) == 2
