"""Output that a real node cannot store, or loses in a crash, is never reported as complete."""

from raftd.errors import ExitCode
from tests.support.process_cluster import ClusterFactory, ProcessCluster, shell
from tests.support.waiting import wait_until


def block_output_files(cluster: ProcessCluster, task_ids: range) -> None:
    """Make it impossible to create these tasks' first output files, even for root, while the node stays healthy."""
    [directory] = (cluster.directory / "n1").glob("**/attempts")
    for task_id in task_ids:
        for stream in ("stdout", "stderr"):
            (directory / f"t{task_id}.1.{stream}").mkdir()


def test_run_prints_everything_or_exits_with_125(cluster: ClusterFactory) -> None:
    node = cluster(1)
    block_output_files(node, range(1, 7))
    assert node.run("run", "echo", "from the record").stdout == "from the record\n"
    assert "stdout" in node.run("run", "seq", "200000", code=125).stderr
    assert node.run("run", "sh", "-c", "echo out; echo err >&2", code=125).stdout == "out\n"
    node.run("run", "sh", "-c", "echo out; exit 3", code=125)
    node.run("run", "--array", "20000-20001", "seq", "{}", code=125)

    partial = node.run("logs", "t2")
    assert partial.stdout.endswith("\n200000\n")
    assert "missing" in partial.stderr
    assert not node.run("result", "t2", code=ExitCode.NOT_FOUND).stdout
    node.run("logs", "t4", code=ExitCode.NOT_FOUND)


def test_logs_says_that_the_length_of_a_lost_attempt_is_unknown(cluster: ClusterFactory) -> None:
    node = cluster(1)
    task_id = node.submit(*shell("echo $RAFTD_ATTEMPT; test $RAFTD_ATTEMPT != 1 || sleep 600"))
    wait_until(lambda: node.run("logs", task_id, code=None).stdout, 30, "the first line")
    node.run("node", "kill", "n1")
    node.run("node", "start", "n1")
    node.run("wait", task_id)
    for options in ((), ("--follow",)):
        lost = node.run("logs", task_id, "--attempt", "1", *options)
        assert lost.stdout == "1\n"
        assert "unknown" in lost.stderr
    assert not node.run("logs", task_id).stderr
