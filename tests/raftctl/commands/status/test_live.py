"""``status --watch`` and interrupted waits. Each runs in a subprocess, because a signal terminates it."""

from __future__ import annotations

import json
import os
import signal
import termios

import pytest

from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.command_process import spawn_command
from tests.raftctl.harness.faults import Failure
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("joined")


@pytest.mark.cluster(3)
def test_into_a_pipe_every_change_is_a_line_through_a_change_of_leader(cluster: ThreadedCluster) -> None:
    with spawn_command(cluster, "status", "--watch") as watching:
        watching.line("leader n1")
        wait_until(cluster.watch_stream_count, 60, "the watch is open")
        cluster.submit()
        assert "t1     submitted" in watching.line("t1 ")
        cluster.lead("n2")
        cluster.stop("n1")
        watching.line("n2 is the leader in term 3")
        cluster.end("t1")
        assert "t1     succeeded" in watching.line("succeeded")
        assert watching.interrupt() == ExitCode.INTERRUPTED
        assert not any("Traceback" in line for line in watching.err)


@pytest.mark.cluster(3)
def test_a_small_terminal_shows_the_leader_above_a_long_queue(cluster: ThreadedCluster) -> None:
    cluster.submit(count=40)
    with spawn_command(cluster, "status", "--watch", terminal=(24, 80)) as watching:
        watching.line("n1 is the leader")
        cluster.lead("n2")
        watching.line("n2 is the leader")
        cluster.stop("n1")
        watching.line("n1 is ")
        assert watching.interrupt() == ExitCode.INTERRUPTED


@pytest.mark.ci
@pytest.mark.parametrize(
    ("end", "code"),
    [("q", 0), ("SIGINT", ExitCode.INTERRUPTED), ("SIGTERM", -signal.SIGTERM), ("SIGHUP", -signal.SIGHUP)],
)
def test_terminal_is_restored_on_suspend_and_exit(
    cluster: ThreadedCluster, request: pytest.FixtureRequest, end: str, code: int
) -> None:
    handler = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # in case the tests run under nohup
    request.addfinalizer(lambda: signal.signal(signal.SIGHUP, handler))
    outer, inner = os.openpty()
    before = termios.tcgetattr(inner)
    with (
        open(outer, "wb", buffering=0) as keys,
        open(inner, "rb"),
        spawn_command(cluster, "status", "--watch", terminal=(24, 80), stdin=inner) as watching,
    ):
        watching.line("Free Nodes")
        assert termios.tcgetattr(inner) != before
        watching.process.send_signal(signal.SIGTSTP)
        os.waitpid(watching.process.pid, os.WUNTRACED)
        assert termios.tcgetattr(inner) == before
        watching.process.send_signal(signal.SIGCONT)
        wait_until(lambda: termios.tcgetattr(inner) != before, 60, "the watch resumes")
        if end == "q":
            keys.write(b"q")
        else:
            watching.process.send_signal(signal.Signals[end])
        assert watching.end() == code
        assert termios.tcgetattr(inner) == before


@pytest.mark.cluster(2)
def test_piped_watch_starts_without_a_leader(cluster: ThreadedCluster) -> None:
    cluster.no_leader()
    with spawn_command(cluster, "status", "--watch", "-o", "json") as watching:
        assert json.loads(watching.line("{"))["leader"] is None
        cluster.lead("n2")
        assert json.loads(watching.line("became_leader"))["node"] == "n2"
        cluster.submit()
        assert json.loads(watching.line('"submitted"'))["task_id"] == "t1"
        assert watching.interrupt() == ExitCode.INTERRUPTED


def test_events_continue_exactly_where_the_status_ends(cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.fail_rpcs("Watch", Failure("unavailable"))
    with spawn_command(cluster, "status", "--watch", "-o", "json") as watching:
        assert json.loads(watching.line("{"))["pending"] == 1
        cluster.submit()
        cluster.fail_rpcs("Watch", None)
        watching.line('"t2"')
        watching.interrupt()
        events = [json.loads(line) for line in watching.out[1:]]
        assert [(event["type"], event["task_id"]) for event in events] == [("submitted", "t2")]


@pytest.mark.parametrize("words", [("submit", "noop", "--wait"), ("task", "wait", "t1")])
def test_after_ctrl_c_the_task_continues_and_can_be_cancelled(
    cluster: ThreadedCluster, words: tuple[str, ...]
) -> None:
    if words[0] == "task":
        cluster.submit()
    with spawn_command(cluster, *words) as waiting:
        wait_until(cluster.watch_stream_count, 60, "it waits")
        assert waiting.interrupt() == ExitCode.INTERRUPTED
        assert waiting.out == (["submitted t1\n"] if words[0] == "submit" else [])
        assert waiting.err == ["t1 continues in the cluster; to cancel: raftctl cancel t1\n"]
    assert cluster.nodes["n1"].calls["Cancel"] == 0


def test_ctrl_c_cancels_the_tasks_of_run(cluster: ThreadedCluster) -> None:
    with spawn_command(cluster, "run", "--array", "1-2", "ls") as running:
        wait_until(cluster.watch_stream_count, 60, "it waits")
        assert running.interrupt() == ExitCode.INTERRUPTED
        assert running.err[-1] == "j1: 2 tasks cancelled; to retry them: raftctl retry j1\n"
    assert {task.state for task in cluster.tasks.values()} == {scheduler_pb2.TASK_STATE_CANCELLED}


@pytest.mark.ci
@pytest.mark.parametrize(
    "words",
    [
        ("status", "--watch"),
        ("status", "--watch", "-o", "json"),
        ("logs", "-f", "t1"),
        ("events", "--follow"),
    ],
)
def test_a_command_ends_when_its_reader_does(cluster: ThreadedCluster, words: tuple[str, ...]) -> None:
    """As in ``raftctl status --watch | head -1``. Nothing changes, so no later write would fail."""
    cluster.submit()
    cluster.write("t1", b"first line\n")
    with spawn_command(cluster, *words, reads=1) as running:
        assert running.end() == ExitCode.ERROR
        assert (len(running.out), running.err) == (1, [])


def test_finished_tasks_are_listed_after_a_snapshot_cleared_the_history(cluster: ThreadedCluster) -> None:
    cluster.submit(name="earlier")
    cluster.end("t1")
    cluster.reset_change_feeds()
    with spawn_command(cluster, "status", "--watch", terminal=(40, 120)) as watching:
        assert "succeeded" in watching.line("earlier")
        cluster.submit()
        cluster.end("t2")
        assert "t2 on n1" in watching.line("Vacate")
        assert not any("Gap" in line for line in watching.out)


@pytest.mark.ci
@pytest.mark.parametrize("terminal", [None, (24, 80)])
def test_submit_suggests_watching_only_in_a_terminal(
    cluster: ThreadedCluster, terminal: tuple[int, int] | None
) -> None:
    with spawn_command(cluster, "submit", "noop", terminal=terminal) as submitting:
        assert submitting.end() == 0
        assert ("status --watch" in "".join(submitting.out + submitting.err)) == bool(terminal)
