"""Retrying failed and interrupted work on a real cluster."""

import os
import signal
from pathlib import Path

import pytest

from raftctl import Client
from raftd.errors import ExitCode
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ClusterFactory
from tests.support.waiting import wait_until


def test_pipeline_retry_survives_failover(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(size=3, default_timers=True)
    fixed = tmp_path / "fixed"
    size = 40

    # The second task of j1 fails, and j2 and j3 depend on it.
    cluster.run("run", "-d", "--array", "1-2", f"test {{}} = 1 -o -e {fixed}")
    cluster.submit("noop", "--array", f"1-{size}", "--after", "j1")
    # With a small window, the retry needs many log entries, and j3 has unmaterialized tasks.
    cluster.run("settings", "array_window=2")
    cluster.submit("noop", "--array", f"1-{size}", "--after", "j2")
    cluster.run("wait", "j1", "j2", "j3", code=ExitCode.TASK_FAILED)
    fixed.touch()

    # Kill the leader in the middle of the retry.
    leader_pid = cluster.pid(cluster.leader())
    with Client(cluster.endpoints()) as client:
        # Watch the failed task from its last change, so that the next event comes from the retry.
        batches = client.watch(task="t2", from_index=client.task("t2")._changed_index + 1)
        with cluster.start("retry", "j1", "-q", "--timeout", "60s") as retry:
            next(batch for batch in batches if batch.events)  # the retry's first entry
            os.kill(leader_pid, signal.SIGKILL)
            stdout, stderr = retry.communicate(timeout=COMMAND_TIMEOUT_S)
    assert retry.returncode == 0, stderr
    assert stdout.split() == ["j1", "j2", "j3"], stderr

    tasks = cluster.json("wait", "j1", "j2", "j3")
    task_count = 2 + 2 * size
    assert [task["task_id"] for task in tasks] == [f"t{number}" for number in range(1, task_count + 1)]
    for task in tasks:
        assert [attempt["outcome"] for attempt in task["attempts"]].count("succeeded") == 1


@pytest.mark.timeout(600)
def test_interrupted_run_keeps_its_input_files(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(size=1)
    gate = tmp_path / "go"
    (cluster.home / "input").write_text("data")
    program = f"until test -e {gate}; do sleep 0.1; done; cp input {{}}.out"

    with Client(cluster.endpoints()) as client:
        with cluster.start(
            "run", "--array", "1-3", "-j", "1", "--in", "input", "--out", "{}.out", program
        ) as run:
            assert run.stderr is not None
            assert "j1" in run.stderr.readline()
            cluster.wait_running("t1")
            run.send_signal(signal.SIGINT)
            _, stderr = run.communicate(timeout=COMMAND_TIMEOUT_S)
        assert "raftctl retry j1" in stderr
        assert "raftctl result j1 --into ./" in stderr
        cluster.run("wait", "j1", code=ExitCode.TASK_FAILED)

        # Once a newer, unreferenced blob has been collected, an unreferenced input would be gone too.
        (cluster.home / "input").write_text("unused")
        cluster.run("run", "--in", "input", "true")
        unused = client.task("t4").files["input"]  # t1 to t3 belong to the job
        cluster.run("settings", "blob_retention_ms=60000")  # the minimum
        wait_until(
            lambda: unused not in {stat.blob.digest for stat in client.blobs.list()},
            timeout_s=300,
            what="blob collection",
        )

    gate.touch()
    cluster.run("retry", "j1")
    cluster.run("wait", "j1")
    cluster.run("result", "j1", "--into", "./")
    assert [path.read_text() for path in cluster.home.glob("*.out")] == ["data"] * 3


def test_retry_of_partly_evicted_job_fails(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(size=1)
    fixed = tmp_path / "fixed"
    cluster.run("settings", "max_finished_tasks=3")
    cluster.run("run", "-d", "--no-keep", "--array", "1-5", "test", "-e", str(fixed))
    cluster.run("wait", "j1", code=ExitCode.TASK_FAILED)

    fixed.touch()
    reply = cluster.json("retry", "j1", code=ExitCode.REJECTED)
    assert reply["requeued_count"] == 3
    assert reply["evicted_count"] == 2

    # The two evicted tasks still count as failed.
    cluster.run("wait", "j1", code=ExitCode.TASK_FAILED)
    job = cluster.json("job", "info", "j1")
    assert job["succeeded"] == 3
    assert job["failed"] == 2
