"""A pasted hint must reach the cluster that the original command used."""

import ast
import json
import shlex
import shutil
from pathlib import Path

import pytest

import raftctl
from raftctl.cli import root
from raftctl.cli.dispatch import run
from raftctl.cli.hint_target import add_target
from raftctl.discovery.target import Target
from tests.raftctl.cli.command_tree import EXAMPLE, every_command


@pytest.mark.parametrize("name", ["my lab.join", r"a\1\g.join", "anna's, raftctl status.join"])
def test_a_pasted_hint_uses_the_same_join_file(
    name: str,
    joined: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    path = str(shutil.copy(joined, tmp_path / name))
    monkeypatch.delenv("RAFTCTL_JOIN_FILE")
    assert run(["--join-file", path, "task", "info", "last"]) != 0
    _, *argv = shlex.split(capsys.readouterr().err.partition("try: ")[2])
    assert argv == ["--join-file", path, "task", "list"]
    assert run(argv) == 0


@pytest.mark.parametrize(
    "template",
    [
        "raftctl{all} task list, or raftctl{all} job list",
        "raftctl{all} status\n  raftctl{all} doctor",
        "until `raftctl{all} resume j1`",
        "raftctl{all} cancel $(raftctl{all} -q task list)",
        "raftctl{all} run sh -c 'date; raftctl status'",
        "raftctl{all} run -d raftctl status",
        "raftctl{name} node start n1, then raftctl{all} node uncordon n1",
        "raftctl{name} status --stale --address HOST:PORT",
        "raftctl --join-file other.join status; raftctl{all} doctor",
        "raftctl{name} cluster down --purge, or raftctl cluster down other, or raftctl cluster down --all",
        "raftctl node add n4 -c other",
        "raftctl cluster up -n 5, or raftctl status --help",
        "raftctl has version 1, see /bin/raftctl status",
    ],
)
def test_each_command_gets_the_flags_that_it_accepts_once(template: str) -> None:
    target = Target("lab", "[::1]:7")
    expected = template.format(all=" -c lab --address '[::1]:7'", name=" -c lab")
    assert add_target(template.format(all="", name=""), target) == expected
    assert add_target(expected, target) == expected


def test_tables_and_json_qualify_hints_but_not_user_data(
    joined: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def invoke(line: str) -> str:
        assert run(["--join-file", joined, *shlex.split(line)]) == 0
        return capsys.readouterr().out

    invoke("submit noop --array 1-2 --delay 1h --name 'raftctl status'")
    invoke("pause j1")
    hint = f"`raftctl --join-file {shlex.quote(joined)} resume j1`"
    table = invoke("job info j1")
    assert hint in table
    assert "raftctl status" in table
    assert hint.strip("`") in invoke("task explain t1")
    explanation = json.loads(invoke("task explain t1 -o json"))
    assert (explanation["code"], explanation["paused_id"]) == ("paused", "j1")


@pytest.mark.ci
def test_local_commands_are_exactly_those_that_reject_a_join_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))  # keep the examples away from this machine's Slurm or kubectl
    for path, command in every_command():
        if path not in root.UNTARGETED_COMMANDS:
            example = shlex.split(EXAMPLE.findall(command.help)[0])
            args = example[example.index(path.split()[-1]) + 1 :]
            run(["--join-file", "missing.join", *path.split(), *args])
            is_declared = not root.LOCAL_COMMANDS.isdisjoint({path, path.split()[0]})
            assert ("requires a local cluster" in capsys.readouterr().err) == is_declared, path


@pytest.mark.parametrize("hint", ["cluster restart", "cluster down", "cluster down --purge", "node start n1"])
@pytest.mark.parametrize(
    "target", [Target(join_file="a.join"), Target(addresses="m1:7"), Target("lab", join_file="a.join")]
)
def test_a_local_hint_for_a_remote_cluster_is_rejected_when_pasted(
    hint: str, target: Target, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(shlex.split(add_target(f"raftctl {hint}", target))[1:]) != 0
    assert "requires a local cluster" in capsys.readouterr().err


@pytest.mark.ci
def test_messages_with_commands_use_suggest_instead_of_notify() -> None:
    calls = [
        ast.unparse(node)
        for path in Path(raftctl.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("notify", "output.notify")
    ]
    assert calls
    assert [call for call in calls if add_target(call, Target("lab")) != call] == []
