"""The filters of ``raftctl task list``."""

from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.arrays import ArrayRange
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster


def test_list_filters_by_name_text_and_age(cluster: ThreadedCluster, cli: CliRunner) -> None:
    for name in ("exp1", "exp[2]", "my-exp"):  # t1, t2, t3
        cluster.submit(name=name)
    cluster.submit(array=ArrayRange.each({"lr": [0.1, 0.5]}), args=("--rate", "{lr}"))  # t4, t5
    cluster.finish_task("t3", pb.TASK_STATE_FAILED, reason="OSError: disk /data is full")

    for options, expected in (
        (("--name", "exp*"), "t1 t2"),
        (("--name", "exp?"), "t1"),
        (("--name", "exp"), ""),
        (("--name", "exp[2]"), "t2"),
        (("t1", "t3", "--name", "*exp"), "t3"),
        (("--search", "DISK * full"), "t3"),
        (("--search", "full*disk"), ""),
        (("--search", "rate 0.1"), "t4"),
        (("--search", "lr=0.5"), "t5"),
        (("--since", "1d", "--search", "exp"), "t1 t2 t3"),
        (("--since", "1ms", "--name", "exp1"), ""),  # the commands above took longer than this
    ):
        assert cli("task", "list", "-q", *options).out.split() == expected.split(), options
    assert cli("task", "list", "--since", "yesterday").code == ExitCode.USAGE
