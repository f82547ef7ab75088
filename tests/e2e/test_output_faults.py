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


def test_run_fails_when_output_is_incomplete(cluster: ClusterFactory) -> None:
    made = cluster(1)
    block_output_files(made, range(1, 7))

    # Short stdout is also stored in the task record, so it needs no file.
    assert made.run("run", "echo", "from the record").stdout == "from the record\n"
    assert "stdout" in made.run("run", "seq", "200000", code=ExitCode.NOT_RUN).stderr
    assert made.run("run", "sh", "-c", "echo out; echo err >&2", code=ExitCode.NOT_RUN).stdout == "out\n"
    made.run("run", "sh", "-c", "echo out; exit 3", code=ExitCode.NOT_RUN)
    made.run("run", "--array", "20000-20001", "seq", "{}", code=ExitCode.NOT_RUN)

    partial = made.run("logs", "t2")
    assert partial.stdout.endswith("\n200000\n")
    assert "missing" in partial.stderr
    assert not made.run("result", "t2", code=ExitCode.NOT_FOUND).stdout
    made.run("logs", "t4", code=ExitCode.NOT_FOUND)


def test_logs_warns_that_lost_attempt_may_be_truncated(cluster: ClusterFactory) -> None:
    made = cluster(1)
    task_id = made.submit(*shell("echo $RAFTD_ATTEMPT; test $RAFTD_ATTEMPT != 1 || sleep 600"))
    wait_until(lambda: made.run("logs", task_id, code=None).stdout, 30, "the first line")
    made.run("node", "kill", "n1")
    made.run("node", "start", "n1")
    made.run("wait", task_id)

    for options in ((), ("--follow",)):
        result = made.run("logs", task_id, "--attempt", "1", *options)
        assert result.stdout == "1\n"
        assert "unknown" in result.stderr
    assert not made.run("logs", task_id).stderr
