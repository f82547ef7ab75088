"""Bulk operations on jobs that span several requests or contain failed tasks."""

import subprocess
from pathlib import Path

import pytest

from raftctl.client import async_client
from raftctl.client.async_client import PURGE_BATCH_SIZE
from raftctl.commands.waiting import bulk_read
from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.rules import retention
from raftd.scheduler.rules.retention import MAX_PURGED
from raftd.services.scheduler import service
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell

TASK_IDS = [f"t{number}" for number in range(1, 7)]


@pytest.fixture(params=["large", "failed"])
def failed_ids(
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
def succeeded_ids(cluster: ThreadedCluster, failed_ids: list[str]) -> list[str]:
    """Let the other tasks of j1 succeed, and return them."""
    others = [task_id for task_id in TASK_IDS if task_id not in failed_ids]
    for task_id in others:
        cluster.write(task_id, task_id.encode())
        cluster.end(task_id, inline=task_id.encode(), files={f"{task_id}.txt": b""})
    return others


def test_result_returns_all_available_results(
    shell: Shell, cluster: ThreadedCluster, failed_ids: list[str], succeeded_ids: list[str], tmp_path: Path
) -> None:
    result = shell("result", "j1")
    assert (result.code, result.out) == (ExitCode.TASK_FAILED if failed_ids else 0, "".join(succeeded_ids))
    assert ("t1 and 1 other task have no result" in result.err) == bool(failed_ids)
    assert cluster.rpc_count("GetTask") == 0

    rows = shell("result", "j1", "-o", "json").value
    assert [row["task_id"] for row in rows if not row["result"]] == failed_ids
    assert shell("result", "j1", "--into", str(tmp_path / "out")).code == result.code
    assert sorted(path.stem for path in (tmp_path / "out").iterdir()) == succeeded_ids

    shell("task", "purge", "t6")
    result = shell("result", "j1")
    assert result.code == ExitCode.TASK_FAILED if failed_ids else ExitCode.NOT_FOUND
    assert result.out == "".join(succeeded_ids[:-1])


@pytest.mark.usefixtures("succeeded_ids")
@pytest.mark.parametrize("selection", ["j1", "t1-t6", "t6 j1", "--older-than 0s"])
def test_purge_deletes_all_records(shell: Shell, cluster: ThreadedCluster, selection: str) -> None:
    assert PURGE_BATCH_SIZE == MAX_PURGED
    result = shell("task", "purge", *selection.split())
    assert (result.code, result.out, cluster.tasks) == (0, "deleted 6 records\n", {})
    assert shell("task", "purge", "j1").code == ExitCode.NOT_FOUND


def test_explain_groups_tasks_by_reason(shell: Shell, failed_ids: list[str]) -> None:
    shell("node", "cordon", "n1")
    pending_line, *other_lines = shell("task", "explain", "j1").out.splitlines()
    assert pending_line.startswith(f"{6 - len(failed_ids)} tasks ")
    assert "cordoned" in pending_line
    assert other_lines == (
        ["2 tasks (1, 4): for example, t1 has failed: no file t1.png"] if failed_ids else []
    )


def test_explain_reports_paused_job_once(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.hold()
    shell("submit", "noop", "--array", "1-3", "--max-running", "1")
    shell("pause", "j1")
    assert shell("task", "explain", "j1").out.startswith("3 tasks (1, 2, 3): each is waiting for j1")


def test_read_commands_cover_whole_job(shell: Shell, failed_ids: list[str], succeeded_ids: list[str]) -> None:
    for command in ("task info", "task list", "job wait", "task explain", "wait"):
        assert [row["task_id"] for row in shell(*command.split(), "j1", "-o", "json").value] == TASK_IDS, (
            command
        )
    assert shell("job", "info", "j1", "-o", "json").value["succeeded"] == len(succeeded_ids)
    assert (
        shell("wait", "j1").code
        == shell("job", "wait", "j1").code
        == (ExitCode.TASK_FAILED if failed_ids else 0)
    )
    assert shell("logs", "j1").out == "".join(TASK_IDS)
    assert sorted(shell("logs", "-f", "j1").out.splitlines()) == [
        f"{task_id}\t{task_id}" for task_id in TASK_IDS
    ]
    assert shell("logs", "j1", "--failed").out == "".join(failed_ids)
    assert " echo 'a {}'\n" in shell("job", "info", "j1").out


@pytest.mark.parametrize("cancel", ["cancel six", "job cancel j1"])
def test_mutating_commands_cover_all_unfinished_tasks(
    shell: Shell, failed_ids: list[str], cancel: str
) -> None:
    for command in ("task priority j1 3", "pause j1", "resume j1", cancel):
        assert shell(*command.split()).out.startswith(f"j1: {6 - len(failed_ids)} tasks "), command


@pytest.mark.usefixtures("succeeded_ids")
def test_retry_requeues_only_failed_tasks(
    shell: Shell, cluster: ThreadedCluster, failed_ids: list[str]
) -> None:
    assert shell("retry", "j1").code == (0 if failed_ids else ExitCode.REJECTED)
    assert [
        task.task_id for task in cluster.tasks.values() if task.state == pb.TASK_STATE_PENDING
    ] == failed_ids


@pytest.mark.usefixtures("succeeded_ids")
@pytest.mark.parametrize("option", ["--after=j1", "--after=j1:each", "--in=j1:*.txt"])
def test_failures_propagate_to_dependent_job(
    shell: Shell, cluster: ThreadedCluster, failed_ids: list[str], option: str
) -> None:
    result = shell("submit", "shell", "--array", "1-6", option, "echo", "{}")
    pending = [task for task in cluster.tasks.values() if task.state == pb.TASK_STATE_PENDING]
    assert len(pending) == (6 - len(failed_ids) if option.endswith(":each") or not failed_ids else 0), (
        result.err
    )


def test_info_prints_shell_quoted_command(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    argv = ["a  b" * 30, "", "it's $HOME", "it's\n\\n\x1bä"]
    shell("submit", "shell", "--", "printf", "%s|", *argv)
    [line] = [line for line in shell("task", "info", "t1").out.splitlines() if line.startswith("command ")]
    assert line.isprintable()
    stdout = subprocess.check_output(["bash", "-c", line.removeprefix("command")]).decode()
    assert stdout == "|".join(argv) + "|"
