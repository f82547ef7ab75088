"""A cluster view needs as few RPCs with 250 workers as with none, and still notices when they fail."""

from collections import Counter
from typing import Any

import pytest

from raftctl import AsyncClient, Submission
from raftctl.client.reads.health import diagnose, is_degraded
from raftctl.client.routing.channels import ChannelPool
from raftctl.views.occupancy import classify_nodes, find_unhealthy
from raftd.security import join_file
from scripts.lib.bench.fleet import SLOTS, simulate_workers
from tests.support.process_cluster import ClusterFactory
from tests.support.waiting import eventually

pytestmark = [pytest.mark.check("network"), pytest.mark.timeout(600)]

WORKER_COUNT = 250
TASK_COUNT = WORKER_COUNT * SLOTS
ENDLESS_S = 1e12
MAX_ROWS = 20
TIMEOUT_S = 120.0


async def test_rpc_count_does_not_grow_with_workers(
    make_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(1, "--slots=0")
    cluster.run("settings", "lease_ms=600000")  # only the closed streams can reveal the failure
    addresses = [address for _, address in join_file.read(cluster.join_file).addresses]
    requests: Counter[type] = Counter()
    call_node = ChannelPool.call_node

    async def count(
        pool: ChannelPool, address: str, rpc: Any, request: Any, *args: Any, **kwargs: Any
    ) -> Any:
        requests[type(request)] += 1
        return await call_node(pool, address, rpc, request, *args, **kwargs)

    async def are_all_running() -> bool:
        return (await fleet.counts()).running == TASK_COUNT

    async def have_all_failed() -> bool:
        return len(find_unhealthy(await client._internal.cluster.view())) == WORKER_COUNT

    monkeypatch.setattr(ChannelPool, "call_node", count)
    async with AsyncClient(cluster.endpoints(*addresses), timeout=TIMEOUT_S) as client:
        await client._internal.cluster.view()
        control = requests.copy()
        async with simulate_workers(WORKER_COUNT, ENDLESS_S, cluster.environment) as fleet:
            await client.submit(Submission("noop", array=range(TASK_COUNT)))
            await eventually(are_all_running, TIMEOUT_S, "all tasks run")
            requests.clear()
            view = await client._internal.cluster.view(max_executing=MAX_ROWS)
            assert requests == control
            assert not is_degraded(diagnose(view))
            assert len(view.versions) == 1 + WORKER_COUNT
            assert len(view.status.executing) == MAX_ROWS
            assert classify_nodes(view).omitted_count == TASK_COUNT - MAX_ROWS
            assert len((await client.status()).executing) == TASK_COUNT
            cluster.run("status", "--check")
            cluster.run("status", "--check", "--stale")
        await eventually(have_all_failed, TIMEOUT_S, "all workers are unreachable")
