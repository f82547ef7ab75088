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
from raftctl.commands.render.command import format_summary
from raftd.errors import ExitCode, NoLeader
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import SetLabels
from raftd.spec.arrays import ArrayRange
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import EVERYTHING, Failure
from tests.raftctl.harness.shell import BackgroundCommand, CommandResult, Shell
from tests.support.reasons import exit_status_reason
from tests.support.terminal import on_terminal
from tests.support.waiting import wait_until

TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z")


def test_submit_prints_the_id(shell: Shell, cluster: ThreadedCluster) -> None:
    assert shell("submit", "noop").out == "submitted t1\n"
    assert shell("-q", "submit", "noop").out == "t2\n"
    assert shell("submit", "noop", "-o", "name").out == "t3\n"
    assert shell("submit", "noop", "-o", "json").value["task_id"] == "t4"
    ran = shell("submit", "sleep", "{}", "--array", "2-4", "-o", "json")
    assert (ran.value["job_id"], ran.value["task_ids"]) == ("j1", ["t5", "t6", "t7"])
    assert [list(cluster.tasks[f"t{n}"].args) for n in (5, 6, 7)] == [["2"], ["3"], ["4"]]


def test_every_option_of_submit_reaches_the_cluster(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path
) -> None:
    (tmp_path / "input").write_bytes(b"bytes")
    ran = shell(
        *("submit", "--priority", "7", "shell", "--retries", "3", "1", "--name", "nap", "--env", "A=1=2"),
        *(
            "--run-timeout",
            "5m",
            "--env",
            "B=",
            "--stdin",
            str(tmp_path / "input"),
            "--backoff",
            "1s..60s",
        ),
        *("--", "--not-an-option"),
    )
    assert ran.code == 0, ran.err
    task = cluster.tasks["t1"]
    assert list(task.args) == ["1", "--not-an-option"]
    assert cluster.runtime_env("t1").env.items() >= {b"A": b"1=2", b"B": b""}.items()
    assert (task.name, task.priority, task.retries, task.run_timeout_ms) == ("nap", 7, 3, 300_000)


def test_one_request_id_is_one_task(shell: Shell, cluster: ThreadedCluster) -> None:
    ids = {shell("-q", "submit", "noop", "--request-id", "once").out for _ in range(3)}
    assert ids == {"t1\n"}
    assert len(cluster.tasks) == 1
    assert "duplicate request id" in shell("submit", "noop", "--request-id", "once").out


def test_a_request_that_raftctl_repeats_itself_is_new_for_its_user(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    lost = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.nodes["n1"].failures["Submit"] = [lost]
    assert shell("submit", "noop").out == "submitted t1\n"
    assert cluster.batches == [1, 1], "the request was sent twice"


def test_an_unknown_kind_is_refused_at_once(shell: Shell) -> None:
    ran = shell("submit", "juggle")
    assert (ran.code, ran.out) == (ExitCode.USAGE, "")
    assert ran.err.startswith("error: no node has ever offered tasks of kind 'juggle'\n")


def test_a_program_in_place_of_a_kind_is_recognized(shell: Shell) -> None:
    ran = shell("submit", "echo", "hello", "you")
    assert ran.code == ExitCode.USAGE
    assert ran.err.splitlines()[0] == "error: echo is a program, not a task kind"


@pytest.mark.parametrize(
    ("typed", "instead"),
    [
        ("echo hello you", "run echo hello you"),
        ("--wait train.py", "run python train.py"),
        ("--array 1-3 echo {}", "run -d --array 1-3 echo {}"),
        ("--array 1-3 echo -- -n {}", "run -d --array 1-3 echo -n {}"),
        ("--each x=1,2 python train.py {x}", "run -d --each x=1,2 python train.py {x}"),
        ("python -- train.py --epochs 3", "run python train.py --epochs 3"),
    ],
)
def test_the_suggestion_for_a_program_keeps_the_options_of_submit(
    typed: str, instead: str, shell: Shell
) -> None:
    assert shell("submit", *typed.split()).err.endswith(f" {instead}\n")


def test_a_full_queue_is_a_rejection(shell: Shell, cluster: ThreadedCluster) -> None:
    full = Failure("queue_full", "the queue holds 100000 tasks", grpc.StatusCode.RESOURCE_EXHAUSTED)
    cluster.nodes["n1"].failures["Submit"] = [full]
    assert shell("submit", "noop").code == ExitCode.REJECTED


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_without_a_quorum_submit_says_how_to_retry(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.stop("n2", "n3")
    cluster.no_leader()
    ran = shell("submit", "noop", "--timeout", "500ms", "--request-id", "mine")
    assert (ran.code, ran.out) == (ExitCode.UNAVAILABLE, "")
    assert ran.err == (
        "error: no quorum: 1 of 3 voters are up\n"
        "try: start n2 on its machine, then run it again with --request-id mine\n"
    )


def test_submit_waits_and_prints_the_outcome(shell: Shell, cluster: ThreadedCluster) -> None:
    waiting = BackgroundCommand(shell, "submit", "noop", "--wait")
    cluster.end("t1")
    ran = waiting.result()
    assert (ran.code, ran.out) == (0, "submitted t1\nt1 succeeded on n1 in 0ms\n")

    waiting = BackgroundCommand(shell, "submit", "noop", "--wait", "-o", "json")
    cluster.end("t2", pb.TASK_STATE_FAILED, reason="boom")
    ran = waiting.result()
    assert ran.code == ExitCode.TASK_FAILED
    assert (ran.value["task_id"], ran.value["state"], ran.value["reason"]) == ("t2", "failed", "boom")


def test_a_wait_that_times_out_still_prints_the_id(shell: Shell, cluster: ThreadedCluster) -> None:
    ran = shell("submit", "noop", "--wait", "--timeout", "2s")
    assert (ran.code, ran.out) == (ExitCode.WAIT_TIMED_OUT, "submitted t1\n")
    assert ran.err == "error: timed out after 2 s; t1 is still in the cluster\ntry: raftctl wait t1\n"
    ran = shell("submit", "noop", "--wait", "--timeout", "2s", "-o", "json")
    assert (ran.code, ran.value["task_id"]) == (ExitCode.WAIT_TIMED_OUT, "t2")
    ran = shell("submit", "noop", "--array", "0-1", "--wait", "--timeout", "2s", "-q")
    assert (ran.code, ran.out) == (ExitCode.WAIT_TIMED_OUT, "j1\n")


def test_task_info_has_the_documented_keys(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "sleep", "1")
    cluster.end("t1", inline=b"slept")
    value = shell("task", "info", "t1", "-o", "json").value
    assert (value["task_id"], value["kind"], value["args"], value["state"]) == (
        "t1",
        "sleep",
        ["1"],
        "succeeded",
    )
    [attempt] = value["attempts"]
    assert (attempt["number"], attempt["node"], attempt["outcome"]) == (1, "n1", "succeeded")
    assert re.fullmatch(r"1\.\d+", attempt["fencing_token"])
    assert TIME.fullmatch(attempt["started_at"])
    assert TIME.fullmatch(attempt["finished_at"])
    assert value["result"] == {"text": "slept", "size_bytes": 5}
    assert "succeeded" in shell("task", "info", "t1").out
    missing = shell("task", "info", "t99")
    assert (missing.code, missing.out) == (ExitCode.NOT_FOUND, "")
    assert missing.err.endswith("try: raftctl task list\n")


def test_how_long_ago_something_was_does_not_depend_on_the_clock_of_this_machine(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    shell("submit", "noop", "--array", "0-1")
    later_ms = cluster.tasks["t1"].submitted_at_ms + 120_000
    for method in ("GetTask", "ListTasks"):
        cluster.nodes["n1"].response_hooks[method] = lambda response: setattr(
            response.read, "wall_ms", later_ms
        )
    for words in (("task", "info", "t1"), ("task", "list")):
        assert "2m00s ago" in shell(*words).out


def test_task_list_streams(shell: Shell, cluster: ThreadedCluster) -> None:
    assert shell("task", "list", "-o", "json").value == []
    assert shell("task", "list").out == ""
    shell("submit", "noop", "--array", "0-4")
    cluster.end("t2")
    assert [task["task_id"] for task in shell("task", "list", "-o", "json").value] == [
        "t1",
        "t2",
        "t3",
        "t4",
        "t5",
    ]
    assert shell("task", "list", "--state", "succeeded", "-o", "name").out == "t2\n"
    assert len(shell("task", "list", "--limit", "2", "-o", "json").value) == 2
    lines = shell("task", "list", "j1").out.splitlines()
    assert lines[0].split()[:2] == ["ID", "STATE"]
    assert [line.split()[0] for line in lines[1:]] == ["t1", "t2", "t3", "t4", "t5"]
    assert shell("task", "list", "--state", "asleep").code == ExitCode.USAGE


def test_task_result_is_bytes(shell: Shell, cluster: ThreadedCluster, tmp_path: Path) -> None:
    shell("submit", "noop", "--array", "0-2")
    cluster.end("t1", blob=b"\x00\xff" * 3000)
    file = tmp_path / "result.bin"
    assert shell("task", "result", "t1", "-o", str(file)).code == 0
    assert file.read_bytes() == b"\x00\xff" * 3000
    running = shell("task", "result", "t2")
    assert (running.code, running.err) == (
        ExitCode.ERROR,
        "error: t2 has no result yet: it is pending\ntry: raftctl wait t2\n",
    )


def test_cancel_continues_after_an_unknown_id(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop", "--array", "0-2")
    ran = shell("task", "cancel", "t1", "t77")
    assert ran.code == ExitCode.NOT_FOUND
    assert ran.out == "t1 cancelled\n"
    assert "t77" in ran.err
    assert shell("job", "cancel", "j1").out == "j1: 2 tasks cancelled\n"
    assert shell("task", "cancel", "t1").out == "t1 is already cancelled\n"
    assert shell("job", "info", "j1", "-o", "json").value["cancelled"] == 3
    assert shell("job", "wait", "j1").code == ExitCode.TASK_FAILED
    assert shell("task", "wait", "t1", "t2").code == ExitCode.TASK_FAILED


def test_the_priority_of_tasks_and_jobs_can_be_changed(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop")
    shell("submit", "noop", "--array", "0-2")
    assert (
        shell("task", "priority", "t1", "j1", "10").out
        == "t1 has priority 10\nj1: 3 tasks changed to priority 10\n"
    )
    assert shell("task", "priority", "t1", "-10", "-o", "json").value == {
        "id": "t1",
        "state": "pending",
        "changed_count": 1,
        "error": None,
    }
    assert [cluster.tasks[f"t{number}"].priority for number in range(1, 5)] == [-10, 10, 10, 10]
    cluster.end("t1")
    ran = shell("task", "priority", "t1", "t2", "3")
    assert (ran.code, ran.out) == (ExitCode.REJECTED, "t2 has priority 3\n")
    assert "priority of finished task t1" in ran.err


@pytest.mark.parametrize(
    "words", [["t1"], ["5"], ["t1", "high"], ["t1", "--hihg", "5"], ["t1", "3000000000"]]
)
def test_a_wrong_priority_command_changes_nothing(
    shell: Shell, cluster: ThreadedCluster, words: list[str]
) -> None:
    shell("submit", "noop")
    ran = shell("task", "priority", *words)
    assert ran.code == ExitCode.USAGE, ran.err
    assert cluster.tasks["t1"].priority == 0


@pytest.mark.parametrize(
    ("words", "named"),
    [(["noop"], "KIND"), (["--in", "x"], "--in cannot"), (["--follow"], "--follow")],
)
def test_options_without_effect_are_refused_with_a_file(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path, words: list[str], named: str
) -> None:
    file = tmp_path / "work.json"
    file.write_text('{"kind": "noop"}', encoding="utf-8")
    ran = shell("submit", "--file", str(file), *words)
    assert ran.code == 2
    assert named in ran.err
    assert not cluster.tasks
    assert shell("submit", "-q", "--file", str(file)).out.strip() == "t1"


def test_logs_go_to_their_streams(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.write("t1", b"out\n", b"err\n")
    cluster.end("t1")
    for words in (("logs", "t1"), ("task", "logs", "t1", "-f")):
        ran = shell(*words)
        assert (ran.code, ran.out, ran.err) == (0, "out\n", "err\n")


@pytest.mark.cluster(output_limit_bytes=1024)
def test_missing_output_is_reported_on_stderr(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.write("t1", b"first\n" + b"x" * 1_258_291 + b"last\n", b"FATAL\n")
    cluster.end("t1")
    for words in (("logs", "t1"), ("logs", "t1", "-f"), ("-q", "logs", "t1")):
        ran = shell(*words)
        assert ran.out.replace("x", "") == "first\nlast\n"
        assert ran.err == "FATAL\n... 1.2 MiB of stdout missing here ...\n"


def _tile(number: int) -> bytes:
    """Return tile `number` of a frame of 4x2 pixels that has two tiles of 2x2."""
    header = image.HEADER.pack(
        image.MAGIC, image.FORMAT_VERSION, 4, 2, 2, number, number * 2, 0, 2, 2, b"\x07" * 32
    )
    return header + struct.pack("<12f", *[0.1 * (number + 1)] * 12)


@pytest.mark.cluster(3)
def test_render_collects_its_tiles_through_a_change_of_leader(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path
) -> None:
    file = tmp_path / "picture.exr"
    frame = ("--width", "4", "--height", "2", "--tiles", "2x1")
    words = ("render", *frame, "-o", str(file), "-o", "json", "--request-id", "frame")
    cluster.start_worker("w1")
    rendering = BackgroundCommand(shell, *words)
    cluster.start("t1", on="w1")
    cluster.lose("w1")
    cluster.end("t2", blob=_tile(1))
    cluster.lead("n2")
    cluster.stop("n1")
    cluster.end("t1", blob=_tile(0))
    ran = rendering.result()
    assert ran.code == 0, ran.err
    assert (ran.value["width"], ran.value["height"], ran.value["tiles"]) == (4, 2, 2)
    assert ran.value["rendered_again"] == 1, "only because a node was lost"
    assert ran.value["retry_reasons"] == {"node_lost": ["w1"]}
    assert ran.value["job_id"] == "j1"
    first = file.read_bytes()
    assert len(first) > 0

    again = shell(*words)
    assert (again.code, again.value["sha256"]) == (0, ran.value["sha256"])
    assert len(cluster.tasks) == 2, "it uses the finished tiles and renders none again"


def test_the_last_line_of_a_rendering_has_no_wrong_plurals() -> None:
    summary = {
        "output": "a.png",
        "width": 4,
        "height": 2,
        "tiles": 1,
        "elapsed_ms": 1000,
        "rendered_again": 1,
        "retry_reasons": {"out_of_memory": ["n2"]},
        "nodes": {"n1": 1},
    }
    line = "a.png: 4x2, 1 tile in 1.0s on 1 node\n1 tile rendered again (out of memory: n2)"
    assert format_summary(summary) == line


def test_a_tile_that_fails_ends_the_rendering(shell: Shell, cluster: ThreadedCluster, tmp_path: Path) -> None:
    file = tmp_path / "picture.png"
    rendering = BackgroundCommand(shell, "render", "--tiles", "2x1", "-o", str(file))
    wait_until(cluster.watch_stream_count, 10, "the watch is open")
    cluster.end("t1", pb.TASK_STATE_FAILED, reason="no light")
    ran = rendering.result()
    assert ran.code == ExitCode.TASK_FAILED
    assert "error: tile 0 (t1) failed: no light" in ran.err
    assert cluster.tasks["t2"].state == pb.TASK_STATE_CANCELLED
    assert not file.exists()


def test_accepted_tasks_are_printed_if_the_cluster_is_lost(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the printed request id the command can be repeated without submitting a task twice."""
    monkeypatch.setattr(requests, "MAX_BATCH_SIZE", 2)
    file = tmp_path / "tasks"
    file.write_text(json.dumps([{"kind": "noop"}] * 5))
    submit_many, calls = AsyncClient.submit_many, itertools.count(1)

    async def lost_at_the_second(client: AsyncClient, batch: Sequence[Submission]) -> Any:
        if next(calls) == 2:
            raise NoLeader("nobody leads")
        return await submit_many(client, batch)

    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "submit_many", lost_at_the_second)
        ran = shell("submit", "--file", str(file))
    assert (ran.code, ran.out) == (ExitCode.UNAVAILABLE, "submitted 2: t1 t2\n")
    assert "3 submissions may or may not have been accepted" in ran.err
    again = re.search(r"--request-id ([^\s,]+)", ran.err)
    assert again
    assert shell("submit", "--file", str(file), "--request-id", again[1]).code == 0
    assert len(cluster.tasks) == 5


@pytest.mark.parametrize(
    "words",
    [
        ("submit", "noop", "--priority", "3000000000"),
        ("submit", "noop", "--retries", "5000000000"),
        ("submit", "noop", "--follow", "-o", "json"),
        ("events", "-o", "name"),
        ("status", "-w", "-o", "name"),
    ],
)
def test_invalid_values_are_refused(shell: Shell, cluster: ThreadedCluster, words: tuple[str, ...]) -> None:
    ran = shell(*words)
    assert (ran.code, ran.out, len(cluster.tasks)) == (ExitCode.USAGE, "", 0)
    assert "bug" not in ran.err


def test_a_refused_watch_prints_the_reason(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.fail_rpcs(
        EVERYTHING, Failure("unauthenticated", "a wrong token", grpc.StatusCode.UNAUTHENTICATED)
    )
    ran = shell("status", "-w", "-o", "json")
    assert "bug" not in ran.err
    assert "token" in ran.err


def test_a_task_that_is_cancelled_at_once_gets_a_note(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.end("t1", pb.TASK_STATE_FAILED)
    ran = shell("submit", "noop", "--after", "t1")
    assert (ran.code, ran.out) == (0, "submitted t2\n")
    assert ran.err.startswith("note: t2 cancelled")
    assert ran.err.endswith(": it depends on t1, which failed\n")
    assert shell("submit", "noop", "--after", "t1", "--wait").err.count("depends on") <= 1, (
        "the end is printed once"
    )


def test_a_task_that_no_node_can_run_is_accepted_with_a_note(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path
) -> None:
    gpu = ("submit", "noop", "--require", "gpu=yes")
    ran = shell(*gpu)
    why = "(label gpu=yes is missing); for details: raftctl task explain"
    assert (ran.code, ran.out) == (0, "submitted t1\n")
    assert ran.err == f"note: no node can run t1 now {why} t1\n"
    assert "t2 now" in shell(*gpu, "--array", "0-3", "-o", "json").err
    (tmp_path / "many").write_text(
        '[{"kind": "noop"}, {"kind": "noop", "cpus": 9}, {"kind": "noop", "cpus": 9}]'
    )
    notes = shell("submit", "--file", str(tmp_path / "many")).err.splitlines()
    assert [note.partition(" now ")[0] for note in notes] == ["note: no node can run t7"]
    assert shell(*gpu, "-q").err == ""
    forged = shell("submit", "noop", "--require", "gpu=\nerror: no")
    assert len(forged.err.splitlines()) == 1, "a value cannot forge a line"
    shell("node", "label", "n1", "gpu=yes")
    assert shell(*gpu).err == ""


def test_a_missing_explanation_is_not_an_error(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].always["Explain"] = Failure("internal", "oops", grpc.StatusCode.INTERNAL)
    assert shell("submit", "noop", "--cpus", "2") == CommandResult(0, "submitted t1\n", "")


def test_waiting_shows_one_live_line_on_a_terminal(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def screen_of(*words: str, expected: str, task_ids: Sequence[str]) -> list[str]:
        with on_terminal(monkeypatch) as terminal:
            waiting = BackgroundCommand(shell, *words)
            wait_until(lambda: expected in terminal.text(), 10, expected)
            for task_id in task_ids:
                cluster.end(task_id)
            assert waiting.result().code == 0
        return terminal.screen()

    monkeypatch.setenv("NO_COLOR", "1")
    line = f"{'─' * 20} 0/2, 0 running, 0 failed"
    finished = "j1 finished: 2 succeeded"
    shown = screen_of(
        *("submit", "noop", "--array", "0-1", "--wait"), expected=f"j1 {line}", task_ids=("t1", "t2")
    )
    assert shown == ["submitted j1: 2 tasks, t1 to t2", finished, ""], "the progress line is removed"
    shell("submit", "noop", "--array", "0-1")
    shown = screen_of("task", "wait", "t3", "t4", expected=f"2 tasks {line}", task_ids=("t3", "t4"))
    assert shown == ["t3 succeeded on n1 in 0ms", "t4 succeeded on n1 in 0ms", ""]
    shell("submit", "noop")
    assert screen_of("task", "wait", "t5", expected="t5 is about to start", task_ids=("t5",))[0].startswith(
        "t5 succeeded"
    )


def test_following_an_array_prints_the_output_of_each_task(shell: Shell, cluster: ThreadedCluster) -> None:
    following = BackgroundCommand(shell, "submit", "noop", "--array", "7-9", "--follow")
    wait_until(cluster.watch_stream_count, 10, "the watch is open")
    cluster.write("t1", b"one\n")
    cluster.write("t2", stderr=b"no light\n")
    cluster.end("t2", pb.TASK_STATE_FAILED, reason="exit status 1")
    cluster.end("t1")
    cluster.end("t3")
    ran = following.result()
    assert ran.code == ExitCode.TASK_FAILED
    assert ran.out == "one\n", "stdout is for the output of the tasks"
    assert ran.err == (
        "submitted j1: 3 tasks, t1 to t3\n"
        "==> t2 noop [8] <==\nno light\nt2 failed on n1 in 0ms: exit status 1\n==> t1 noop [7] <==\n"
        "j1 finished: 2 succeeded, 1 failed\n"
        "1 x exit status 1 (8)\nto retry the failures: raftctl retry j1\n"
    )


def test_logs_does_not_request_the_output_of_silent_tasks(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop", "--array", "1-4")
    for task_id, stdout in {"t1": b"1\n", "t2": b"", "t3": b"3\n", "t4": b"4\n"}.items():
        cluster.write(task_id, stdout)
        cluster.end(task_id)
    assert shell("logs", "j1").out == "1\n3\n4\n"
    assert {cursor.task_id for request in cluster.requests("Logs") for cursor in request.cursors} == {
        "t1",
        "t3",
        "t4",
    }


def test_following_a_task_says_only_once_why_it_waits(shell: Shell, cluster: ThreadedCluster) -> None:
    following = BackgroundCommand(shell, "submit", "noop", "--require", "gpu=yes", "--follow")
    wait_until(cluster.watch_stream_count, 10, "the watch is open")
    cluster.propose(SetLabels("n1", (("gpu", "yes"),)))
    cluster.end("t1")
    assert "note:" not in following.result().err, "the message comes later, and has no title"


def test_last_and_ranges_name_tasks_in_every_command(shell: Shell, cluster: ThreadedCluster) -> None:
    def ids(*words: str) -> list[str]:
        return shell(*words, "-o", "name").out.split()

    shell("submit", "noop", "--array", "0-3")
    shell("submit", "noop")
    assert ids("task", "info", "last") == ["t5"]
    assert ids("task", "info", "t2-t4", "3") == ["t2", "t3", "t4"]
    assert ids("task", "info", "1-2", "j1") == ["t1", "t2", "t3", "t4"]
    assert ids("job", "info", "last") == ["j1"]
    cluster.write("t5", b"out\n")
    cluster.end("t5", inline=b"five")
    cluster.end("t4", inline=b"four")
    assert shell("logs", "last").out == "out\n"
    assert shell("task", "result", "t4-5").out == "fourfive"
    assert shell("task", "explain", "t1", "t2").out.count(" pending ") == 2
    assert shell("task", "cancel", "t1-t2").out == "t1 cancelled\nt2 cancelled\n"
    shell("submit", "noop")
    assert shell("task", "priority", "last", "7").out == "t6 has priority 7\n"
    assert shell("job", "cancel", "last").out == "j1: 1 task cancelled\n"
    ran = shell("task", "cancel", "t9-t3")
    assert (ran.code, ran.err.splitlines()[-1]) == (ExitCode.USAGE, "try: t3-t9")
    assert shell("task", "result", "t4-t5", "-o", "results.bin").code == ExitCode.USAGE


def test_last_is_never_a_task_of_another_user(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    missing = shell("task", "cancel", "last")
    assert (missing.code, missing.err.splitlines()[0]) == (3, "error: you have no tasks in this cluster")
    shell("submit", "noop", "--array", "0-1")
    cluster.submit(array=ArrayRange(0, 1), owner="somebody else")
    monkeypatch.setenv(
        "XDG_STATE_HOME", str(tmp_path)
    )  # as in a new terminal, which has submitted nothing yet
    assert shell("task", "info", "last", "-q").out == "t1\nt2\n"
    assert shell("job", "info", "last", "-q").out == "j1\n"


@pytest.mark.parametrize(
    ("words", "left"), [(["--all-owners"], set()), (["all"], {"t4", "t5", "t6"})], ids=["all-owners", "all"]
)
def test_everything_can_be_cancelled_at_once(
    shell: Shell, cluster: ThreadedCluster, words: list[str], left: set[str]
) -> None:
    shell("submit", "noop")
    shell("submit", "noop", "--array", "0-1")
    cluster.submit(array=ArrayRange(0, 1), owner="somebody else")
    cluster.submit(owner="somebody else")
    ran = shell("cancel", *words)
    assert ran.code == 0, ran.err
    assert {"j1: 2 tasks cancelled", "t1 cancelled"} <= set(ran.out.splitlines())
    pending = {one.task_id for one in cluster.tasks.values() if one.state == pb.TASK_STATE_PENDING}
    assert pending == left
    assert shell("cancel", *words).err.startswith("nothing to cancel")


@pytest.mark.parametrize("words", [[], ["t1", "--mine"]])
def test_cancel_needs_ids_or_mine(shell: Shell, words: list[str]) -> None:
    assert shell("task", "cancel", *words).code == ExitCode.USAGE


def test_words_with_one_meaning_need_no_other_word(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop")
    cluster.end("t1", inline=b"one")
    assert shell("result", "last").out == "one"
    assert "t1 succeeded" in shell("wait", "last").out


def test_submit_can_wait_for_the_last_task(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop")
    shell("submit", "noop")
    assert shell("submit", "noop", "--after", "last", "--after", "t1-t2:any").code == 0
    after = cluster.requests("Submit")[-1].submissions[0].after
    assert [(one.id, one.condition) for one in after] == [
        ("t2", 1),
        ("t1", 2),
        ("t2", 2),
    ]


def test_after_an_array_last_means_all_of_its_tasks(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop", "--array", "0-1")
    shell("submit", "noop", "--after", "last")
    assert [one.id for one in cluster.requests("Submit")[-1].submissions[0].after] == ["j1"]
    shell("submit", "noop", "--array", "0-1")
    assert shell("task", "cancel", "last").out == "j2: 2 tasks cancelled\n"


def test_waiting_for_an_array_says_why_a_task_failed(shell: Shell, cluster: ThreadedCluster) -> None:
    waiting = BackgroundCommand(shell, "submit", "noop", "--array", "7-9", "--wait")
    wait_until(cluster.watch_stream_count, 20, "the watch is open")
    cluster.end("t1")
    cluster.end("t2", pb.TASK_STATE_FAILED, reason=exit_status_reason(1, "no light"))
    cluster.end("t3", pb.TASK_STATE_FAILED, reason=exit_status_reason(1, "no camera"))
    ran = waiting.result()
    why = "1 x no light (8)\n1 x no camera (9)\n"
    again = "to retry the failures: raftctl retry j1\n"
    summary = f"j1 finished: 1 succeeded, 2 failed\n{why}"
    assert (ran.out, ran.err) == (f"submitted j1: 3 tasks, t1 to t3\n{summary}", again)
    assert (
        shell("job", "wait", "j1")
        == shell("wait", "j1")
        == CommandResult(ExitCode.TASK_FAILED, summary, again)
    )
    assert shell("job", "retry", "j1").err.endswith("try: raftctl retry j1\n")


def test_a_terminal_shows_the_value_that_a_function_returned(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell("submit", "noop")
    shell("submit", "noop")
    shell("submit", "noop")
    cluster.end("t1", inline=pickle.dumps({"slope": 1.5}))
    cluster.end("t2", inline=pickle.dumps(Path("model")))
    with on_terminal(monkeypatch) as terminal:
        assert shell("task", "result", "t1").code == 0
        assert shell("task", "result", "t2").code == ExitCode.ERROR
    assert terminal.screen()[0] == "{'slope': 1.5}"
    assert "pickle.loads(raftctl.Client().result('t2'))" in " ".join(terminal.screen())


def test_lists_show_the_newest_and_end_with_the_latest(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop", "--array", "1-3")
    shell("submit", "noop", "--array", "1-3")
    cluster.end("t6")
    ran = shell("task", "list", "--limit", "2")
    assert [line.split()[0] for line in ran.out.splitlines()] == ["ID", "t5", "t6"]
    assert ran.err == "older tasks omitted; use --limit 20, or -o json for all\n"
    assert shell("task", "list", "--limit", "2", "-q").out == "t5\nt6\n"
    for task_id in ("t4", "t5"):
        cluster.end(task_id)
    assert shell("job", "list", "-q").out == "j1\nj2\n", "also those that have ended"
    assert shell("job", "list", "-q", "--unfinished").out == "j1\n"
