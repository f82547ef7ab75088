"""Watches and waits continue when their node fails."""

from __future__ import annotations

import asyncio
import signal
from contextlib import aclosing

import pytest

from raftctl.client.connection import get_connection
from raftctl.client.models import EventBatch, LogChunk, OutputStream
from raftctl.client.reads import task_output, watch
from raftctl.client.routing import timeouts
from raftctl.client.submission import Submission
from raftctl.client.sync_client import Client
from raftd import errors
from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.support.waiting import eventually, wait_until

NOOP = Submission("noop")


def titles(batches: list[EventBatch]) -> list[str]:
    return [
        f"{change.type} {change.task.task_id}" for batch in batches for change in batch.events if change.task
    ]


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
async def test_a_watch_continues_on_another_node(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The client must notice that the connection is broken, before the timeout for silent connections has passed.
    monkeypatch.setattr(timeouts, "STREAM_IDLE_S", 60.0)
    async with make_client(cluster) as client:
        seen: list[EventBatch] = []
        take = seen.append

        async def follow() -> None:
            async with aclosing(client.watch()) as batches:
                async for batch in batches:
                    take(batch)

        following = asyncio.create_task(follow())
        await eventually(lambda: cluster.watch_stream_count() == 1, 30, "a watch is open")
        await client.submit(NOOP)
        await eventually(lambda: titles(seen) == ["submitted t1"], 30, "the first change")
        cluster.lead("n2")
        cluster.stop("n1")
        await client.submit(NOOP)
        cluster.end("t1")
        await eventually(lambda: len(titles(seen)) >= 4, 30, "the later changes")
        following.cancel()
        assert titles(seen) == ["submitted t1", "submitted t2", "running t1", "succeeded t1"], "each once"
        assert len([batch for batch in seen if batch.interruption is not None]) == 1


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(2)
async def test_a_watch_leaves_a_silent_node(cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].hangs.add("Watch")
    async with (
        make_client(cluster) as client,
        aclosing(client.watch(from_index=cluster.index + 1)) as batches,
    ):
        first = asyncio.ensure_future(anext(batch async for batch in batches if titles([batch])))
        await eventually(lambda: cluster.nodes["n1"].open["Watch"] == 1, 30, "the watch is open at n1")
        cluster.lead("n2")
        await client.submit(NOOP)
        assert titles([await first]) == ["submitted t1"]
        assert cluster.nodes["n2"].open["Watch"] == 1


async def test_a_gap_is_reported(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        await client.submit(NOOP)
        cluster.reset_change_feeds()
        await client.submit(NOOP)
        async with aclosing(client.watch(from_index=2)) as batches:
            gap = await anext(batch async for batch in batches if batch.gap)
            assert titles([gap]) == ["submitted t2"]


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
async def test_a_wait_continues_after_the_leader_dies(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        await client.submit_many([NOOP] * 3)
        cluster.end("t2")
        finished: list[str] = []
        waiting = asyncio.create_task(
            client.wait(["t1", "t2", "t3"], on_finished=lambda task: finished.append(task.task_id))
        )
        await eventually(lambda: cluster.watch_stream_count() == 1, 30, "a watch is open")
        cluster.end("t1")
        await eventually(lambda: finished == ["t2", "t1"], 30, "two have ended")
        cluster.lead("n3")
        cluster.stop("n1")
        cluster.end("t3", pb.TASK_STATE_FAILED, reason="boom")
        tasks = await waiting
        assert [(task.task_id, str(task.state)) for task in tasks] == [
            ("t1", "succeeded"),
            ("t2", "succeeded"),
            ("t3", "failed"),
        ]


async def test_a_wait_reads_again_after_a_gap(cluster: ThreadedCluster) -> None:
    """The change that ended t1 is missing: only reading the task again shows its end."""
    async with make_client(cluster) as client:
        await client.submit(NOOP)
        cluster.fail_rpcs("Watch", Failure("unavailable"))
        waiting = asyncio.create_task(client.wait(["t1"]))
        await eventually(lambda: cluster.nodes["n1"].calls["Watch"] > 0, 30, "the first stream was refused")
        cluster.end("t1")
        cluster.reset_change_feeds()
        cluster.fail_rpcs("Watch", None)
        [task] = await waiting
        assert task.state == "succeeded"


@pytest.mark.parametrize("source", ["leader", "follower"])
async def test_list_and_watch_resumes_from_each_snapshot(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    monkeypatch.setattr(watch, "REREAD_DELAY_S", 0)
    failures = [errors.NoLeader("no leader")] * 3

    async def read() -> tuple[list[str], int]:
        if failures:
            raise failures.pop()
        return list(cluster.tasks), cluster.index

    async with make_client(cluster) as client, asyncio.timeout(30):
        connection = get_connection(client)
        watcher = connection.watcher if source == "leader" else connection.follower.watcher
        async with aclosing(watcher.list_and_watch(read)) as updates:
            assert (await anext(updates)).interruption is not None
            assert (await anext(updates)).snapshot == []
            cluster.submit()
            cluster.reset_change_feeds()
            cluster.submit()
            assert await anext(update.snapshot async for update in updates if update.snapshot) == ["t1", "t2"]
            cluster.submit()
            assert (
                await anext(task.task_id async for update in updates for task in update.changed_tasks) == "t3"
            )


async def test_a_wait_that_takes_too_long_leaves_the_task_alone(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        await client.submit(NOOP)
        with pytest.raises(errors.WaitTimedOut) as raised:
            await client.wait(["t1"], timeout=0.2)
        assert raised.value.exit_code is ExitCode.WAIT_TIMED_OUT
        assert cluster.tasks["t1"].state == pb.TASK_STATE_PENDING
        with pytest.raises(errors.TaskNotFound):
            await client.wait(["t1", "t7"], timeout=30)


async def test_a_job_is_waited_for(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        accepted = await client.submit(Submission("sleep", args=("{}",), array=range(4)))
        assert accepted.task_ids == ("t1", "t2", "t3", "t4")
        waiting = asyncio.create_task(client.wait_job(accepted.job_id))
        await eventually(lambda: cluster.watch_stream_count() == 1, 30, "a watch is open")
        for task_id in accepted.task_ids:
            cluster.end(task_id)
        job = await waiting
        assert (job.total, job.succeeded) == (4, 4)
        assert job.task_ids == accepted.task_ids


async def test_an_id_may_be_a_bare_number(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        await client.submit(Submission("noop", array=range(2)))
        tasks = asyncio.create_task(client.wait(["1", "t02"], timeout=30))
        task = asyncio.create_task(client.wait(["2"], timeout=30))
        job = asyncio.create_task(client.wait_job("1", timeout=30))
        await eventually(lambda: cluster.watch_stream_count() == 3, 30, "all are watched")
        for task_id in ("t1", "t2"):
            cluster.end(task_id)
        assert [one.task_id for one in [*await tasks, *await task]] == ["t1", "t2", "t2"]
        assert (await job).succeeded == 2


@pytest.mark.cluster(2)
async def test_results_are_inline_or_checked_blobs(cluster: ThreadedCluster) -> None:
    picture = bytes(range(256)) * 20
    async with make_client(cluster) as client:
        await client.submit_many([NOOP] * 3)
        cluster.end("t1", inline=b"hello")
        cluster.end("t2", blob=picture)
        cluster.end("t3", pb.TASK_STATE_FAILED, reason="boom")
        assert await client.result("t1") == b"hello"
        cluster.nodes["n1"].override_response("BlobGet", data=picture[:-1] + b"?")
        assert await client.result("t2") == picture, "n1 sends wrong bytes, n2 does not"
        assert cluster.nodes["n1"].calls["BlobGet"] == 1
        with pytest.raises(errors.TaskFailed, match="boom"):
            await client.result("t3")
        with pytest.raises(errors.BlobNotFound):
            await client.blobs.get("0" * 64)
        reference = await client.blobs.put(b"x" * 600_000)
        assert reference.size_bytes == 600_000
        assert await client.blobs.get(reference.digest) == b"x" * 600_000


@pytest.mark.cluster(output_limit_bytes=1024)
async def test_logs_continue_after_a_reconnect_without_repetition(cluster: ThreadedCluster) -> None:
    long = bytes(range(250)) * 20
    cluster.submit()
    cluster.write("t1", long, b"oops\n")
    cluster.end("t1")
    cluster.nodes["n1"].failures["Logs"] = [Failure("unavailable", after_messages=3)]
    async with make_client(cluster) as client:
        chunks: list[LogChunk] = [chunk async for chunk in client.logs("t1", follow=True)]
        text = {
            stream: b"".join(chunk.data for chunk in chunks if chunk.stream is stream)
            for stream in OutputStream
        }
        [gap] = [chunk for chunk in chunks if chunk.gap_bytes]
        kept = long[: gap.offset] + long[gap.offset + gap.gap_bytes :]
        assert text == {OutputStream.STDOUT: kept, OutputStream.STDERR: b"oops\n"}
    assert cluster.rpc_count("Logs") == 2


async def test_a_program_confirms_complete_output_when_it_has_dealt_with_it(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_output, "ACK_BYTES", 4)
    cluster.nodes["n1"].failures["AckOutput"] = [Failure("unavailable")]
    async with make_client(cluster) as client:
        await client.submit(Submission("shell", ("true",), complete_output=True))
        cluster.write("t1", b"one\n", b"oops\n")
        chunks = client.logs("t1", attempt=1, follow=True, consume=True)
        data = [(await anext(chunks)).data]
        assert not cluster.rpc_count("AckOutput"), "the program may still need the first piece"
        await client.signal("t1", "INT")
        assert cluster.nodes["n1"].slots.signals == [(1, signal.SIGINT)]
        cluster.write("t1", b"ab")
        cluster.end("t1")
        data += [chunk.data async for chunk in chunks]
        assert sorted(data) == [b"ab", b"one\n", b"oops\n"], "nothing is lost or repeated after a failure"
        confirmed = [(one.stdout_bytes, one.stderr_bytes) for one in cluster.requests("AckOutput")]
        assert confirmed[0] != (0, 0)
        assert confirmed[-1] == (6, 5)


@pytest.mark.parametrize("consume", [True, False])
async def test_closing_logs_early_releases_consumed_output(cluster: ThreadedCluster, consume: bool) -> None:
    async with make_client(cluster) as client:
        await client.submit(Submission("shell", ("true",), complete_output=True))
        cluster.write("t1", b"one\n")
        chunks = client.logs("t1", follow=True, consume=consume)
        await anext(chunks)
        await chunks.aclose()
    released = {request.attempt for request in cluster.requests("AckOutput") if request.release}
    assert released == ({1} if consume else set())


async def test_complete_output_is_read_although_the_last_confirmation_fails(cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.write("t1", b"one\n")
    cluster.end("t1")
    cluster.fail_rpcs("AckOutput", Failure("unavailable"))
    async with make_client(cluster) as client:
        async with asyncio.timeout(20):
            assert [chunk.data async for chunk in client.logs("t1", follow=True, consume=True)] == [b"one\n"]


def test_the_blocking_client_has_the_same_methods(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints) as client:
        accepted = client.submit(NOOP)
        cluster.end(accepted.task_id, inline=b"done")
        assert client.result(accepted.task_id) == b"done"
        assert [task.task_id for task in client.tasks()] == ["t1"]
        watching = client.watch(from_index=1)
        assert next(filter(None, (titles([batch]) for batch in watching)))[0] == "submitted t1"
        watching.close()  # type: ignore[attr-defined]  # it is a generator
        with pytest.raises(errors.TaskNotFound):
            client.task("t9")
    wait_until(lambda: cluster.watch_stream_count() == 0, 30, "its streams are closed")
    client.close()


@pytest.mark.parametrize("ends_first", [True, False])
async def test_a_wait_for_a_job_ends_although_some_tasks_never_had_a_record(
    cluster: ThreadedCluster, ends_first: bool
) -> None:
    """This happens when a large array is cancelled."""
    async with make_client(cluster) as client:
        await client.admin.set_settings({"array_window": 2})
        accepted = await client.submit(Submission("noop", array=range(3)))
        if ends_first:
            await client.cancel("j1")
        waiting = asyncio.create_task(
            get_connection(client).watcher.wait_tasks(accepted.task_ids, job_id="j1")
        )
        if not ends_first:
            await eventually(lambda: cluster.watch_stream_count() == 1, 30, "a watch is open")
            await client.cancel("j1")
        assert [task.task_id for task in await waiting] == ["t1", "t2"]


@pytest.mark.cluster(3)
async def test_output_comes_from_another_node_if_the_first_one_is_cut_off(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that is cut off still answers the client, but cannot reach the node that has the output."""
    monkeypatch.setattr(task_output, "BACKOFF_RANGE_S", (0.0, 0.0))
    cluster.submit()
    cluster.write("t1", b"one\n")
    cluster.nodes["n1"].always["Logs"] = Failure("peer_unreachable")
    cluster.stop("n2")
    async with make_client(cluster) as client:
        assert [chunk.data async for chunk in client.logs("t1")] == [b"one\n"]
        cluster.nodes["n3"].always["Logs"] = Failure("peer_unreachable")
        with pytest.raises(errors.PeerUnreachable):
            await anext(client.logs("t1"))
