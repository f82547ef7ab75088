"""The failover loop: backoff, timeouts and giving up."""

import asyncio

import pytest

from raftctl.client.routing import timeouts
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftctl.discovery.endpoints import Endpoints
from raftd import errors
from tests.raftctl.harness.cluster import CERTIFICATES

ADDRESSES = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]


@pytest.fixture
def router() -> Router:
    """Return a router with three apparently healthy nodes."""
    made = Router(Endpoints(tuple(("", address) for address in ADDRESSES), "", CERTIFICATES))
    for address in ADDRESSES:
        made.nodes.record_success(address)
    return made


@pytest.fixture(autouse=True)
def pauses_s(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Skip all backoff delays, and return a list that records them."""
    noted: list[float] = []

    async def note_pause(pause_s: float) -> None:
        noted.append(pause_s)

    monkeypatch.setattr(asyncio, "sleep", note_pause)
    return noted


async def fail(tries: Failover, *failures: errors.RaftdError) -> list[str]:
    """Fail one attempt with each error. Return the addresses that were tried."""
    tried = []
    for failure in failures:
        tried.append(await tries.next())
        await tries.on_failure(failure)
    return tried


async def test_pauses_and_time_limits_grow_with_each_round(router: Router, pauses_s: list[float]) -> None:
    """The clients of a cluster that is down must not keep their machines busy, and slow nodes must get their time."""
    tries = Failover(router)
    assert await fail(tries, *[errors.NoLeader("no")] * 24) == ADDRESSES * 8
    assert tries.probe_s == tries.rpc_s == timeouts.MAX_RPC_S
    assert len(pauses_s) == 8
    assert pauses_s[0] <= timeouts.INITIAL_BACKOFF_S
    assert timeouts.MAX_BACKOFF_S / 2 <= pauses_s[-1] <= timeouts.MAX_BACKOFF_S


async def test_the_most_useful_error_is_raised_after_the_last_round(
    router: Router, pauses_s: list[float]
) -> None:
    tries = Failover(router, rounds=1)
    await fail(tries, errors.NodeUnreachable("a"), errors.NoQuorum("b"))
    with pytest.raises(errors.NoQuorum):
        await fail(tries, errors.NoLeader("c"))
    assert pauses_s == []


async def test_data_that_is_sent_again_is_not_progress(router: Router) -> None:
    """Otherwise, a stream that always breaks at the same place would be opened again forever, without a pause."""
    tries, broken = Failover(router, rounds=1), errors.NodeUnreachable("broken")
    for position in (10, 20, 30, 40, 40):
        tries.progress(position)
        await fail(tries, broken)
    tries.progress(35)
    with pytest.raises(errors.NodeUnreachable):
        await fail(tries, broken)


async def test_only_the_leader_is_asked_while_another_change_is_pending(
    router: Router, pauses_s: list[float]
) -> None:
    """The other nodes would give the same answer, and a frozen one would delay the change."""
    assert await fail(Failover(router), *[errors.ChangePending("wait")] * 2) == [ADDRESSES[0]] * 2
    assert len(pauses_s) == 2
