"""Signing key rotation under load, with the leader killed at every step."""

from __future__ import annotations

import shutil
import signal
import sys

from raftctl import Client
from raftctl.client import admin_steps
from raftd.errors import ExitCode
from raftd.security.join_file import read
from tests.support.blocking import run_on
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ClusterFactory
from tests.support.waiting import wait_until

ASKS_THE_CLUSTER = """
import os, raftctl
from tests.support.waiting import wait_until
with raftctl.Client(timeout=120) as client:
    wait_until(lambda: client.status() and os.path.exists("end"), 900, "the end of the test")
"""


def test_nothing_is_lost_if_the_leader_is_killed_at_each_step(cluster: ClusterFactory) -> None:
    farm = cluster(4, "--workers", "1", "--slots", "2")
    shutil.copy(farm.directory / "n4.join", farm.home / "removed.join")
    farm.run("node", "remove", "n4")
    farm.run("node", "label", "w1", "place=worker")
    program = farm.start("run", "--require", "place=worker", sys.executable, "-c", ASKS_THE_CLUSTER)
    wait_until(farm.tasks, 60, "the program is submitted")
    farm.wait_running("t1")
    jobs: list[str] = []

    with Client(address=f"@{farm.join_file}", timeout=120) as client:

        def step() -> bool:
            """Take the next step if all nodes have taken the last one. Return whether the keys have changed."""
            before = read(farm.join_file).signing_certificates
            answer = run_on(client, admin_steps.rotate_key(client, before if jobs[1:] else ""))
            return answer.certificates != before

        for _ in range(3):
            jobs.append(farm.submit("sleep", "0.2", "--array", "1-30"))
            wait_until(step, 60, "the next step")
            leader = farm.leader()
            farm.run("kill", leader)
            waiting = farm.run("cluster", "rotate-key", "--timeout", "5s", code=ExitCode.WAIT_TIMED_OUT)
            assert f"raftctl node remove {leader}" in waiting.stderr
            farm.run("node", "start", leader)
        farm.run("cluster", "rotate-key")
        client.status()

    # A command that is killed leaves a renewal that the next one continues.
    certificates = read(farm.join_file).signing_certificates
    killed = farm.start("cluster", "rotate-key")
    wait_until(lambda: read(farm.join_file).signing_certificates != certificates, 60, "a new key")
    killed.send_signal(signal.SIGKILL)
    killed.communicate()
    farm.run("cluster", "rotate-key")

    (farm.home / "end").touch()
    assert program.wait(COMMAND_TIMEOUT_S) == 0, program.communicate()
    program.communicate()
    farm.run("wait", *jobs)
    assert len(farm.task("t1")["attempts"]) == 1
    removed = farm.run("--join-file", "removed.join", "status", "--timeout", "2s", code=None)
    assert "signing key was rotated" in removed.stderr

    # A worker that is off gets the new key from its file, which the command has written.
    farm.run("node", "stop", "w1")
    farm.run("cluster", "rotate-key")
    farm.run("cluster", "restart")
    farm.run("node", "start", "w1")
    farm.run("run", "--require", "place=worker", "true")

    # A cluster that begins with a backup has keys of its own, and can replace them.
    farm.run("backup", "farm.backup")
    farm.run("cluster", "down")
    farm.up(1, "--from", "farm.backup")
    farm.run("cluster", "rotate-key")
