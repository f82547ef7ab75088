"""After losing two of three disks, all tasks and results on the third can be recovered into a new cluster."""

import shutil

from raftd.base.digests import digest_of
from tests.support.process_cluster import ClusterFactory, ProcessCluster, shell
from tests.support.waiting import wait_until

FRAME = bytes(1_000_000)


def test_the_work_survives_the_loss_of_two_disks(cluster: ClusterFactory) -> None:
    old = cluster(3)
    finished = old.submit("--out", "frame", "--wait", *shell(f"head -c {len(FRAME)} /dev/zero > frame"))
    old.submit("--array", "0-3", "sleep", "1000")
    # The test is about what one node has. So choose one with the result, and wait until it has the whole log.
    left = old.json("blob", "list", digest_of(FRAME))[0]["locations"][0]
    lost = [name for name in ("n1", "n2", "n3") if name != left]
    wait_until(
        lambda: len({node["last_applied"] for node in old.raft_status().values()}) == 1, 30, "equal nodes"
    )
    before = {task["task_id"]: task["args"] for task in old.tasks()}
    recover = ("cluster", "recover", "--lost", ",".join(lost), "--into", "left.backup")
    assert "nodes still running: n1, n2, n3" in old.run(*recover, code=1).stderr
    old.run("kill", "n1", "n2", "n3")
    one_lost = ("cluster", "recover", "--lost", lost[0], "--into", "x")
    assert "are intact and form a quorum" in old.run(*one_lost, code=1).stderr
    for name in lost:
        shutil.rmtree(old.directory / name / "data")
    assert f"--lost {','.join(lost)}" in old.run(*one_lost, code=1).stderr
    planned = old.json(*recover, "--dry-run")
    assert not (old.home / "left.backup").exists()
    made = old.json(*recover)
    assert made["text"] == planned["text"]
    assert (made["lost_nodes"], made["tasks_without_files"], made["missing_names"]) == (lost, [], [])

    new = ProcessCluster("new", old.home)
    new.run("cluster", "up", "--from", "left.backup", "-n", "1")
    tasks = new.tasks()
    assert {task["task_id"]: task["args"] for task in tasks} == before
    assert {task["state"] for task in tasks if task["task_id"] != finished} == {"pending"}
    new.run("task", "result", finished, "--into", "results")
    assert (old.home / "results" / "frame").read_bytes() == FRAME
