"""``status`` reports the concurrency limit that follows an OOM kill."""

from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.support.reasons import OOM_KILL


def test_limit_is_warning_until_victim_finishes(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.finish_task("t1", pb.TASK_STATE_FAILED, reason=OOM_KILL)

    status = cli("status", "--check", "-o", "json").json()
    [finding] = [finding for finding in status["findings"] if finding["code"] == "throttled"]
    assert (finding["severity"], finding["node"]) == ("warning", "n1")
    assert "t1" in finding["message"]
    assert not status["degraded"]

    cli("cancel", "t1")
    assert "throttled" not in [finding["code"] for finding in cli("status", "-o", "json").json()["findings"]]
