"""Bulk operations on jobs that span several requests or contain failed tasks."""

import subprocess
from pathlib import Path

import pytest

from raftctl.client import async_client
from raftctl.client.async_client import PURGE_BATCH_SIZE
from raftctl.commands.waiting import bulk_read
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.rules import retention
from raftd.scheduler.rules.retention import MAX_PURGED
from raftd.services.scheduler import service
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell

ALL = [f"t{number}" for number in range(1, 7)]


@pytest.fixture(params=["large", "failed"])
def failed(
    request: pytest.FixtureRequest, shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> list[str]:
    """Submit job j1 and return its failed tasks. If there are none, limit requests to two tasks."""
    shell("submit", "shell", "--array", "1-6", "--name", "six", "--out", "*.txt", "--", "echo", "a {}")
    if request.param == "large":
        for module, name in (
            (service, "MAX_PAGE"), (service, "WATCH_PAGE"), (service, "MAX_IDS"), (retention, "MAX_PURGED"),
            (async_client, "PURGE_BATCH_SIZE"), (bulk_read, "PAGE_SIZE"), (bulk_read, "MAX_CONCURRENT_READS"),
        ):  # fmt: skip
            monkeypatch.setattr(module, name, 2)
        return []
    for task_id in ("t1", "t4"):
        cluster.write(task_id, task_id.encode())
        cluster.end(task_id, pb.TASK_STATE_FAILED, reason=f"no file {task_id}.png")
    return ["t1", "t4"]


@pytest.fixture
def succeeded(cluster: ThreadedCluster, failed: list[str]) -> list[str]:
    """Let the other tasks of j1 succeed, and return them."""
    others = [task_id for task_id in ALL if task_id not in failed]
    for task_id in others:
        cluster.write(task_id, task_id.encode())
        cluster.end(task_id, inline=task_id.encode(), files={f"{task_id}.txt": b""})
    return others


def test_result(
    shell: Shell, cluster: ThreadedCluster, failed: list[str], succeeded: list[str], tmp_path: Path
) -> None:
    ran = shell("result", "j1")
    assert (ran.code, ran.out) == (5 if failed else 0, "".join(succeeded))
    assert ("t1 and 1 other task have no result" in ran.err) == bool(failed)
    assert cluster.rpc_count("GetTask") == 0
    assert [
        one["task_id"] for one in shell("result", "j1", "-o", "json").value if not one["result"]
    ] == failed
    assert shell("result", "j1", "--into", str(tmp_path / "out")).code == ran.code
    assert sorted(path.stem for path in (tmp_path / "out").iterdir()) == succeeded
    shell("task", "purge", "t6")
    ran = shell("result", "j1")
    assert (ran.code, ran.out) == (5 if failed else 3, "".join(succeeded[:-1]))


@pytest.mark.usefixtures("succeeded")
@pytest.mark.parametrize("words", ["j1", "t1-t6", "t6 j1", "--older-than 0s"])
def test_purge(shell: Shell, cluster: ThreadedCluster, words: str) -> None:
    assert PURGE_BATCH_SIZE == MAX_PURGED
    ran = shell("task", "purge", *words.split())
    assert (ran.code, ran.out, cluster.tasks) == (0, "deleted 6 records\n", {})
    assert shell("task", "purge", "j1").code == 3


def test_explain(shell: Shell, failed: list[str]) -> None:
    shell("node", "cordon", "n1")
    waiting, *others = shell("task", "explain", "j1").out.splitlines()
    assert waiting.startswith(f"{6 - len(failed)} tasks ")
    assert "each is waiting for a node that can run it" in waiting
    assert "cordoned" in waiting
    assert others == ["2 tasks (1, 4): for example, t1 has failed: no file t1.png"] * bool(failed)


def test_explain_gives_a_pause_once(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.hold()
    shell("submit", "noop", "--array", "1-3", "--max-running", "1")
    shell("pause", "j1")
    assert shell("task", "explain", "j1").out.startswith("3 tasks (1, 2, 3): each is waiting for j1")


def test_commands_that_read(shell: Shell, failed: list[str], succeeded: list[str]) -> None:
    for command in ("task info", "task list", "job wait", "task explain", "wait"):
        assert [one["task_id"] for one in shell(*command.split(), "j1", "-o", "json").value] == ALL, command
    assert shell("job", "info", "j1", "-o", "json").value["succeeded"] == len(succeeded)
    assert shell("wait", "j1").code == shell("job", "wait", "j1").code == (5 if failed else 0)
    assert shell("logs", "j1").out == "".join(ALL)
    assert sorted(shell("logs", "-f", "j1").out.splitlines()) == [f"{task_id}\t{task_id}" for task_id in ALL]
    assert shell("logs", "j1", "--failed").out == "".join(failed)
    assert " echo 'a {}'\n" in shell("job", "info", "j1").out


@pytest.mark.parametrize("cancel", ["cancel six", "job cancel j1"])
def test_commands_that_change(shell: Shell, failed: list[str], cancel: str) -> None:
    for command in ("task priority j1 3", "pause j1", "resume j1", cancel):
        assert shell(*command.split()).out.startswith(f"j1: {6 - len(failed)} tasks "), command


@pytest.mark.usefixtures("succeeded")
def test_retry(shell: Shell, cluster: ThreadedCluster, failed: list[str]) -> None:
    assert shell("retry", "j1").code == (0 if failed else 6)
    assert [task.task_id for task in cluster.tasks.values() if task.state == pb.TASK_STATE_PENDING] == failed


@pytest.mark.usefixtures("succeeded")
@pytest.mark.parametrize("option", ["--after=j1", "--after=j1:each", "--in=j1:*.txt"])
def test_dependencies(shell: Shell, cluster: ThreadedCluster, failed: list[str], option: str) -> None:
    ran = shell("submit", "shell", "--array", "1-6", option, "echo", "{}")
    pending = [task for task in cluster.tasks.values() if task.state == pb.TASK_STATE_PENDING]
    assert len(pending) == (6 - len(failed) if option.endswith(":each") or not failed else 0), ran.err


def test_a_command_can_be_pasted(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    words = ["a  b" * 30, "", "it's $HOME", "it's\n\\n\x1bä"]
    shell("submit", "shell", "--", "printf", "%s|", *words)
    [line] = [one for one in shell("task", "info", "t1").out.splitlines() if one.startswith("command ")]
    assert line.isprintable()
    assert subprocess.check_output(["bash", "-c", line.removeprefix("command")]).decode() == "|".join(
        [*words, ""]
    )
