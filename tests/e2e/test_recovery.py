"""After losing two of three disks, all tasks and results on the third can be recovered into a new cluster."""

import shutil

from raftd.base.digests import digest_of
from raftd.errors import ExitCode
from tests.support.process_cluster import ClusterFactory, ProcessCluster, shell
from tests.support.waiting import wait_until

FRAME = bytes(1_000_000)


def test_recover_restores_tasks_after_losing_two_of_three_disks(make_cluster: ClusterFactory) -> None:
    source = make_cluster(size=3)
    finished_task = source.submit(
        "--out", "frame", "--wait", *shell(f"head -c {len(FRAME)} /dev/zero > frame")
    )
    source.submit("--array", "0-3", "sleep", "1000")

    # Choose a survivor that stores the result, and wait until it has the whole log.
    [blob] = source.json("blob", "list", digest_of(FRAME))
    survivor = blob["locations"][0]
    lost = [name for name in ("n1", "n2", "n3") if name != survivor]
    wait_until(
        lambda: len({node["last_applied"] for node in source.raft_status().values()}) == 1,
        timeout_s=30,
        what="replication",
    )
    expected_args = {task["task_id"]: task["args"] for task in source.tasks()}

    # Recovery is rejected while nodes run, while a quorum is intact, or if --lost is incomplete.
    recover = ("cluster", "recover", "--lost", ",".join(lost), "--into", "recovered.backup")
    result = source.run(*recover, code=ExitCode.ERROR)
    assert "nodes still running: n1, n2, n3" in result.stderr

    source.run("kill", "n1", "n2", "n3")
    recover_one = ("cluster", "recover", "--lost", lost[0], "--into", "x")
    result = source.run(*recover_one, code=ExitCode.ERROR)
    assert "are intact and form a quorum" in result.stderr

    for name in lost:
        shutil.rmtree(source.directory / name / "data")
    result = source.run(*recover_one, code=ExitCode.ERROR)
    assert f"--lost {','.join(lost)}" in result.stderr

    # A dry run reports the same plan, but writes nothing.
    plan = source.json(*recover, "--dry-run")
    assert not (source.home / "recovered.backup").exists()
    report = source.json(*recover)
    assert report["text"] == plan["text"]
    assert report["lost_nodes"] == lost
    assert report["tasks_without_files"] == []
    assert report["missing_names"] == []

    # A cluster restored from that backup has every task and the result.
    restored = ProcessCluster("new", source.home)
    restored.run("cluster", "up", "--from", "recovered.backup", "-n", "1")
    tasks = restored.tasks()
    assert {task["task_id"]: task["args"] for task in tasks} == expected_args
    assert {task["state"] for task in tasks if task["task_id"] != finished_task} == {"pending"}
    restored.run("task", "result", finished_task, "--into", "results")
    assert (source.home / "results" / "frame").read_bytes() == FRAME
