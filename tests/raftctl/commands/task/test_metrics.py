"""``result`` shows the JSON object on each task's last line as columns, and sorts by them."""

import csv
import io
import json
import sys
from pathlib import Path

import pytest
from rich.cells import cell_len

from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster

OUTPUTS = {
    "t1": b'epoch 1\n{"cost": NaN, "lr": 1}\n',
    "t2": b'{"cost": 10.50, "note": "=1+1\\u001b[2J"}\n',
    "t3": b'{"cost": 9e0}\n',
}


@pytest.fixture
def sweep(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "shell", "--each", "lr=1..4", "--", "train", "{lr}")
    for task_id, stdout in OUTPUTS.items():
        cluster.finish_task(task_id, inline=stdout, exit_status=0)
    cluster.finish_task("t4", pb.TASK_STATE_FAILED)


def show_on_terminal(cli: CliRunner, monkeypatch: pytest.MonkeyPatch, *args: str) -> str:
    with monkeypatch.context() as patch:
        patch.setenv("COLUMNS", "80")
        patch.setattr(sys.stdout, "isatty", lambda: True)
        return cli("result", *args).out


@pytest.mark.usefixtures("sweep")
def test_metrics_follow_the_fixed_csv_columns(cli: CliRunner, tmp_path: Path) -> None:
    result = cli("result", "j1", "-o", "csv", "--sort", "cost")

    header, *rows = csv.reader(io.StringIO(result.out))
    assert header == ["task_id", "lr", "state", "result", "cost", "result.lr", "note"]
    assert [(row[0], *row[4:]) for row in rows] == [
        ("t3", "9e0", "", ""),
        ("t2", "10.50", "", "'=1+1\x1b[2J"),
        ("t1", "NaN", "1", ""),
        ("t4", "", "", ""),
    ]
    assert result.code == ExitCode.TASK_FAILED

    # Old metrics do not become the parameters of a new job.
    (file := tmp_path / "rows.csv").write_text(result.out)
    assert cli("submit", "shell", "--each-row", str(file), "--", "train", "{lr}").code == 0
    assert cli("task", "info", "t5", "-o", "json").json()["values"] == {"lr": "3"}


@pytest.mark.usefixtures("sweep")
def test_sort_orders_every_format(cli: CliRunner) -> None:
    assert cli("result", "j1").out.encode() == b"".join(OUTPUTS.values())
    assert cli("result", "j1", "--sort", "cost").out.encode() == b"".join(reversed(OUTPUTS.values()))
    assert cli("result", "j1", "--sort", "-cost", "-q").out.split() == ["t2", "t3", "t1"]
    assert cli("result", "j1", "--sort", "-lr", "-q").out.split() == ["t3", "t2", "t1"]
    documents = json.loads(cli("result", "j1", "--sort", "result.cost", "-o", "json").out, parse_float=str)
    assert [document["metrics"] and document["metrics"]["cost"] for document in documents] == [
        "9e0", "10.50", "NaN", None,
    ]  # fmt: skip
    mistyped = cli("result", "j1", "--sort", "-cots")
    assert (mistyped.code, mistyped.out, "--sort -cost" in mistyped.err) == (ExitCode.USAGE, "", True)


@pytest.mark.usefixtures("sweep")
def test_terminal_shows_a_job_as_a_table(cli: CliRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [line.split() for line in show_on_terminal(cli, monkeypatch, "j1").splitlines()] == [
        ["task_id", "lr", "state", "cost", "result.lr", "note"],
        ["t1", "1", "succeeded", "NaN", "1"],
        ["t2", "2", "succeeded", "10.50", r"=1+1\x1b[2J"],
        ["t3", "3", "succeeded", "9e0"],
        ["t4", "4", "failed"],
    ]
    assert show_on_terminal(cli, monkeypatch, "t1").encode() == OUTPUTS["t1"]


def test_hints_lead_from_wait_to_the_best_tasks_files(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def follow(hints: str, marker: str, value: str) -> list[str]:
        [hint] = [line for line in hints.splitlines() if marker in line]
        return [*hint.partition("raftctl ")[2].split()[:-1], value]

    cli("submit", "shell", "--array", "1-2", "--", "train", "{}")
    for task_id, stdout in ("t1", b'{"cost": 2}'), ("t2", b'{"cost": 1}'):
        cluster.finish_task(task_id, inline=stdout, exit_status=0, files={"model": task_id.encode()})

    compare = follow(cli("wait", "j1").err, "--sort", "cost")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    cli(*follow(cli(*compare).err, "--into", str(tmp_path)))

    assert (tmp_path / "model").read_text() == "t2"


def test_wait_suggests_no_sorting_without_metrics(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "shell", "--array", "1-2", "--", "train", "{}")
    for task_id in "t1", "t2":
        cluster.finish_task(task_id, inline=b"done", exit_status=0)
    assert "--sort" not in cli("wait", "j1").err


def test_wide_table_continues_below(
    cli: CliRunner, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    metrics = {f"loss{n}": n / 7 for n in range(9)}
    cli("submit", "shell", "--array", "1-2", "--", "train", "{}")
    cluster.finish_task("t1", inline=json.dumps(metrics | {"text": "語" * 100}).encode(), exit_status=0)

    text = show_on_terminal(cli, monkeypatch, "j1", "--sort", "loss1")

    assert max(map(cell_len, text.splitlines())) <= 80
    assert {*metrics, *map(str, metrics.values()), "pending"} <= set(text.split())


@pytest.mark.cluster(output_limit_bytes=20_000)
def test_metrics_outlive_lost_stdout(cli: CliRunner, cluster: ThreadedCluster) -> None:
    cli("submit", "shell", "--array", "1-2", "--", "train", "{}")
    stdout = b'\n{"a": 1}\n'.rjust(100_000)
    for task_id in "t1", "t2":
        cluster.write_output(task_id, stdout)
        cluster.finish_task(task_id, inline=stdout[-4096:], exit_status=0)

    as_json, as_csv = (cli("result", "j1", "-o", name) for name in ("json", "csv"))

    assert [(item["result"], item["metrics"]) for item in as_json.json()] == [(None, {"a": 1})] * 2
    assert as_csv.out.splitlines()[1] == "t1,1,succeeded,,1"
    assert as_json.code == as_csv.code != 0
    assert cli("result", "j1", "--sort", "a", "-q").code == 0
