"""The failover loop: backoff, timeouts and giving up.

A round is one failed attempt per node, so three here. The client backs off after each round.
"""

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
    unnamed_nodes = tuple(("", address) for address in ADDRESSES)
    router = Router(Endpoints(unnamed_nodes, token="", certificates=CERTIFICATES))
    for address in ADDRESSES:
        router.nodes.record_success(address)
    return router


@pytest.fixture(autouse=True)
def delays_s(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Skip all backoff delays, and return a list that records them."""
    delays: list[float] = []

    async def record_delay(delay_s: float) -> None:
        delays.append(delay_s)

    monkeypatch.setattr(asyncio, "sleep", record_delay)
    return delays


async def fail_attempts(failover: Failover, *failures: errors.RaftdError) -> list[str]:
    """Fail one attempt with each error. Return the addresses that were tried."""
    addresses = []
    for failure in failures:
        addresses.append(await failover.next())
        await failover.on_failure(failure)
    return addresses


async def test_backoff_and_timeouts_grow_each_round(router: Router, delays_s: list[float]) -> None:
    failover = Failover(router)
    rounds = 8  # enough doublings for the timeouts and the backoff to reach their maximum
    failures = [errors.NoLeader("no")] * (rounds * len(ADDRESSES))

    tried = await fail_attempts(failover, *failures)

    assert tried == ADDRESSES * rounds
    assert failover.probe_s == failover.rpc_s == timeouts.MAX_RPC_S
    assert len(delays_s) == rounds
    assert delays_s[0] <= timeouts.INITIAL_BACKOFF_S
    assert timeouts.MAX_BACKOFF_S / 2 <= delays_s[-1] <= timeouts.MAX_BACKOFF_S


async def test_most_informative_error_is_raised_after_last_round(
    router: Router, delays_s: list[float]
) -> None:
    failover = Failover(router, rounds=1)
    await fail_attempts(failover, errors.NodeUnreachable("a"), errors.NoQuorum("b"))
    with pytest.raises(errors.NoQuorum):
        await fail_attempts(failover, errors.NoLeader("c"))
    assert delays_s == []


async def test_repeated_data_does_not_count_as_progress(router: Router) -> None:
    """A stream that always breaks at the same offset must not be reopened forever."""
    failover = Failover(router, rounds=1)
    error = errors.NodeUnreachable("broken")
    # Each new highest position restarts the round.
    for position in (10, 20, 30, 40, 40):
        failover.progress(position)
        await fail_attempts(failover, error)

    # The third failure since position 40 completes the only round.
    failover.progress(35)
    with pytest.raises(errors.NodeUnreachable):
        await fail_attempts(failover, error)


async def test_change_pending_is_retried_on_same_node(router: Router, delays_s: list[float]) -> None:
    """The other nodes would return the same error, and a frozen one would delay the change."""
    error = errors.ChangePending("wait")

    tried = await fail_attempts(Failover(router), error, error)

    assert tried == [ADDRESSES[0], ADDRESSES[0]]
    assert len(delays_s) == 2
