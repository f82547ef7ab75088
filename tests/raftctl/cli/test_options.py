"""Precedence of options, environment variables and the config file."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftctl.cli import dispatch
from raftctl.cli.options import GlobalOptions
from raftctl.discovery import defaults
from raftd.errors import ExitCode
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


@pytest.fixture(autouse=True)
def _isolate_config(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


def write(text: str) -> None:
    defaults.config_file().parent.mkdir()
    defaults.config_file().write_text(text)


def test_an_option_overrides_a_variable_which_overrides_the_file(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell("submit", "noop")
    write('output = "json"\ntimeout = "30s"\ncluster = "test"\n')
    assert shell("task", "info", "t1").value["task_id"] == "t1"
    monkeypatch.setenv("RAFTCTL_OUTPUT", "name")
    assert shell("task", "info", "t1").out == "t1\n"
    assert shell("task", "info", "t1", "-o", "json").value["task_id"] == "t1"
    assert (GlobalOptions().timeout_s(), GlobalOptions().timeout_s(60.0)) == (30.0, 60.0)
    assert GlobalOptions(explicit_timeout_s=0.5).timeout_s() == 0.5
    monkeypatch.delenv("RAFTCTL_JOIN_FILE")
    assert GlobalOptions().cluster_name() == "test"


def test_a_change_keeps_the_rest_of_the_file() -> None:
    write('# my defaults\ncluster = "a"\noutput = "wide"\n')
    defaults.write_setting("cluster", "b")
    assert defaults.config_file().read_text() == '# my defaults\noutput = "wide"\ncluster = "b"\n'


@pytest.mark.parametrize(
    "text",
    [
        "cluster = 3",
        'colour = "red"',
        "cluster",
        'output = "xml"',
        'cwd = "."',
        "[a]\ncwd = 1",
        "[a]\nmem = 1",
    ],
)
def test_an_invalid_file_is_named(shell: Shell, text: str) -> None:
    write(text)
    ran = shell("task", "list")
    assert ran.code == ExitCode.USAGE
    assert "config.toml" in ran.err
    assert shell("--help").code == 0


def test_use_names_the_variable_that_overrides_its_choice(
    joined: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "raftctl" / "test").mkdir(parents=True)
    (tmp_path / "raftctl" / "test" / "cluster.json").touch()
    assert dispatch.run(["cluster", "use", "test"]) == 0
    assert "unset RAFTCTL_JOIN_FILE" in capsys.readouterr().err


def test_use_takes_a_join_file(shell: Shell, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = Path(os.environ["RAFTCTL_JOIN_FILE"])
    monkeypatch.delenv("RAFTCTL_JOIN_FILE")
    write('[other]\ncwd = "."\n')
    monkeypatch.chdir(file.parent)
    assert dispatch.run(["cluster", "use", file.name]) == 0
    assert dispatch.run(["cluster", "use", "missing.join"]) != 0
    monkeypatch.chdir(tmp_path)
    assert dispatch.run(["submit", "noop"]) == 0
    assert dispatch.run(["cluster", "down"]) == ExitCode.USAGE
    monkeypatch.setenv("RAFTCTL_CLUSTER", "other")
    assert GlobalOptions().cluster_name() == "other"


def test_defaults_hold_for_one_cluster_and_for_tasks_that_accept_them(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def sent(line: str) -> tuple[str, bool]:
        ran = shell("-q", *line.split())
        assert ran.code == 0, ran.err
        found = cluster.runtime_env(ran.out.strip())
        return found.cwd, b"RATE" in found.env

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RATE", "1")
    Path("task.json").write_text('{"kind": "shell", "args": ["true"]}')
    table = 'cwd = "."\ninherit_env = ["NOT_SET", "RATE"]\n'
    write(f'["~/other.join"]\n{table}[default]\n{table}')
    assert sent("submit shell true") == ("", False)
    defaults.config_file().write_text(f'["{os.environ["RAFTCTL_JOIN_FILE"]}"]\n{table}')
    assert sent("submit shell true") == sent("submit --file task.json") == (str(tmp_path), True)
    for option in ("--cwd private", "--in task.json", "--out result"):
        assert sent(f"submit {option} shell true") == ("", True)
    assert shell("submit", "noop").code == 0


def test_a_setting_is_written_through_a_symlink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    link, dotfile = defaults.config_file(), tmp_path / "dotfile.toml"
    dotfile.write_text("# mine\n")
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(dotfile)
    defaults.write_setting("cluster", "lab")
    assert link.is_symlink()
    assert dotfile.read_text() == '# mine\ncluster = "lab"\n'
