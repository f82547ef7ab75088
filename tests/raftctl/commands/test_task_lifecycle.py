"""``submit``, ``task``, ``job`` and ``render`` against a cluster."""

from __future__ import annotations

import itertools
import json
import pickle
import re
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftctl.client.async_client import AsyncClient
from raftctl.client.calls import requests
from raftctl.client.submission import Submission
from raftctl.commands.render import image
from raftd.errors import ExitCode, NoLeader
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import SetLabels
from tests.raftctl.harness.cli_runner import BackgroundCommand, CliRunner, CommandResult
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import ALL_METHODS, Failure
from tests.support.reasons import exit_status_reason
from tests.support.terminal import on_terminal
from tests.support.waiting import wait_until

TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z")


def test_submit_prints_the_id(cli: CliRunner, cluster: ThreadedCluster) -> None:
    assert cli("submit", "noop").out == "submitted t1\n"
    assert cli("-q", "submit", "noop").out == "t2\n"
    assert cli("submit", "noop", "-o", "name").out == "t3\n"
    assert cli("submit", "noop", "-o", "json").json()["task_id"] == "t4"

    result = cli("submit", "sleep", "{}", "--array", "2-4", "-o", "json")
    assert result.json()["job_id"] == "j1"
    assert result.json()["task_ids"] == ["t5", "t6", "t7"]
    assert [list(cluster.tasks[f"t{n}"].args) for n in (5, 6, 7)] == [["2"], ["3"], ["4"]]


def test_submit_accepts_options_between_arguments(
    cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path
) -> None:
    (tmp_path / "input").write_bytes(b"bytes")
    line = "submit --priority 7 shell --retries 3 1 --name nap --env A=1=2 --run-timeout 5m --env B="
    result = cli(
        *line.split(), "--stdin", str(tmp_path / "input"), "--backoff", "1s..60s", "--", "--not-an-option"
    )
    assert result.code == 0, result.err

    task = cluster.tasks["t1"]
    assert list(task.args) == ["1", "--not-an-option"]
    assert cluster.runtime_env("t1").env.items() >= {b"A": b"1=2", b"B": b""}.items()
    assert task.name == "nap"
    assert task.priority == 7
    assert task.retries == 3
    assert task.run_timeout_ms == 300_000


def test_request_id_deduplicates_submissions(cli: CliRunner, cluster: ThreadedCluster) -> None:
    ids = {cli("-q", "submit", "noop", "--request-id", "once").out for _ in range(3)}
    assert ids == {"t1\n"}
    assert len(cluster.tasks) == 1
    assert "duplicate request id" in cli("submit", "noop", "--request-id", "once").out


def test_internal_retry_is_not_reported_as_duplicate(cli: CliRunner, cluster: ThreadedCluster) -> None:
    lost_response = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.nodes["n1"].failures["Submit"] = [lost_response]
    assert cli("submit", "noop").out == "submitted t1\n"
    assert cluster.batch_sizes == [1, 1], "the request was sent twice"


def test_unknown_kind_is_rejected(cli: CliRunner) -> None:
    result = cli("submit", "juggle")
    assert result.code == ExitCode.USAGE
    assert result.out == ""
    assert "'juggle'" in result.err


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("echo hello you", "run echo hello you"),
        ("--wait train.py", "run python train.py"),
        ("--array 1-3 echo {}", "run -d --array 1-3 echo {}"),
        ("--array 1-3 echo -- -n {}", "run -d --array 1-3 echo -n {}"),
        ("--each x=1,2 python train.py {x}", "run -d --each x=1,2 python train.py {x}"),
        ("python -- train.py --epochs 3", "run python train.py --epochs 3"),
    ],
)
def test_program_as_kind_suggests_equivalent_run_command(line: str, suggestion: str, cli: CliRunner) -> None:
    result = cli("submit", *line.split())
    assert result.code == ExitCode.USAGE
    assert result.err.endswith(f" {suggestion}\n")


def test_full_queue_exits_with_rejected(cli: CliRunner, cluster: ThreadedCluster) -> None:
    queue_full = Failure("queue_full", "the queue holds 100000 tasks", grpc.StatusCode.RESOURCE_EXHAUSTED)
    cluster.nodes["n1"].failures["Submit"] = [queue_full]
    assert cli("submit", "noop").code == ExitCode.REJECTED


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(size=3)
def test_submit_without_quorum_suggests_retry_with_request_id(
    cli: CliRunner, cluster: ThreadedCluster
) -> None:
    cluster.stop("n2", "n3")
    cluster.clear_leader()

    result = cli("submit", "noop", "--timeout", "500ms", "--request-id", "mine")
    assert result.code == ExitCode.UNAVAILABLE
    assert result.out == ""
    assert "no quorum" in result.err
    assert "--request-id mine" in result.err


def test_submit_waits_and_prints_the_outcome(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = BackgroundCommand(cli, "submit", "noop", "--wait")
    cluster.finish_task("t1")
    result = command.result()
    assert result.code == 0
    assert result.out == "submitted t1\nt1 succeeded on n1 in 0ms\n"

    command = BackgroundCommand(cli, "submit", "noop", "--wait", "-o", "json")
    cluster.finish_task("t2", pb.TASK_STATE_FAILED, reason="boom")

    result = command.result()
    assert result.code == ExitCode.TASK_FAILED
    assert result.json()["task_id"] == "t2"
    assert result.json()["state"] == "failed"
    assert result.json()["reason"] == "boom"


def test_timed_out_wait_still_prints_id(cli: CliRunner, cluster: ThreadedCluster) -> None:
    result = cli("submit", "noop", "--wait", "--timeout", "2s")
    assert result.code == ExitCode.WAIT_TIMED_OUT
    assert result.out == "submitted t1\n"
    assert "try: raftctl wait t1" in result.err

    result = cli("submit", "noop", "--wait", "--timeout", "2s", "-o", "json")
    assert result.code == ExitCode.WAIT_TIMED_OUT
    assert result.json()["task_id"] == "t2"

    result = cli("submit", "noop", "--array", "0-1", "--wait", "--timeout", "2s", "-q")
    assert result.code == ExitCode.WAIT_TIMED_OUT
    assert result.out == "j1\n"


def test_task_info_has_the_documented_keys(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "sleep", "1")
    cluster.finish_task("t1", inline=b"slept")

    document = cli("task", "info", "t1", "-o", "json").json()
    assert document["task_id"] == "t1"
    assert document["kind"] == "sleep"
    assert document["args"] == ["1"]
    assert document["state"] == "succeeded"

    [attempt] = document["attempts"]
    assert attempt["number"] == 1
    assert attempt["node"] == "n1"
    assert attempt["outcome"] == "succeeded"
    assert re.fullmatch(r"1\.\d+", attempt["fencing_token"])
    assert TIMESTAMP.fullmatch(attempt["started_at"])
    assert TIMESTAMP.fullmatch(attempt["finished_at"])
    assert document["result"] == {"text": "slept", "size_bytes": 5}
    assert "succeeded" in cli("task", "info", "t1").out

    result = cli("task", "info", "t99")
    assert result.code == ExitCode.NOT_FOUND
    assert result.out == ""
    assert result.err.endswith("try: raftctl task list\n")


def test_relative_times_use_cluster_clock(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop", "--array", "0-1")
    later_ms = cluster.tasks["t1"].submitted_at_ms + 120_000

    def advance_clock(response: Any) -> None:
        response.read.wall_ms = later_ms

    for method in ("GetTask", "ListTasks"):
        cluster.nodes["n1"].response_hooks[method] = advance_clock
    for argv in (("task", "info", "t1"), ("task", "list")):
        assert "2m00s ago" in cli(*argv).out


def test_task_list_formats_and_filters(cli: CliRunner, cluster: ThreadedCluster) -> None:
    assert cli("task", "list", "-o", "json").json() == []
    assert cli("task", "list").out == ""

    cli("submit", "noop", "--array", "0-4")
    cluster.finish_task("t2")

    tasks = cli("task", "list", "-o", "json").json()
    assert [task["task_id"] for task in tasks] == ["t1", "t2", "t3", "t4", "t5"]
    assert cli("task", "list", "--state", "succeeded", "-o", "name").out == "t2\n"
    assert len(cli("task", "list", "--limit", "2", "-o", "json").json()) == 2

    lines = cli("task", "list", "j1").out.splitlines()
    assert lines[0].split()[:2] == ["ID", "STATE"]
    assert [line.split()[0] for line in lines[1:]] == ["t1", "t2", "t3", "t4", "t5"]
    assert cli("task", "list", "--state", "asleep").code == ExitCode.USAGE


def test_result_writes_binary_data_to_file(cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path) -> None:
    cli("submit", "noop", "--array", "0-2")
    cluster.finish_task("t1", blob=b"\x00\xff" * 3000)
    file = tmp_path / "result.bin"
    assert cli("task", "result", "t1", "-o", str(file)).code == 0
    assert file.read_bytes() == b"\x00\xff" * 3000

    result = cli("task", "result", "t2")
    assert result.code == ExitCode.ERROR
    assert "try: raftctl wait t2" in result.err


def test_cancel_continues_after_an_unknown_id(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop", "--array", "0-2")
    result = cli("task", "cancel", "t1", "t77")
    assert result.code == ExitCode.NOT_FOUND
    assert result.out == "t1 cancelled\n"
    assert "t77" in result.err

    # Cancelling the job affects only the remaining tasks.
    assert cli("job", "cancel", "j1").out == "j1: 2 tasks cancelled\n"
    assert cli("task", "cancel", "t1").out == "t1 is already cancelled\n"
    assert cli("job", "info", "j1", "-o", "json").json()["cancelled"] == 3
    assert cli("job", "wait", "j1").code == ExitCode.TASK_FAILED
    assert cli("task", "wait", "t1", "t2").code == ExitCode.TASK_FAILED


def test_priority_applies_to_unfinished_tasks_and_jobs(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop")
    cli("submit", "noop", "--array", "0-2")
    assert cli("task", "priority", "t1", "j1", "10").code == 0
    assert cli("task", "priority", "t1", "-10", "-o", "json").json() == {
        "id": "t1",
        "state": "pending",
        "changed_count": 1,
        "error": None,
    }
    assert [cluster.tasks[f"t{number}"].priority for number in range(1, 5)] == [-10, 10, 10, 10]

    cluster.finish_task("t1")
    result = cli("task", "priority", "t1", "t2", "3")
    assert result.code == ExitCode.REJECTED
    assert result.out == "t2 has priority 3\n"
    assert "priority of finished task t1" in result.err


@pytest.mark.parametrize("argv", [["t1"], ["5"], ["t1", "high"], ["t1", "--hihg", "5"], ["t1", "3000000000"]])
def test_invalid_priority_arguments_are_rejected(
    cli: CliRunner, cluster: ThreadedCluster, argv: list[str]
) -> None:
    cli("submit", "noop")
    result = cli("task", "priority", *argv)
    assert result.code == ExitCode.USAGE, result.err
    assert cluster.tasks["t1"].priority == 0


@pytest.mark.parametrize(
    ("argv", "message"),
    [(["noop"], "KIND"), (["--in", "x"], "--in cannot"), (["--follow"], "--follow")],
)
def test_file_submission_rejects_inapplicable_options(
    cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path, argv: list[str], message: str
) -> None:
    file = tmp_path / "work.json"
    file.write_text('{"kind": "noop"}', encoding="utf-8")

    result = cli("submit", "--file", str(file), *argv)
    assert result.code == ExitCode.USAGE
    assert message in result.err
    assert not cluster.tasks
    assert cli("submit", "-q", "--file", str(file)).out.strip() == "t1"


def test_logs_keeps_stdout_and_stderr_separate(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.write_output("t1", b"out\n", stderr=b"err\n")
    cluster.finish_task("t1")
    for argv in (("logs", "t1"), ("task", "logs", "t1", "-f")):
        result = cli(*argv)
        assert result.code == 0
        assert result.out == "out\n"
        assert result.err == "err\n"


@pytest.mark.cluster(output_limit_bytes=1024)
def test_missing_output_is_reported_on_stderr(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.write_output("t1", b"first\n" + b"x" * 1_258_291 + b"last\n", stderr=b"FATAL\n")
    cluster.finish_task("t1")
    for argv in (("logs", "t1"), ("logs", "t1", "-f"), ("-q", "logs", "t1")):
        result = cli(*argv)
        assert result.out.replace("x", "") == "first\nlast\n"
        assert result.err == "FATAL\n... 1.2 MiB of stdout missing here ...\n"


def make_tile(number: int) -> bytes:
    """Return tile `number` of a frame of 4x2 pixels that has two tiles of 2x2."""
    frame = (4, 2, 2)  # width, height, tile count
    rect = (number * 2, 0, 2, 2)  # x, y, width, height
    digest = b"\x07" * 32
    header = image.HEADER.pack(image.MAGIC, image.FORMAT_VERSION, *frame, number, *rect, digest)
    channels = [0.1 * (number + 1)] * 12  # four grey RGB pixels
    return header + struct.pack("<12f", *channels)


@pytest.mark.cluster(size=3)
def test_render_survives_worker_loss_and_failover(
    cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path
) -> None:
    file = tmp_path / "image.exr"
    frame = ("--width", "4", "--height", "2", "--tiles", "2x1")
    argv = ("render", *frame, "-o", str(file), "-o", "json", "--request-id", "frame")
    cluster.start_worker("w1")

    command = BackgroundCommand(cli, *argv)
    cluster.start_task("t1", on="w1")
    cluster.lose_node("w1")
    cluster.finish_task("t2", blob=make_tile(1))
    cluster.make_leader("n2")
    cluster.stop("n1")
    cluster.finish_task("t1", blob=make_tile(0))

    result = command.result()
    assert result.code == 0, result.err
    assert result.json()["width"] == 4
    assert result.json()["height"] == 2
    assert result.json()["tiles"] == 2
    assert result.json()["rendered_again"] == 1, "only the lost worker's tile"
    assert result.json()["retry_reasons"] == {"node_lost": ["w1"]}
    assert result.json()["job_id"] == "j1"
    assert file.read_bytes()

    repeat_result = cli(*argv)
    assert repeat_result.code == 0
    assert repeat_result.json()["sha256"] == result.json()["sha256"]
    assert len(cluster.tasks) == 2, "finished tiles must be reused"


def test_failed_tile_aborts_render(cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path) -> None:
    file = tmp_path / "image.png"
    command = BackgroundCommand(cli, "render", "--tiles", "2x1", "-o", str(file))
    wait_until(cluster.watch_stream_count, timeout_s=10, what="the watch is open")
    cluster.finish_task("t1", pb.TASK_STATE_FAILED, reason="no light")

    result = command.result()
    assert result.code == ExitCode.TASK_FAILED
    assert "error: tile 0 (t1) failed: no light" in result.err
    assert cluster.tasks["t2"].state == pb.TASK_STATE_CANCELLED
    assert not file.exists()


def test_accepted_tasks_are_printed_if_the_cluster_is_lost(
    cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the printed request id the command can be repeated without submitting a task twice."""
    monkeypatch.setattr(requests, "MAX_BATCH_SIZE", 2)
    file = tmp_path / "tasks"
    file.write_text(json.dumps([{"kind": "noop"}] * 5))
    submit_many = AsyncClient.submit_many
    calls = itertools.count(1)

    async def fail_second_batch(client: AsyncClient, batch: Sequence[Submission]) -> Any:
        if next(calls) == 2:
            raise NoLeader("no leader")
        return await submit_many(client, batch)

    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "submit_many", fail_second_batch)
        result = cli("submit", "--file", str(file))

    assert result.code == ExitCode.UNAVAILABLE
    assert result.out == "submitted 2: t1 t2\n"
    assert "3 submissions may or may not have been accepted" in result.err

    match = re.search(r"--request-id ([^\s,]+)", result.err)
    assert match
    assert cli("submit", "--file", str(file), "--request-id", match[1]).code == 0
    assert len(cluster.tasks) == 5


@pytest.mark.parametrize(
    "argv",
    [
        ("submit", "noop", "--priority", "3000000000"),
        ("submit", "noop", "--retries", "5000000000"),
        ("submit", "noop", "--follow", "-o", "json"),
        ("events", "-o", "name"),
        ("status", "-w", "-o", "name"),
    ],
)
def test_invalid_option_values_are_rejected(
    cli: CliRunner, cluster: ThreadedCluster, argv: tuple[str, ...]
) -> None:
    result = cli(*argv)
    assert result.code == ExitCode.USAGE
    assert result.out == ""
    assert len(cluster.tasks) == 0
    assert "bug" not in result.err


def test_unauthenticated_watch_prints_reason(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.fail_rpcs(
        ALL_METHODS, Failure("unauthenticated", "a wrong token", grpc.StatusCode.UNAUTHENTICATED)
    )
    result = cli("status", "-w", "-o", "json")
    assert "bug" not in result.err
    assert "token" in result.err


def test_submit_warns_if_dependency_already_failed(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.finish_task("t1", pb.TASK_STATE_FAILED)

    result = cli("submit", "noop", "--after", "t1")
    assert result.code == 0
    assert result.out == "submitted t2\n"
    assert "t2 cancelled" in result.err
    assert "depends on t1" in result.err

    result = cli("submit", "noop", "--after", "t1", "--wait")
    assert result.err.count("depends on") <= 1, "the reason must not be repeated"


def test_unschedulable_task_is_accepted_with_warning(
    cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path
) -> None:
    submit_gpu_task = ("submit", "noop", "--require", "gpu=yes")
    result = cli(*submit_gpu_task)
    assert result.code == 0
    assert result.out == "submitted t1\n"
    assert "gpu=yes" in result.err
    assert "raftctl task explain t1" in result.err
    assert "t2 now" in cli(*submit_gpu_task, "--array", "0-3", "-o", "json").err

    # A file gets one warning, for its first unschedulable task.
    (tmp_path / "many").write_text(
        '[{"kind": "noop"}, {"kind": "noop", "cpus": 9}, {"kind": "noop", "cpus": 9}]'
    )
    notes = cli("submit", "--file", str(tmp_path / "many")).err.splitlines()
    assert [note.partition(" now ")[0] for note in notes] == ["note: no node can run t7"]
    assert cli(*submit_gpu_task, "-q").err == ""

    injection_result = cli("submit", "noop", "--require", "gpu=\nerror: no")
    assert len(injection_result.err.splitlines()) == 1, "a value cannot forge a line"

    # There is no warning once a node matches.
    cli("node", "label", "n1", "gpu=yes")
    assert cli(*submit_gpu_task).err == ""


def test_explain_failure_does_not_fail_submit(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].persistent_failures["Explain"] = Failure("internal", "oops", grpc.StatusCode.INTERNAL)
    assert cli("submit", "noop", "--cpus", "2") == CommandResult(code=0, out="submitted t1\n", err="")


def test_waiting_shows_one_live_line_on_a_terminal(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def capture_screen(*argv: str, expected: str, task_ids: Sequence[str]) -> list[str]:
        with on_terminal(monkeypatch) as terminal:
            command = BackgroundCommand(cli, *argv)
            wait_until(lambda: expected in terminal.text(), timeout_s=10, what=expected)
            for task_id in task_ids:
                cluster.finish_task(task_id)
            assert command.result().code == 0
        return terminal.screen()

    monkeypatch.setenv("NO_COLOR", "1")
    progress_bar = f"{'─' * 20} 0/2, 0 running, 0 failed"
    summary = "j1 finished: 2 succeeded"

    screen = capture_screen(
        "submit", "noop", "--array", "0-1", "--wait", expected=f"j1 {progress_bar}", task_ids=("t1", "t2")
    )
    assert screen == ["submitted j1: 2 tasks, t1 to t2", summary, ""], "the progress line is removed"

    cli("submit", "noop", "--array", "0-1")
    screen = capture_screen(
        "task", "wait", "t3", "t4", expected=f"2 tasks {progress_bar}", task_ids=("t3", "t4")
    )
    assert screen == ["t3 succeeded on n1 in 0ms", "t4 succeeded on n1 in 0ms", ""]

    cli("submit", "noop")
    screen = capture_screen("task", "wait", "t5", expected="t5 is about to start", task_ids=("t5",))
    assert screen[0].startswith("t5 succeeded")


def test_follow_prints_output_of_every_array_task(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = BackgroundCommand(cli, "submit", "noop", "--array", "7-9", "--follow")
    wait_until(cluster.watch_stream_count, timeout_s=10, what="the watch is open")
    cluster.write_output("t1", b"one\n")
    cluster.write_output("t2", stderr=b"no light\n")
    cluster.finish_task("t2", pb.TASK_STATE_FAILED, reason="exit status 1")
    cluster.finish_task("t1")
    cluster.finish_task("t3")

    result = command.result()
    assert result.code == ExitCode.TASK_FAILED
    assert result.out == "one\n", "stdout must contain only task output"
    assert "==> t2 noop [8] <==\nno light\n" in result.err
    assert "2 succeeded, 1 failed" in result.err
    assert "raftctl retry j1" in result.err


def test_logs_skips_tasks_without_output(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop", "--array", "1-4")
    for task_id, stdout in {"t1": b"1\n", "t2": b"", "t3": b"3\n", "t4": b"4\n"}.items():
        cluster.write_output(task_id, stdout)
        cluster.finish_task(task_id)
    assert cli("logs", "j1").out == "1\n3\n4\n"
    requested_ids = {cursor.task_id for request in cluster.requests("Logs") for cursor in request.cursors}
    assert requested_ids == {"t1", "t3", "t4"}


def test_follow_omits_initial_unschedulable_warning(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = BackgroundCommand(cli, "submit", "noop", "--require", "gpu=yes", "--follow")
    wait_until(cluster.watch_stream_count, timeout_s=10, what="the watch is open")
    cluster.propose(SetLabels("n1", (("gpu", "yes"),)))
    cluster.finish_task("t1")
    assert "note:" not in command.result().err, "--follow prints its own notice later"


def test_wait_summarizes_array_failures(cli: CliRunner, cluster: ThreadedCluster) -> None:
    command = BackgroundCommand(cli, "submit", "noop", "--array", "7-9", "--wait")
    wait_until(cluster.watch_stream_count, timeout_s=20, what="the watch is open")
    cluster.finish_task("t1")
    cluster.finish_task("t2", pb.TASK_STATE_FAILED, reason=exit_status_reason(1, "no light"))
    cluster.finish_task("t3", pb.TASK_STATE_FAILED, reason=exit_status_reason(1, "no camera"))

    result = command.result()
    for outcome in (result, cli("wait", "j1"), cli("job", "wait", "j1")):
        assert outcome.code == ExitCode.TASK_FAILED
        assert "1 x no light (8)\n1 x no camera (9)\n" in outcome.out
        assert "raftctl retry j1" in outcome.err
    assert cli("job", "retry", "j1").err.endswith("try: raftctl retry j1\n")


def test_result_displays_only_plain_pickles_on_terminal(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli("submit", "noop")
    cli("submit", "noop")
    cli("submit", "noop")
    cluster.finish_task("t1", inline=pickle.dumps({"slope": 1.5}))
    cluster.finish_task("t2", inline=pickle.dumps(Path("model")))

    with on_terminal(monkeypatch) as terminal:
        assert cli("task", "result", "t1").code == 0
        assert cli("task", "result", "t2").code == ExitCode.ERROR
    assert terminal.screen()[0] == "{'slope': 1.5}"
    assert "pickle.loads(raftctl.Client().result('t2'))" in " ".join(terminal.screen())


def test_listings_show_newest_entries_in_ascending_order(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "noop", "--array", "1-3")
    cli("submit", "noop", "--array", "1-3")
    cluster.finish_task("t6")

    result = cli("task", "list", "--limit", "2")
    assert [line.split()[0] for line in result.out.splitlines()] == ["ID", "t5", "t6"]
    assert "--limit 20" in result.err
    assert cli("task", "list", "--limit", "2", "-q").out == "t5\nt6\n"

    for task_id in ("t4", "t5"):
        cluster.finish_task(task_id)
    assert cli("job", "list", "-q").out == "j1\nj2\n", "finished jobs are listed too"
    assert cli("job", "list", "-q", "--unfinished").out == "j1\n"
