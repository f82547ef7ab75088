"""The sample sheet recipe in docs/guide/recipes.md: three samples through three stages, with fake programs."""

import io
import json
import shlex
import sys
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell
from tests.support.doc_examples import Command, File, recipe


@pytest.fixture(autouse=True)
def _empty_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))


def stage(shell: Shell, name: str, *options: str) -> None:
    ran = shell("run", "-d", "--name", name, "--each", "s=a,b,c", "--out", "*", *options, "tool", "{s}")
    assert ran.code == 0, ran.err


def test_one_retry_completes_the_sample_that_failed_in_the_first_stage(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    sheet, *commands = recipe("Sample sheet pipeline")
    assert isinstance(sheet, File)
    Path(sheet.name).write_text(sheet.content)
    # Let the stages also pass files on, as they must on machines without a shared disk.
    files = ("--out *", "--out * --in map:{sample}.out", "--out * --in sort", "")
    for command, options in zip(commands, files, strict=False):
        assert isinstance(command, Command)
        words = shlex.split(command.line.replace("logs/", f"{Path.cwd()}/logs/"))
        ran = shell("run", *options.split(), *words[2:])
        assert ran.code == 0, ran.err
    cluster.end("t2", pb.TASK_STATE_FAILED)
    for number, sample in zip((1, 4, 7, 3, 6, 9), "aaaccc", strict=True):
        cluster.end(f"t{number}", files={f"{sample}.out": b"x"})
    cluster.end("t10")
    assert shell("wait", "count").code == ExitCode.TASK_FAILED

    assert shell("retry", "t2", "-q").out.split() == ["j1", "j2", "j3"]
    for task_id in ("t2", "t5", "t8"):
        cluster.end(task_id, files={"b.out": b"x"})
    assert [task["task_id"] for task in shell("wait", "count", "-o", "json").value] == ["t7", "t8", "t9"]
    assert shell("wait", "map", "sort", "count").code == 0

    stage(shell, "later", "--after", "count:each", "--in", "count:{s}.out")
    assert [list(cluster.tasks[f"t{number}"].inputs) for number in (11, 12)] == [["t7:a.out"], ["t8:b.out"]]


def test_a_file_has_the_same_dependencies_and_retry_names_what_comes_back(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    stage(shell, "map")
    Path("next.json").write_text(
        json.dumps({"kind": "shell", "args": ["echo", "{s}"], "each": {"s": ["a", "b"]}, "after": "map:each"})
    )
    ran = shell("submit", "--file", "next.json")
    assert (ran.code, len(cluster.tasks)) == (ExitCode.USAGE, 3)
    assert "j1 has 3 tasks" in ran.err
    Path("next.json").write_text(json.dumps({"kind": "noop", "array": "0-2", "after": "map:each"}))
    assert shell("submit", "--file", "next.json").code == 0
    for task_id in ("t1", "t2"):
        cluster.end(task_id, pb.TASK_STATE_FAILED)
    assert "4 tasks queued (j1 j2)" in shell("retry", "map").out
