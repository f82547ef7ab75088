"""A client that exhausts a node's connections must not prevent log writes."""

import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftctl import Client, Submission
from tests.support.process_cluster import ClusterFactory

FD_LIMIT = 200


def test_connection_flood_does_not_block_log_writes(
    make_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(size=0)  # not started yet
    config = tmp_path / "raftd.toml"
    config.write_text("segment_bytes = 65536\n")  # each new log segment needs a file descriptor
    argv = [sys.executable, "-m", "raftctl", "cluster", "up", "-n", "1", "--slots=1", "--config", str(config)]
    limited_argv = ["sh", "-c", f'ulimit -n {FD_LIMIT} && exec "$@"', "sh", *argv]
    subprocess.run(
        limited_argv, check=True, capture_output=True, cwd=cluster.home, env=cluster.environment, timeout=60
    )
    pid = cluster.pid("n1")
    host, _, port = cluster.nodes()["n1"]["address"].rpartition(":")

    monkeypatch.setenv("XDG_STATE_HOME", str(cluster.home))
    with Client(cluster=cluster.name) as client, ExitStack() as connections:
        client.wait([client.submit(Submission("noop")).task_id], timeout=60)  # now the client is connected

        for _ in range(FD_LIMIT + 50):
            connections.enter_context(socket.create_connection((host, int(port)), timeout=10))

        large_task = Submission("noop", stdin=b"x" * 16_000)
        task_ids = [client.submit(large_task).task_id for _ in range(20)]  # enough for several log segments
        assert {task.state for task in client.wait(task_ids, timeout=60)} == {"succeeded"}

    cluster.run("submit", "noop", "--wait")
    assert cluster.pid("n1") == pid
