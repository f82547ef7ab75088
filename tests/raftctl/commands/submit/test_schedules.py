"""``--cron``, and what the other commands do with a schedule and its runs."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from raftctl import Client, Submission
from raftd.errors import InvalidRequest, PermissionDenied
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Fire
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell
from tests.support.waiting import wait_until

RARE = "0 0 */28 2 1#5"
"""A 29 February that is a Monday. The next one is in 2044, so only the test fires this schedule."""


def fire(cluster: ThreadedCluster, number: int = 1) -> None:
    schedule = cluster.nodes["n1"].member.state.tasks[number].schedule
    assert schedule is not None
    cluster.propose(Fire(number, schedule.last_wall_ms, schedule.last_wall_ms + 1, schedule.next_wall_ms))


def test_a_schedule_is_shown_with_its_dates_and_is_not_pending(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.base.cron.local_timezone", lambda: "Asia/Tokyo")
    said = shell("run", "-d", "--cron", RARE, "--stdin", "/dev/null", "true").err
    assert "Asia/Tokyo" in said
    assert said.count("-02-29 00:00 JST") == 3
    status = shell("status", "-o", "json").value
    assert (status["pending"], status["scheduled"]) == (0, 1)
    assert shell("task", "list", "--state", "pending", "-q").out == ""
    fire(cluster)
    for command in ("task list --state scheduled", "task info t1", "status"):
        shown = shell(*command.split()).out
        assert "2044-02-29 00:00 JST" in shown
        assert "t2" in shown
    schedule, run = shell("task", "list", "-o", "json").value
    assert (schedule["state"], schedule["schedule"]["next_at"][:16]) == ("scheduled", "2044-02-28T15:00")
    assert (run["schedule_id"], run["scheduled_at"]) == ("t1", schedule["schedule"]["last_run_at"])
    assert "RAFTD_SCHEDULED_AT" in cluster.start("t2").environment({})


def test_its_name_means_the_schedule_or_its_runs(shell: Shell, cluster: ThreadedCluster) -> None:
    shell("submit", "noop", "--name", "backup", "--cron", RARE)
    assert shell("logs", "backup").code == 3
    for run in ("t2", "t3"):
        fire(cluster)
        cluster.write(run, f"from {run}\n".encode())
        cluster.end(run, inline=run.encode())
    assert shell("logs", "backup").out == shell("logs", "-f", "t1").out == "from t3\n"
    for command in ("wait", "result"):
        assert shell(command, "backup").out.startswith("t3")
        ran = shell(command, "t1")
        assert (ran.code, "t3" in ran.err) == (2, True)
    fire(cluster)
    assert "raftctl cancel t1" in shell("cancel", "all").err
    assert shell("task", "list", "--state", "cancelled", "-q").out == "t4\n"
    fire(cluster)
    assert shell("submit", "noop", "--after", "backup").code == 2
    assert shell("cancel", "backup").out == "t1 cancelled\nt5 cancelled\n"


def test_a_schedule_is_tried_and_replaced_by_its_name(shell: Shell, cluster: ThreadedCluster) -> None:
    words = ("submit", "noop", "--name", "backup", "--cron", RARE)
    shell(*words)
    assert "--replace" in shell(*words).err
    shell(*words[:4])
    assert shell("retry", "backup", "-q").out == "t3\n"
    assert shell(*words, "--replace", "-q").out == "t4\n"
    assert "t3 has not finished" in shell("retry", "backup").err
    cluster.end("t2")
    cluster.end("t3", pb.TASK_STATE_FAILED)
    assert shell("wait", "backup").code == 5
    for command in ("task list --state scheduled", "task info backup", "status"):
        assert "t3 failed" in shell(*command.split()).out, command


def test_a_replacement_can_change_a_limit_that_no_other_task_has(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    words = ("submit", "noop", "-q", "--name", "backup", "--cron", RARE, "--replace", "--limit")
    shell(*words, "db=1")
    shell("retry", "backup")
    assert "=2 conflicts with t2 " in shell(*words, "db=2").err
    cluster.end("t2")
    assert shell(*words, "db=2").out == "t3\n"
    assert "has db=2" in shell("submit", "noop", "--limit", "db=1").err


def test_a_replacement_says_that_it_is_still_paused(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftctl.commands.waiting.messages.EXPLAIN_TIMEOUT_S", 30)
    words = ("submit", "noop", "--name", "backup", "--cron", RARE, "--replace")
    shell(*words)
    shell("pause", "backup")
    assert "raftctl resume t2" in shell(*words).err


def test_bad_input_is_refused_with_what_to_type(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path
) -> None:
    file = tmp_path / "schedules.json"
    file.write_text(
        json.dumps([{"kind": "noop", "cron": RARE, "timezone": "Europe/Berlin"}, {"kind": "noop"}])
    )
    assert "Europe/Berlin" in shell("submit", "--file", str(file)).err
    for words in (
        ("noop", "--cron", "61 * * * *"),
        ("noop", "--cron", ""),
        ("noop", "--cron", RARE, "--timezone", "Berlin"),
        ("noop", "--cron", RARE, "--wait"),
        ("noop", "--cron", RARE, "--after", "t2"),
        ("noop", "--cron", RARE, "--array", "1-3"),
        ("noop", "--after", "t1"),
        ("--file", str(file), "--wait"),
    ):
        ran = shell("submit", *words)
        assert (ran.code, "\ntry: " in ran.err) == (2, True), words
    assert "run -d" in shell("run", "--cron", RARE, "--stdin", "/dev/null", "true").err
    assert list(cluster.tasks) == ["t1", "t2"]


def test_the_leader_checks_the_expression_too(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "raftd.base.cron.fire_times", lambda *_: iter([0])
    )  # the leader has imported it by name
    with Client(cluster.endpoints) as client, pytest.raises(InvalidRequest, match="day-of-month"):
        client.submit(Submission("noop", cron="0 0 30 2 *"))
    assert cluster.rpc_count("Submit") + cluster.rpc_count("Run")


def test_the_leader_fires_a_schedule_by_itself(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints) as client:
        client.submit(Submission("noop", cron="* * * * * *"))
        wait_until(lambda: "t2" in cluster.tasks, 60, "the first run")
        assert client.task("t2").schedule_id == "t1"


def test_the_schedules_of_a_person_and_of_her_tasks_end_with_her_invitation(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    with Client(cluster.invite("anna", "submitter")) as anna:
        anna.submit_many([Submission("noop", cron=RARE), Submission("noop")])
    with Client(replace(cluster.endpoints, token=cluster.start("t2").credentials["RAFTCTL_TOKEN"])) as task:
        task.submit(Submission("noop", cron=RARE))
    state = cluster.nodes["n1"].member.state
    assert [schedule.invitation for _, schedule in state.schedules()] == [state.invitations[0].id] * 2
    assert "t1 t3" in shell("cluster", "revoke", "anna").err
    assert shell("task", "list", "--state", "cancelled", "-q").out == "t1\nt3\n"


def test_a_task_cannot_submit_a_schedule_after_the_invitation_has_expired(cluster: ThreadedCluster) -> None:
    with Client(cluster.invite("anna", "submitter")) as anna:
        anna.submit(Submission("noop"))
    token = cluster.start("t1").credentials["RAFTCTL_TOKEN"]
    cluster.call(lambda: setattr(cluster.nodes["n1"].member.state, "invitations", ()))
    with (
        Client(replace(cluster.endpoints, token=token)) as task,
        pytest.raises(PermissionDenied, match="no invitation"),
    ):
        task.submit(Submission("noop", cron=RARE))
