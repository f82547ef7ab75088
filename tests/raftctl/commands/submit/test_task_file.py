"""Submitting several tasks from a JSON file with ``submit --file``.

The `cluster` fixture has one node, n1, unless a marker sets its size. Tasks (t1, t2, ...) and jobs (j1, j2, ...) are
numbered in submission order. No program really runs: a task stays pending until the test starts or finishes it.
"""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raftctl.api.task_client import TaskClient
from raftctl.client.submission import Submission
from raftctl.client.submit import batches
from raftd.errors import ExitCode, NoLeader
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.harness.cli_runner import BackgroundCommand, CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _chdir(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)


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

    # The file itself is valid.
    assert cli("submit", "-q", "--file", str(file)).out.strip() == "t1"


def test_accepted_tasks_are_printed_if_the_cluster_is_lost(
    cli: CliRunner, cluster: ThreadedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the printed request id the command can be repeated without submitting a task twice."""
    monkeypatch.setattr(batches, "MAX_BATCH_SIZE", 2)
    file = tmp_path / "tasks"
    file.write_text(json.dumps([{"kind": "noop"}] * 5))
    submit_many = TaskClient.submit_many
    calls = itertools.count(1)

    async def fail_second_batch(client: TaskClient, batch: Sequence[Submission]) -> Any:
        if next(calls) == 2:
            raise NoLeader("no leader")
        return await submit_many(client, batch)

    with monkeypatch.context() as patch:
        patch.setattr(TaskClient, "submit_many", fail_second_batch)
        result = cli("submit", "--file", str(file))

    assert result.code == ExitCode.UNAVAILABLE
    assert result.out == "submitted 2: t1 t2\n"
    assert "3 submissions may or may not have been accepted" in result.err

    match = re.search(r"--request-id ([^\s,]+)", result.err)
    assert match
    assert cli("submit", "--file", str(file), "--request-id", match[1]).code == 0
    assert len(cluster.tasks) == 5


def test_submit_file_waits_for_all_tasks(cli: CliRunner, cluster: ThreadedCluster) -> None:
    Path("tasks.json").write_text('[{"kind": "noop"}, {"kind": "noop"}]')
    command = BackgroundCommand(cli, "submit", "--file", "tasks.json", "--wait")
    wait_until(cluster.watch_stream_count, timeout_s=30, what="the watch is open")
    cluster.finish_task("t1")
    cluster.finish_task("t2", pb.TASK_STATE_FAILED, reason="boom")

    result = command.result()
    assert result.code == ExitCode.TASK_FAILED
    assert result.out == "submitted 2: t1 t2\nt1 succeeded on n1 in 0ms\nt2 failed on n1 in 0ms: boom\n"

    # The same with JSON output, as t3 and t4.
    command = BackgroundCommand(cli, "submit", "--file", "tasks.json", "--wait", "-o", "json")
    wait_until(lambda: "t4" in cluster.tasks, timeout_s=30, what="the tasks are accepted")
    cluster.finish_task("t3")
    cluster.finish_task("t4", pb.TASK_STATE_FAILED, reason="boom")
    assert [task["state"] for task in command.result().json()] == ["succeeded", "failed"]


def test_failed_wait_reports_submitted_ids(cli: CliRunner, cluster: ThreadedCluster) -> None:
    """Otherwise, the user would not know their ids, and might submit them again."""
    Path("tasks.json").write_text('[{"kind": "noop"}, {"kind": "noop"}]')
    cluster.fail_rpcs("Watch", Failure("permission_denied"))
    result = cli("submit", "--file", "tasks.json", "--wait", "-o", "json")
    assert result.code != 0
    assert "t1 t2 continue in the cluster" in result.err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_file_as_other_tools_write_it(cli: CliRunner, cluster: ThreadedCluster, encoding: str) -> None:
    """A null option is absent, and 2.0 is an integer, except in the arguments."""
    task = '{"kind": "shell", "args": ["é", 2.0], "name": null, "retries": 2.0, "array": [7.0], "limits": {"a": 1.0}}'
    Path("task.json").write_text(task + "\r\n", encoding=encoding)

    assert cli("submit", "--file", "task.json").code == 0
    submitted = cluster.tasks["t1"]
    assert (list(submitted.args), submitted.name, submitted.retries, submitted.array_index) == (
        ["é", "2.0"],
        "",
        2,
        7,
    )


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b'{"tasks": {"fit": {"kind": "noop"}, "fit": {"kind": "noop"}}}', "repeats the key 'fit'"),
        (b'{"kind": "noop", "env": {"A": "1", "A": "2"}}', "repeats the key 'A'"),
        (b'{"kind": "noop", "retries": 2.5}', "got 2.5"),
        (b'{"kind": null}', "missing required field kind"),
        (b'{"kind": "noop",\n"name": "caf\xe9"}', "line 2 is not UTF-8"),
    ],
)
def test_ambiguous_file_is_rejected(
    cli: CliRunner, cluster: ThreadedCluster, content: bytes, message: str
) -> None:
    Path("task.json").write_bytes(content)
    assert message in cli("submit", "--file", "task.json").err
    assert not cluster.tasks
