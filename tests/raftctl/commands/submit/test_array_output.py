"""Output and waiting behaviour of ``run`` and ``submit`` for job arrays."""

from __future__ import annotations

import io
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftctl.client.reads import output_follower
from raftctl.commands.task import bulk
from raftctl.commands.waiting import follow, spool
from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Cancel
from raftd.spec.file_names import STDOUT_RESULT_BYTES
from tests.raftctl.harness.cli_runner import BackgroundCommand, CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))


def heading_ids(stderr: str) -> list[str]:
    """Return the task ids in headings such as ``==> t1 cat 1 <==``."""
    return [line.split()[1] for line in stderr.splitlines() if "==>" in line]


def start_command(cli: CliRunner, cluster: ThreadedCluster, *argv: str) -> BackgroundCommand:
    command = BackgroundCommand(cli, *argv)
    wait_until(cluster.watch_stream_count, timeout_s=30, what="the watch is open")
    return command


@pytest.mark.cluster(output_limit_bytes=1024)
def test_run_fails_if_stdout_or_stderr_is_truncated(cli: CliRunner, cluster: ThreadedCluster) -> None:
    """A detached array does not buffer its output, even if a foreground command later attaches to it."""
    args = ("--request-id", "r", "--array", "1-2", "cat", "{}")
    cli("run", "-d", *args)
    command = start_command(cli, cluster, "run", "-q", *args)
    cluster.write_output("t1", b"one\n", stderr=b"x" * 5_000)
    cluster.write_output("t2", b"begin\n" + b"x" * 5_000 + b"end\n")
    cluster.finish_task("t1")
    cluster.finish_task("t2")

    result = command.result()
    assert result.code == ExitCode.NOT_RUN
    assert result.out.replace("x", "") == "one\nbegin\nend\n"
    assert "t1, t2 is incomplete" in result.err


@pytest.mark.cluster(size=3)
@pytest.mark.parametrize("size", [STDOUT_RESULT_BYTES, STDOUT_RESULT_BYTES + 1])
def test_short_stdout_survives_node_loss(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    """A program's result is the tail of its stdout."""
    if size > STDOUT_RESULT_BYTES:
        monkeypatch.setattr(follow, "LOST_NODE_TIMEOUT_S", 0.0)
    args = ("--request-id", "r", "--array", "1-1", "cat", "{}")
    cli("run", "-d", *args)
    cluster.start_task("t1", on="n3")
    cluster.write_output("t1", b"x" * size)
    cluster.finish_task("t1", inline=b"x" * STDOUT_RESULT_BYTES, exit_status=0)
    cluster.stop("n3")

    result = cli("run", *args)
    assert result.code == (0 if result.out == "x" * size else ExitCode.NOT_RUN)
    if size <= STDOUT_RESULT_BYTES:  # longer output survives only if it was replicated in time
        assert result.code == 0


@pytest.mark.cluster(output_limit_bytes=1024)
def test_array_with_redirected_stdout_prints_all_of_stderr(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = start_command(cli, cluster, "run", "--array", "1-1", "--stdout", "/logs/{}", "cat", "{}")
    cluster.write_output("t1", b"o" * 5_000, stderr=b"e" * 5_000)
    cluster.finish_task("t1")

    result = command.result()
    assert result.code == 0
    assert result.out == ""
    assert "e" * 5_000 in result.err
    assert not any(request.stdout_bytes for request in cluster.requests("AckOutput")), "stdout was downloaded"


def test_run_fails_if_no_node_serves_the_output(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follow, "LOST_NODE_TIMEOUT_S", 0.0)
    cluster.fail_rpcs("Logs", Failure("peer_unreachable"))
    command = start_command(cli, cluster, "run", "--array", "1-1", "cat", "{}")
    cluster.write_output("t1", b"x")
    cluster.finish_task("t1")

    assert command.result().code == ExitCode.NOT_RUN


def test_tasks_that_never_ran_share_one_line(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = start_command(cli, cluster, "run", "--array", "1-50", "false", "{}")
    cluster.propose(Cancel(job_id=1))
    _, *outcome_lines = command.result().err.splitlines()
    assert outcome_lines == ["t1 cancelled: cancelled", "j1 finished: 50 cancelled"]


def test_redirected_stdout_prints_headings_only_for_failures(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "dumb")  # no progress bar
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    command = start_command(cli, cluster, "run", "--array", "1-2", "cat", "{}")
    cluster.write_output("t1", b"out\n")
    cluster.write_output("t2", b"out\n")
    cluster.finish_task("t1")
    cluster.finish_task("t2", pb.TASK_STATE_FAILED, reason="exit status 1")

    assert heading_ids(command.result().err) == ["t2"]


def test_submit_file_waits_for_all_tasks(cli: CliRunner, cluster: ThreadedCluster) -> None:
    Path("tasks.json").write_text('[{"kind": "noop"}, {"kind": "noop"}]')
    command = start_command(cli, cluster, "submit", "--file", "tasks.json", "--wait")
    cluster.finish_task("t1")
    cluster.finish_task("t2", pb.TASK_STATE_FAILED, reason="boom")

    result = command.result()
    assert result.code == ExitCode.TASK_FAILED
    assert result.out == "submitted 2: t1 t2\nt1 succeeded on n1 in 0ms\nt2 failed on n1 in 0ms: boom\n"

    command = BackgroundCommand(cli, "submit", "--file", "tasks.json", "--wait", "-o", "json")
    wait_until(lambda: "t4" in cluster.tasks, timeout_s=30, what="the tasks are accepted")
    cluster.finish_task("t3")
    cluster.finish_task("t4", pb.TASK_STATE_FAILED, reason="boom")
    assert [task["state"] for task in command.result().json()] == ["succeeded", "failed"]


def test_logs_defaults_to_last_task(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop")
    cli("submit", "noop")
    cluster.write_output("t2", b"one\ntwo\n")
    assert cli("logs", "--tail", "1").out == "two\n"


def test_cancel_all_cancels_pending_and_running_tasks(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop")
    cli("submit", "noop")
    cluster.start_task("t2")
    assert cli("cancel", "--all").code == 0

    cli("wait", "t2")
    assert {task.state for task in cluster.tasks.values()} == {pb.TASK_STATE_CANCELLED}


def test_failed_wait_reports_submitted_ids(cli: CliRunner, cluster: ThreadedCluster) -> None:
    """Otherwise, the user would not know their ids, and might submit them again."""
    Path("tasks.json").write_text('[{"kind": "noop"}, {"kind": "noop"}]')
    cluster.fail_rpcs("Watch", Failure("permission_denied"))
    result = cli("submit", "--file", "tasks.json", "--wait", "-o", "json")
    assert result.code != 0
    assert "t1 t2 continue in the cluster" in result.err


@pytest.mark.parametrize("line", ["run cat", "run --each-line - cat {}", "submit --file -"])
def test_timeout_applies_to_reading_stdin(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    read_fd, write_fd = os.pipe()
    with open(read_fd) as stdin, open(write_fd, "wb"):
        monkeypatch.setattr(sys, "stdin", stdin)
        assert "timed out" in cli("--timeout", "10ms", *line.split()).err
    assert not cluster.tasks


def test_find_exec_braces_trigger_placeholder_warning(cli: CliRunner) -> None:
    find = ("shell", "--", "find", "{dir}", "-exec", "rm")
    assert "index" in cli("submit", "--each", "dir=a,b", *find, "{}", "+").err
    assert "index" not in cli("submit", "--each", "dir=a,b", "--each", "text={}", *find, "{text}", "+").err


def test_cancel_all_cancels_running_tasks_last(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pending tasks are cancelled newest first, because they may depend on older ones."""
    monkeypatch.setattr(bulk, "_CANCEL_BATCH_SIZE", 1)
    for argv in (["--array", "1-1"], [], ["--array", "1-1"], []):
        cli("submit", "noop", *argv)
    cluster.start_task("t1")
    assert cli("cancel", "all").code == 0
    assert [list(request.ids) for request in cluster.requests("Cancel")] == [["t4"], ["j2"], ["t2"], ["j1"]]


@pytest.mark.cluster(output_limit_bytes=1024)
def test_output_is_spooled_and_only_final_attempt_printed(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output_follower, "POLL_INTERVAL_S", 0.01)
    options = ("-k", "--tag", "--retries", "1", "--backoff", "1ms..1ms", "--array", "7-8")
    command = start_command(cli, cluster, "run", *options, "cat", "{}")
    cluster.write_output("t1", b"discarded\n")
    cluster.write_output("t2", b"line\n" * 2000 + b"par")
    wait_until(
        lambda: any(request.task_id == "t2" for request in cluster.requests("AckOutput")),
        timeout_s=30,
        what="t2 is drained",
    )

    cluster.write_output("t2", b"tial\n")
    cluster.finish_task("t2")
    cluster.finish_task("t1", pb.TASK_STATE_FAILED)
    cluster.write_output("t1", b"final\n")
    cluster.finish_task("t1")

    result = command.result()
    assert result.code == 0
    assert result.out == "7\tfinal\n" + "8\tline\n" * 2000 + "8\tpartial\n"


def test_full_spool_reports_incomplete_tasks(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "shutil", SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=2000)))
    command = start_command(cli, cluster, "run", "--array", "1-3", "cat", "{}")
    for task_id, stdout in (("t1", b"x" * 5000), ("t2", b"fits\n"), ("t3", b"x" * 5000)):
        cluster.write_output(task_id, stdout)
        cluster.finish_task(task_id, inline=stdout[-STDOUT_RESULT_BYTES:])

    result = command.result()
    assert result.code == ExitCode.NOT_RUN
    assert result.out == "fits\n"
    assert "TMPDIR" in result.err
    assert "t1, t3 is incomplete" in result.err


def test_spool_file_reuses_freed_blocks(tmp_path: Path) -> None:
    with (tmp_path / "spool").open("w+b") as file:
        blocks = spool.SpoolFile(file)
        live_block = blocks.put(b"held")
        for size in range(1000):
            data = os.urandom(size)
            block = blocks.put(data)
            assert blocks.pop(block, size) == data
        assert blocks.pop(live_block, len(b"held")) == b"held"

    # Without reuse, the file would grow to about 500 kB.
    assert (tmp_path / "spool").stat().st_size < 4000


def test_short_tasks_without_output_need_no_output_rpcs(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output_follower, "POLL_INTERVAL_S", 600.0)
    args = ("--request-id", "r", "--array", "1-2", "true", "{}")
    command = start_command(cli, cluster, "run", *args)
    cluster.finish_task("t1")
    cluster.finish_task("t2")

    assert command.result().code == 0
    assert cluster.rpc_count("Logs") == cluster.rpc_count("AckOutput") == 0

    # A detached run with the same request id is a duplicate, unless its command differs.
    assert cli("run", "-d", "-q", *args).out == "j1\n"
    assert cli("run", "-d", *args, "different").code != 0


@pytest.mark.parametrize(
    ("args", "message"), [("-k true", "job array"), ("--tag -d --array 1-2 echo {}", "-d")]
)
def test_output_options_require_a_foreground_array(
    cli: CliRunner, cluster: ThreadedCluster, args: str, message: str
) -> None:
    assert message in cli("run", *args.split()).err
    assert not cluster.tasks


def test_files_can_be_fetched_while_the_job_runs(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("run", "-d", "--array", "1-3", "--out", "f{}", "touch", "f{}")
    cluster.finish_task("t1", pb.TASK_STATE_FAILED)
    cluster.finish_task("t2", files={"f2": b"2"})

    result = cli("result", "j1", "--into", "out")
    assert result.code == ExitCode.ERROR
    assert os.listdir("out") == ["f2"]
    assert "t3 has not finished yet; t1 has failed" in result.err

    # Once the job has finished, the rest can be fetched.
    cluster.finish_task("t3", files={"f3": b"3"})
    assert "raftctl result j1 --into" in cli("wait", "j1").err
    assert "--into" not in cli("wait", "t1").err
    assert cli("result", "j1", "--into", "out").code == ExitCode.TASK_FAILED
    assert sorted(os.listdir("out")) == ["f2", "f3"]


def test_task_failure_takes_precedence_over_its_lost_output(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "shutil", SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=2000)))
    command = start_command(cli, cluster, "run", "--array", "1-2", "cat", "{}")
    cluster.write_output("t1", b"x" * 5000)
    cluster.finish_task("t1", pb.TASK_STATE_FAILED)
    cluster.finish_task("t2")

    result = command.result()
    assert result.code == ExitCode.TASK_FAILED
    assert "TMPDIR" in result.err


def test_headings_start_with_first_multiline_output(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = start_command(cli, cluster, "run", "--array", "1-4", "--keep-order", "cat", "{}")
    for task_id, data in {"t1": b"a\n", "t2": b"b\n", "t3": b"c\nd\n", "t4": b"e\n"}.items():
        cluster.write_output(task_id, data)
        cluster.finish_task(task_id)
    result = command.result()
    assert result.out == "a\nb\nc\nd\ne\n"
    assert heading_ids(result.err) == ["t3", "t4"]
