"""The root command: help, global options and cluster selection."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftctl.cli import dispatch, options, root
from raftctl.discovery import defaults
from raftctl.errors import UsageError
from raftd.errors import ExitCode, InvalidRequest
from tests.raftctl.cli.invocation import invoke

GLOBAL_OPTIONS = (
    "--cluster",
    "--address",
    "--join-file",
    "--output",
    "--quiet",
    "--verbose",
    "--timeout",
    "--no-color",
)


def test_help_describes_every_command_with_common_ones_first(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _, out, _ = invoke(capsys, "--help")

    commands = re.findall(r"^  (\w+)  ", out, re.MULTILINE)
    assert commands[:6] == ["run", "status", "logs", "wait", "cancel", "retry"]
    assert commands == list(root.COMMANDS)
    assert set(GLOBAL_OPTIONS) <= {*re.findall(r"[\w-]+", out)}


def test_help_fits_on_one_screen(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _, out, _ = invoke(capsys, "--help")

    lines = out.splitlines()
    assert len(lines) <= 50
    assert max(map(len, lines)) <= 80


def test_every_command_has_a_help_text(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    for command in root.COMMANDS:
        code, out, err = invoke(capsys, command, "--help")
        assert code == 0, command
        assert err == "", command
        assert out.startswith(f"Usage: raftctl {command}")
        assert "raftctl --help" in out, "help must point to the global options"
        _, _, summaries = out.partition("Commands:")
        truncated = [line for line in summaries.splitlines() if line.endswith("...")]
        assert not truncated, "command summaries must fit on one line"


@pytest.mark.parametrize(
    "argv",
    [
        ["-o", "json", "version"],
        ["version", "-o", "json"],
        ["version", "--output=json"],
        ["-q", "version", "--timeout", "1s", "-o", "json", "--no-color"],
    ],
)
def test_global_options_are_accepted_everywhere(
    argv: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    code, out, _ = invoke(capsys, *argv)
    assert code == 0
    assert out.startswith("{")


def test_global_options_are_accepted_between_group_and_command(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, _ = invoke(capsys, "cluster", "-o", "json", "list")
    assert code == 0
    assert out == "[]\n"


def test_unknown_cluster_exits_with_not_found(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, err = invoke(capsys, "status", "-c", "nobody")
    assert code == ExitCode.NOT_FOUND
    assert out == ""
    assert "'nobody'" in err


def test_cluster_selection_precedence(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("RAFTCTL_CLUSTER", raising=False)
    assert options.GlobalOptions().cluster_name() == "default"

    defaults.write_setting("cluster", "in-use")
    assert options.GlobalOptions().cluster_name() == "in-use"

    monkeypatch.setenv("RAFTCTL_CLUSTER", "from-env")
    global_options = options.GlobalOptions()
    assert global_options.cluster_name() == "from-env"

    global_options.set_option("cluster", "from-option")
    assert global_options.cluster_name() == "from-option"

    # An address ranks between the option and RAFTCTL_CLUSTER. It selects a cluster that has no local name.
    monkeypatch.setenv("RAFTCTL_ADDRESS", "127.0.0.1:1")
    assert global_options.cluster_name() == "from-option"

    global_options.set_option("cluster", None)
    with pytest.raises(UsageError, match="RAFTCTL_ADDRESS selects"):
        global_options.cluster_name()


def test_cluster_name_cannot_be_a_path() -> None:
    global_options = options.GlobalOptions()
    global_options.set_option("cluster", "../etc")
    with pytest.raises(InvalidRequest, match="invalid cluster name"):
        global_options.cluster_name()


def test_only_render_accepts_output_file_before_command(capsys: pytest.CaptureFixture[str]) -> None:
    """``-o`` is the image file for ``render``, and the output format for other commands."""
    assert dispatch.run(["-o", "out.png", "render", "--help"]) == 0
    assert dispatch.run(["-o", "out.png", "cluster", "list"]) == ExitCode.USAGE
    assert "invalid output format 'out.png'" in capsys.readouterr().err
