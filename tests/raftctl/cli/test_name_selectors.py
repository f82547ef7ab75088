"""A name selects the newest submission with that name, plus all older unfinished ones."""

from dataclasses import replace
from typing import Any

import pytest

from raftctl import AsyncClient, Client, Submission
from raftctl.client.models import Task
from raftctl.client.process.user import current_user
from raftctl.client.reads import selectors
from raftd.errors import InvalidRequest, Rejected
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Cancel, MarkStopping
from raftd.scheduler.state.model import StopReason
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


def submit(shell: Shell, *options: str) -> None:
    for words in options:
        assert shell("submit", "noop", "--name", "x", *words.split()).code == 0


def dependencies(shell: Shell, word: str) -> dict[str, str]:
    shell("submit", "noop", "--after", word)
    return {one["id"]: one["condition"] for one in shell("task", "info", "last", "-o", "json").value["after"]}


def test_commands_take_all_of_a_name_or_say_that_they_do_not(shell: Shell, cluster: ThreadedCluster) -> None:
    submit(shell, "--array 1-2", "", "")
    cluster.end("t4", inline=b"new")
    for command in ("wait", "job wait"):
        assert shell(*command.split(), "x", "--timeout", "10ms").code == 124
    assert dependencies(shell, "x") == {"j1": "ok", "t3": "ok"}
    ran = shell("result", "x")
    assert (ran.out, ran.err) == (
        "new",
        "note: x selects only t4; also unfinished with this name: j1 t3\n",
    )
    for command in ("task priority x 3", "pause x", "resume x"):
        ran = shell(*command.split(), "-q")
        assert (ran.code, ran.out) == (0, "j1\nt3\n"), command
    assert shell("cancel", "x", "-q").out == "j1\nt3\nt4\n"
    assert shell("wait", "x").code == 0


def test_only_commands_that_change_nothing_take_the_name_of_another(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    cluster.submit(name="x", owner="sam")
    assert shell("task", "info", "x", "-q").out == "t1\n"
    for command in ("cancel x", "job cancel x", "retry x", "pause x", "task priority x 1", "task purge x"):
        ran = shell(*command.split())
        assert (ran.code, "t1 belongs to another owner" in ran.err) == (3, True), command


def test_older_work_does_not_count_if_it_is_being_cancelled(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit(shell, "", "")
    cluster.start("t1")
    monkeypatch.setattr(cluster.nodes["n1"].slots, "stop", lambda *_, **__: None)
    attempt = cluster.nodes["n1"].member.state.tasks[1].attempts[-1]
    cluster.propose(MarkStopping(1, attempt.number, attempt.token, StopReason.TIMED_OUT))
    assert dependencies(shell, "x") == {"t1": "ok", "t2": "ok"}
    cluster.propose(Cancel(1))
    assert dependencies(shell, "x") == {"t1": "any", "t2": "ok"}
    cluster.end("t2")
    with Client(cluster.endpoints) as client:
        [task] = client.wait(
            "x", on_ended=lambda one: cluster.end("t1", pb.TASK_STATE_FAILED) if one.task_id == "t2" else None
        )
        assert (task.task_id, client.task("t1").state) == ("t2", "cancelled")


def test_a_job_that_the_newest_continues_does_not_count(shell: Shell, cluster: ThreadedCluster) -> None:
    submit(shell, "--array 1-2")
    cluster.end("t1", pb.TASK_STATE_FAILED)
    shell("retry", "x", "--failed")
    assert dependencies(shell, "x") == {"j2": "ok"}
    shell("cancel", "x")
    assert shell("task", "list", "--state", "pending", "-q").out == ""


def test_a_wait_notes_an_older_failure_and_a_high_age(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selectors, "AGE_WARNING_MS", -60_000)
    submit(shell, "", "")
    cluster.end("t1", pb.TASK_STATE_FAILED)
    cluster.end("t2")
    ran = shell("wait", "x")
    assert (ran.code, "ignoring t1" in ran.err, "x is t2, which finished" in ran.err) == (0, True, True)


def test_a_wait_counts_what_has_come_and_failed_meanwhile(shell: Shell, cluster: ThreadedCluster) -> None:
    def submit_more(task: Task) -> None:
        if task.task_id == "t1":
            cluster.submit(2, name="x", owner=current_user())
            cluster.end("t2", pb.TASK_STATE_FAILED)
            cluster.end("t3")

    submit(shell, "")
    cluster.end("t1")
    with Client(cluster.endpoints) as client:
        assert [one.state for one in client.wait("x", on_ended=submit_more)] == [
            "succeeded",
            "failed",
            "succeeded",
        ]


@pytest.mark.parametrize("options", [("", ""), ("--array 1-2",)])
def test_a_task_does_not_wait_for_itself(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    submit(shell, *options)
    cluster.end("t2")
    monkeypatch.setenv("RAFTD_TASK_ID", "t1")
    with Client(replace(cluster.endpoints, token=cluster.start("t1").credentials["RAFTCTL_TOKEN"])) as client:
        assert [task.task_id for task in client.wait("x")] == ["t2"]


def test_cancel_gives_up_if_a_program_keeps_submitting(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    whoami = AsyncClient.whoami

    async def submit_first(client: AsyncClient) -> Any:
        await client.submit(Submission("noop", name="x"))
        return await whoami(client)

    monkeypatch.setattr(AsyncClient, "whoami", submit_first)
    with Client(cluster.endpoints) as client, pytest.raises(Rejected, match="keeps submitting"):
        client.cancel("x")
    assert [task.state for task in cluster.tasks.values()].count(pb.TASK_STATE_CANCELLED) == 3


def test_the_sdk_takes_the_same_words(shell: Shell, cluster: ThreadedCluster) -> None:
    submit(shell, "--array 1-2", "")
    cluster.end("t3", inline=b"new")
    with Client(cluster.endpoints) as client:
        with pytest.warns(UserWarning, match="only t3"):
            assert client.result("x") == b"new"
        with pytest.raises(InvalidRequest, match="is a job"):
            client.result("j1")
        assert [one.count for one in client.cancel("x")] == [2, 0]
        assert [client.retry(word).task_id for word in ("x", "t1")] == ["t4", "t5"]
        assert [one.id for one in client.cancel("last", "t4")] == ["t5", "t4"]
        for word, ids in {"t3": "t3", "j1": "t5 t2", "t1-t2,x": "t1 t2 t4"}.items():
            assert [task.task_id for task in client.wait(word)] == ids.split()
