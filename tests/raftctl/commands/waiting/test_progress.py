"""Progress display while a command waits for a single task."""

import asyncio
import re

import pytest

from raftctl.cli.options import GlobalOptions
from raftctl.commands.waiting import follow, progress
from raftd import errors
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import TIMEOUT_S, ThreadedCluster
from tests.support.waiting import eventually


async def test_progress_line_shows_node_and_percentage(cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.start_task("t1")
    async with make_client(cluster, TIMEOUT_S) as client:
        assert str(await progress._poll_task(client, "t1")).startswith("t1 running on n1, ")

        def set_progress(response: pb.GetTaskResponse) -> None:
            response.task.progress = 0.5

        cluster.nodes["n1"].response_hooks["GetTask"] = set_progress
        line = await progress._poll_task(client, "t1")
        assert re.match("t1 .* 50%, n1, ", str(line))


async def test_refresh_reports_outage_and_stops_on_permanent_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "POLL_INTERVAL_S", 0)
    outage = errors.NoLeader("no leader")
    permanent_error = errors.TaskNotFound("t1 was deleted")
    failures = [outage, permanent_error]
    lines: list[object] = []

    async def poll() -> str:
        raise failures.pop(0)

    await progress._refresh_loop(poll, lines.append)
    (line,) = lines
    assert re.fullmatch("no response for .*: no leader", str(line))


async def test_pending_task_is_explained_while_wait_continues(
    cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.submit()
    # The cluster fixture patches the same delay, so this patch must be undone before its teardown.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(follow, "_PENDING_NOTICE_DELAY_S", 0)
        async with make_client(cluster, TIMEOUT_S) as client:
            watch = follow.TaskWatch(await client.task("t1"))
            waiter = asyncio.create_task(
                follow._wait_for_attempt(GlobalOptions(), client, watch, last_printed=0)
            )
            await eventually(lambda: "task explain t1" in capsys.readouterr().err, TIMEOUT_S, "the reason")

            # The wait ends once the watch reports an attempt.
            cluster.start_task("t1")
            watch.update(await client.task("t1"))

            assert (await waiter).last_attempt is not None
