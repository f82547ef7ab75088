"""Drives the keys of ``raftctl status --watch`` against real clusters.

``screen.press(keys, pattern)`` sends keys, then waits until the screen matches the regular expression. ">" marks the
selected row, and Tab moves to the next panel.
"""

import signal
import threading

import pytest

from raftctl import Client
from tests.e2e.live_screen import DOWN, ENTER, ESC, TAB, LiveScreen, watch_status
from tests.support.process_cluster import ClusterFactory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


def press_and_confirm(screen: LiveScreen, key: str, target: str) -> None:
    """Press a destructive key, and confirm the question that names `target`."""
    screen.press(key, rf" {target}\? y/n")
    screen.press("y", r"\A(?!(?s:.*)y/n)")  # until the question has disappeared


def test_keys_inspect_and_control_tasks_and_jobs(make_cluster: ClusterFactory) -> None:
    def wait_forever() -> None:
        # This escape sequence would set the terminal's title.
        print("\x1b]0;title\x07waiting", flush=True)
        threading.Event().wait()

    cluster = make_cluster(1, "--slots", "2")
    with (
        Client(cluster.endpoints()) as client,
        watch_status(cluster, columns=80, rows=24, LC_ALL="C", NO_COLOR="1") as screen,
    ):
        # Select a task, and show its log and its stack.
        client.call(wait_forever)
        screen.expect(r"n1 +t1 ")
        screen.press(DOWN, r">n1 +t1 ")
        screen.press("l", r"title\\x07waiting")
        cluster.submit("sleep", "1000", "--array", "1-3")
        screen.press("s", r"in[ |\n]+wait_forever")

        # Cancel it. A finished task has no stack.
        press_and_confirm(screen, "cy", "t1")  # type-ahead must not answer the question
        assert client.wait("t1")[0].state == "cancelled"
        screen.press("s", "error: ")
        screen.press("?", "raftctl task stack TASK")

        # Select the job, then pause, resume and cancel it.
        screen.press(ESC, r"\| j1 ")
        screen.press(TAB, ">j1 ")
        screen.press("p", ">j1 .*paused")
        screen.press("r", ">j1 (?!.*paused)")
        press_and_confirm(screen, "c", "j1")
        assert client.wait_job("j1").cancelled == 3

    # The task's escape sequence never reached the terminal.
    assert screen.terminal.text().isascii()
    assert "\x1b]" not in screen.terminal.text()


def test_keys_open_and_retry_an_earlier_failure(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(1, "--slots", "1")
    cluster.run("run", "-d", "--each", "x=1,2", "sh", "-c", "echo checked; test {x} = 1 || test -e fixed")
    cluster.submit("noop", "--require", "a=b")
    with Client(cluster.endpoints()) as client:
        client.wait_job("j1")

    with watch_status(cluster, columns=80, rows=24) as screen:
        screen.expect("(?s)Latest failure: t2 .*and 1 more")
        screen.expect("1 failed in 24 h")
        screen.press("f", ">j1 +failed .* ago")
        screen.press(ESC, "Latest failure")
        screen.press(TAB + TAB + DOWN, ">1 task pending outside jobs")
        screen.press(ENTER, ">t3 +pending")
        screen.press(ENTER, "label a=b is missing")
        screen.press(ESC, ">t3 +pending")
        screen.press(ESC, ">1 task pending")

        screen.press(DOWN + ENTER, ">t2 +failed .*exit status 1")
        screen.press(ENTER, "(?s)│ checked .*t2 failed on n1 in .*CPU time")
        screen.press("R", "y/n .*uploaded")
        screen.press("n", "R retry")
        (cluster.home / "fixed").touch()
        press_and_confirm(screen, "R", "t2")
        screen.expect(r"\$ raftctl retry t2")
        screen.press(ESC, ">t2 +succeeded")


def test_keys_kill_restart_partition_and_heal_node(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(3, "--slots", "1", default_timers=True)
    with watch_status(cluster, columns=80, rows=24) as screen:
        leader = screen.expect(r"(n\d) is the leader")[1]
        leader_row = int(leader.removeprefix("n")) - 1
        screen.press(TAB + DOWN * leader_row, f">{leader} ")
        press_and_confirm(screen, "k", leader)
        screen.expect(rf"{leader} is down\. n\d is the leader")

        press_and_confirm(screen, "r", leader)
        screen.expect("All 3 nodes are up")

        press_and_confirm(screen, "p", leader)
        screen.expect(f"{leader} is partitioned")
        screen.press("h", "All 3 nodes are up")


def test_output_pane_follows_next_attempt(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(1, "--slots", "1")
    flag = cluster.home / "flag"
    # The first attempt prints "first", and fails once the flag exists. The retry prints "second".
    script = (
        f"test -e {flag} && exec echo second; echo first; until test -e {flag}; do sleep 0.2; done; exit 1"
    )
    cluster.run("run", "-d", "--retries", "1", "sh", "-c", script)

    with watch_status(cluster, columns=120, rows=40) as screen:
        screen.expect(r"n1 +t1 ")
        screen.press(DOWN + "\r", "│ first ")
        screen.expect("Enter logs  c cancel")  # a program has no stack
        flag.touch()
        screen.expect(r"(?s)│ first .*attempt 1 failed.*│ second .*t1 succeeded")


def test_restart_completes_after_quitting(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(1, "--slots", "1")
    flag = cluster.home / "flag"
    # The task delays the node's shutdown.
    script = f"trap '' TERM; echo ready; until test -e {flag}; do sleep 0.2; done"
    cluster.run("run", "-d", "--grace", "5m", "sh", "-c", script)
    old_process = cluster.process("n1")

    with watch_status(cluster, columns=80, rows=24, exit_code=-signal.SIGTERM) as screen:
        screen.expect(r"n1 +t1 ")
        screen.press(DOWN + "l", "│ ready ")
        screen.press(TAB, ">n1 +leader")
        press_and_confirm(screen, "r", "n1")
        screen.terminal.press("q")
        wait_until(
            lambda: "restart n1` is still running" in screen.terminal.text(), timeout_s=120, what="the note"
        )
        screen.process.terminate()

    flag.touch()
    wait_until(lambda: cluster.process("n1") not in (None, old_process), timeout_s=120, what="the restart")
    assert cluster.leader(timeout_s=120) == "n1"
