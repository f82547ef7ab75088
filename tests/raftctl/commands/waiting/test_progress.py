"""Progress display while a command waits for a single task."""

import asyncio
import re

import pytest

from raftctl.cli.options import GlobalOptions
from raftctl.commands.waiting import follow, progress
from raftd import errors
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import TIMEOUT_S, ThreadedCluster
from tests.support.waiting import eventually


async def test_the_line_of_a_running_task_has_its_node_and_its_progress(cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.start("t1")
    async with make_client(cluster, TIMEOUT_S) as client:
        assert str(await progress._poll_task(client, "t1")).startswith("t1 running on n1, ")
        cluster.nodes["n1"].response_hooks["Status"] = lambda status: setattr(
            status.executing[0], "progress", 0.5
        )
        assert re.match("t1 .* 50%, n1, ", str(await progress._poll_task(client, "t1")))


async def test_the_line_reports_an_outage_and_ends_at_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "POLL_INTERVAL_S", 0)
    failures = [errors.NoLeader("no node leads"), errors.TaskNotFound("t1 was deleted")]
    shown: list[object] = []

    async def look() -> str:
        raise failures.pop(0)

    await progress._refresh_loop(look, shown.append)
    (line,) = shown
    assert re.fullmatch("no response for .*: no node leads", str(line))


async def test_a_task_that_does_not_begin_is_explained_and_still_awaited(
    cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.submit()
    with pytest.MonkeyPatch.context() as patch:  # undo this before the cluster undoes its own change
        patch.setattr(follow, "_PENDING_NOTICE_DELAY_S", 0)
        async with make_client(cluster, TIMEOUT_S) as client:
            watch = follow.TaskWatch(await client.task("t1"))
            waiting = asyncio.create_task(follow._wait_for_attempt(GlobalOptions(), client, watch, 0))
            await eventually(lambda: "task explain t1" in capsys.readouterr().err, TIMEOUT_S, "the reason")
            cluster.start("t1")
            watch.update(await client.task("t1"))
            assert (await waiting).last_attempt is not None
