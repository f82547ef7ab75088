"""A cluster restored from a backup has every task that the original had accepted."""

import os

import pytest

from tests.support.process_cluster import ClusterFactory, ProcessCluster, shell
from tests.support.waiting import wait_until


@pytest.mark.main_path
def test_a_new_cluster_finishes_the_work_of_a_deleted_one(cluster: ClusterFactory) -> None:
    old = cluster(3)
    (old.home / "large").write_bytes(os.urandom(1_100_000))
    old.run("blob", "put", "large", "--name", "large")
    done = old.json("submit", "noop", "--wait")["task_id"]
    words = ("submit", "-o", "json", "--out", "file", "--wait", *shell("echo > file"))
    returning = old.run(*words).json()["task_id"]
    old.run(
        "submit", "--array", "0-3", *shell('while [ ! -e go ]; do sleep 0.05; done; echo "$HOME" >> ended')
    )
    wait_until(lambda: old.tasks("--state", "running"), 30, "tasks run")
    made = old.json("backup", "a.backup", "--without-results")
    assert (made["pending"] + made["running"], made["succeeded"], made["missing_blobs"]) == (4, 2, 0)
    assert (old.home / "a.backup").stat().st_mode & 0o777 == 0o600
    token = old.token.encode()
    assert token not in (old.home / "a.backup").read_bytes()
    old.run("cluster", "down")
    (old.home / "go").touch()

    new = ProcessCluster("new", old.home)
    new.up(2, "--from", "a.backup")
    assert "raftctl node uncordon --all" in new.run("status").stdout
    assert {task["state"] for task in new.tasks() if task["task_id"] not in (done, returning)} == {"pending"}
    refusal = new.run("task", "result", returning, "--into", "results", code=3).stderr
    assert f"the result of {returning} is not in the backup" in refusal
    assert "resubmit the task" in refusal
    new.run("node", "uncordon", "--all")
    new.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
    assert {task["state"] for task in new.tasks()} == {"succeeded"}
    assert (old.home / "ended").read_text() == f"{os.environ['HOME']}\n" * 4
    new.run("blob", "get", "large", "--into", "copy")
    assert (old.home / "copy").read_bytes() == (old.home / "large").read_bytes()
    assert "already exists" in new.run("cluster", "up", "--from", "a.backup", code=6).stderr
