"""Signing key rotation under load, with the leader killed at every step."""

from __future__ import annotations

import shutil
import signal
import sys
from functools import partial

from raftctl import Client
from raftd.errors import ExitCode
from raftd.security.join_file import read
from tests.support.blocking import run_on
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ClusterFactory
from tests.support.waiting import wait_until

POLLING_CLIENT = """
import os, raftctl
from tests.support.waiting import wait_until
with raftctl.Client(timeout=120) as client:
    wait_until(lambda: client.status() and os.path.exists("end"), 900, "the end of the test")
"""


def test_rotation_survives_leader_failure_at_each_step(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(4, "--workers", "1", "--slots", "2", default_timers=True)

    # Keep a removed member's join file, which the rotation must invalidate.
    shutil.copy(cluster.directory / "n4.join", cluster.home / "removed.join")
    cluster.run("node", "remove", "n4")

    # A client inside a task keeps polling the cluster throughout the rotations.
    cluster.run("node", "label", "w1", "place=worker")
    program = cluster.start("run", "--require", "place=worker", sys.executable, "-c", POLLING_CLIENT)
    wait_until(cluster.tasks, timeout_s=60, what="the program is submitted")
    cluster.wait_running("t1")
    jobs: list[str] = []

    with Client(address=f"@{cluster.join_file}", timeout=120) as client:

        def advance_rotation(is_first_phase: bool) -> bool:
            """Start the next phase if all nodes have completed the last. Return whether the keys changed."""
            before = read(cluster.join_file).signing_certificates
            # An empty string starts a rotation, and the current certificates advance it.
            response = run_on(client, client._internal.members.rotate_key("" if is_first_phase else before))
            return response.certificates != before

        # Kill the leader in each of the three phases. The rotation waits until that member is back.
        for phase in range(3):
            jobs.append(cluster.submit("sleep", "0.2", "--array", "1-30"))
            wait_until(
                partial(advance_rotation, is_first_phase=phase == 0), timeout_s=60, what="the next step"
            )
            leader = cluster.leader()
            cluster.run("kill", leader)
            result = cluster.run("cluster", "rotate-key", "--timeout", "5s", code=ExitCode.WAIT_TIMED_OUT)
            assert f"raftctl node remove {leader}" in result.stderr
            cluster.run("node", "start", leader)
        cluster.run("cluster", "rotate-key")
        client.status()  # a client from before the rotation still works

    # The next command resumes an interrupted rotation.
    certificates = read(cluster.join_file).signing_certificates
    rotation = cluster.start("cluster", "rotate-key")
    wait_until(
        lambda: read(cluster.join_file).signing_certificates != certificates, timeout_s=60, what="a new key"
    )
    rotation.send_signal(signal.SIGKILL)
    rotation.communicate()
    cluster.run("cluster", "rotate-key")

    # The polling client and the jobs were not disturbed.
    (cluster.home / "end").touch()
    assert program.wait(COMMAND_TIMEOUT_S) == 0, program.communicate()
    program.communicate()
    cluster.run("wait", *jobs)
    assert len(cluster.task("t1")["attempts"]) == 1

    # The removed member's join file no longer works.
    stale_client = cluster.run("--join-file", "removed.join", "status", "--timeout", "2s", code=None)
    assert "signing key was rotated" in stale_client.stderr

    # A stopped worker reads the new key from its updated join file.
    cluster.run("node", "stop", "w1")
    cluster.run("cluster", "rotate-key")
    cluster.run("cluster", "restart")
    cluster.run("node", "start", "w1")
    cluster.run("run", "--require", "place=worker", "true")

    # A restored cluster has its own keys, and can rotate them.
    cluster.run("backup", "test.backup")
    cluster.run("cluster", "down", "--yes")
    cluster.up(1, "--from", "test.backup")
    cluster.run("cluster", "rotate-key")
