"""The order of options, variables and the settings file."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftctl.cli import dispatch
from raftctl.cli.options import Invocation
from raftctl.discovery import defaults
from raftd.errors import ExitCode
from tests.raftctl.commands.conftest import Shell


@pytest.fixture(autouse=True)
def _own_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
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
    assert (Invocation().timeout_s(), Invocation().timeout_s(60.0)) == (30.0, 60.0)
    assert Invocation(given_timeout_s=0.5).timeout_s() == 0.5
    monkeypatch.delenv("RAFTCTL_JOIN_FILE")
    assert Invocation().cluster_name() == "test"


def test_a_change_keeps_the_rest_of_the_file() -> None:
    write('# my defaults\ncluster = "a"\noutput = "wide"\n')
    defaults.write_setting("cluster", "b")
    assert defaults.config_file().read_text() == '# my defaults\noutput = "wide"\ncluster = "b"\n'


@pytest.mark.parametrize("text", ["cluster = 3", 'colour = "red"', "cluster", 'output = "xml"'])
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
