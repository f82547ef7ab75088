"""Reading a program's stdout that is longer than its log. Programs run until the test finishes them."""

import pytest

from raftd import errors
from raftd.scheduler.state.model import TaskState
from raftd.slot.protocol.frames import AttemptReport
from raftd.spec.attempt_stats import AttemptStats
from raftd.spec.editions import Edition
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster

pytestmark = pytest.mark.ci

STDOUT = "".join(f"{number:0999}\n" for number in range(20_000))


def start_program(cluster: ThreadedCluster) -> None:
    cluster.submit(kind="shell", args=("program",), edition=Edition.V2)
    cluster.write_output("t1", STDOUT.encode(), b"warning\n")


def finish_program(cluster: ThreadedCluster) -> None:
    node, request = cluster.run(cluster._start(1))
    report = AttemptReport(request.token, "succeeded", result="stdout", stats=AttemptStats(exit_status=0))
    cluster.run(cluster._finish(node, 1, report))
    assert cluster._task("t1").state is TaskState.SUCCEEDED


def test_stdout_is_whole_during_and_after_the_run(cli: CliRunner, cluster: ThreadedCluster) -> None:
    start_program(cluster)
    assert cli("logs", "t1").out == STDOUT
    finish_program(cluster)
    for command in (("logs", "t1"), ("logs", "-f", "t1"), ("logs", "t1", "t1", "-q"), ("result", "t1")):
        assert cli(*command).out == STDOUT


@pytest.mark.parametrize("is_finished", [False, True])
def test_tail_skips_to_the_end(cli: CliRunner, cluster: ThreadedCluster, is_finished: bool) -> None:
    start_program(cluster)
    if is_finished:
        finish_program(cluster)
    result = cli("logs", "t1", "--tail", "3")
    assert result.out.endswith(STDOUT[-2000:])
    assert len(result.out) <= 3000
    assert max(request.cursors[0].stdout_offset for request in cluster.requests("Logs")) > 0.9 * len(STDOUT)


def test_logs_fails_while_the_stored_stdout_is_unreadable(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise errors.StorageError("cannot read the blob")

    start_program(cluster)
    finish_program(cluster)
    monkeypatch.setattr("raftd.blobs.fetcher.BlobFetcher.open", fail)
    result = cli("logs", "t1")
    assert result.code != 0
    assert "cannot read the blob" in result.err
