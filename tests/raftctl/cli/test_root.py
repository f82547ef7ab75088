"""The root command: the list of commands, global options, and errors."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftctl.cli import dispatch, options, root
from raftctl.discovery import defaults
from raftctl.errors import UsageError
from raftd.errors import ExitCode, InvalidRequest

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


def invoke(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str, str]:
    code = dispatch.run(argv)
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def test_help_describes_every_command_with_common_ones_first(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _, out, _ = invoke(capsys, "--help")

    assert len(out.splitlines()) <= 50
    commands = re.findall(r"^  (\w+)  ", out, re.MULTILINE)
    assert commands[:6] == ["run", "status", "logs", "wait", "cancel", "retry"]
    assert commands == list(root.COMMANDS)
    assert set(GLOBAL_OPTIONS) <= {*re.findall(r"[\w-]+", out)}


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


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["versoin"], "try: raftctl version"),
        (["drain", "n1"], "try: raftctl node drain n1"),
        (["start"], "try: raftctl cluster start\n"),
        (["version", "--nonsense"], "no such option: --nonsense"),
        (["version", "-o", "xml"], "invalid output format 'xml'"),
        (["result", "t1", "-o", "yaml"], "try: -o json"),
        (["version", "--timeout", "soon"], "invalid duration 'soon'"),
        (["submit"], "missing argument KIND"),
        (["cluster", "up", "-n", "five"], "'five' is not an integer"),
        (["submit", "noop", "--priority", "high"], "--priority"),
        (["task"], "raftctl task requires a subcommand"),
        (["-c", "No Such", "status"], "invalid cluster name"),
        (["--address", "nowhere", "status"], "invalid address 'nowhere'"),
        (["submit", "sleep", "-1"], "no such option: -1"),
        (["submit", "noop", "--array", "9-3"], "--array"),
        (["submit", "noop", "--env", "novalue"], "--env"),
        (["submit", "noop", "--backoff", "fast"], "--backoff"),
        (["submit", "noop", "--max-failures", "3"], "--max-failures"),
        (["render", "--tiles", "8"], "8x8"),
        (["render", "-o", "picture.gif"], "picture.gif"),
        (["render", ""], "SCENE is empty"),
    ],
)
def test_usage_errors_have_at_most_three_lines(
    argv: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, out, err = invoke(capsys, *argv)
    assert code == ExitCode.USAGE
    assert out == ""
    assert message.lower() in err.lower()
    assert err.startswith("error: ")
    assert len(err.splitlines()) <= 3
    assert "Traceback" not in err


def test_unknown_cluster_exits_with_not_found(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, err = invoke(capsys, "status", "-c", "nobody")
    assert code == ExitCode.NOT_FOUND
    assert out == ""
    assert "'nobody'" in err


def test_traceback_requires_verbose(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError("oops")

    monkeypatch.setattr("raftctl.discovery.find.load_endpoints", fail)
    code, _, err = invoke(capsys, "status")
    assert code == ExitCode.ERROR
    assert "ZeroDivisionError: oops" in err
    assert "Traceback" not in err

    _, _, err = invoke(capsys, "status", "-v")
    assert "Traceback" in err


def test_deleted_working_directory_is_reported(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """``raftctl render`` writes an image to the current directory. If that is gone, it must fail before rendering."""
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    _, _, err = invoke(capsys, "render")
    assert "current directory" in err
    assert "bug" not in err


def test_interrupted_command_exits_with_130(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("raftctl.discovery.find.load_endpoints", interrupt)
    # A misspelled command is interrupted while its error is being reported.
    monkeypatch.setattr("raftctl.cli.suggestions.suggest_correction", interrupt)

    for command in ("status", "stauts"):
        code, _, err = invoke(capsys, command)
        assert code == ExitCode.INTERRUPTED
        assert "Traceback" not in err


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("submit render-tile 42 --samples 16", "submit render-tile -- 42 --samples 16"),
        ("submit sleep -5", "submit sleep -- -5"),
        (
            "-c b submit --wait render-tile 42 --samples 16 --cpus 2 -ojson",
            "-c b submit --wait --cpus 2 -ojson render-tile -- 42 --samples 16",
        ),
        ("submit shell --name='a b' ls -la 'x y'", "run -d '--name=a b' ls -la 'x y'"),
        ("submit noop --x=1 -- 3", "submit noop -- --x=1 3"),
        ("submit shell sh -c 'echo hi' --wait", "run sh -c 'echo hi'"),
        ("submit noop --wiat", "submit noop --wait"),
        ("submit --wiat noop", "submit --wait noop"),
        ("submit ./train.py --epochs 3", "run python ./train.py --epochs 3"),
        ("help clustr", "cluster --help"),
        ("cluster create test -n 3", "cluster up test -n 3"),
        ("cluster delete", "cluster down"),
        ("task kill t3", "cancel t3"),
        ("get nodes", "node list"),
        ("get pods", "task list"),
        ("describe t3", "task info t3"),
        ("delete j3", "cancel j3"),
        ("job stop 3", "job cancel 3"),
        ("job retry 3", "retry jID"),
        ("-n 5 cluster up", "cluster up -n 5"),
        ("node list n1", "node info n1"),
        ("task info", "task info last"),
        ("wait --timeout 10", "wait --timeout 10 last"),
    ],
)
def test_usage_error_suggests_corrected_command(
    line: str, suggestion: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, _, err = invoke(capsys, *shlex.split(line))
    assert code == ExitCode.USAGE
    assert err.endswith(f"\ntry: raftctl {suggestion}\n")


def test_file_as_output_format_suggests_stdout_option(capsys: pytest.CaptureFixture[str]) -> None:
    _, _, err = invoke(capsys, "run", "-o", "out.txt", "ls")
    assert "\ntry: raftctl run --stdout FILE PROGRAM, " in err


def test_cluster_selection_precedence(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("RAFTCTL_CLUSTER", raising=False)
    global_options = options.GlobalOptions()
    assert global_options.cluster_name() == "default"

    defaults.write_setting("cluster", "in-use")
    assert global_options.cluster_name() == "in-use"

    monkeypatch.setenv("RAFTCTL_CLUSTER", "from-env")
    assert global_options.cluster_name() == "from-env"

    global_options.set_option("cluster", "from-option")
    assert global_options.cluster_name() == "from-option"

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


def test_command_runs_with_closed_standard_streams(tmp_path: Path) -> None:
    command = f'exec "{sys.executable}" -m raftctl cluster stop nowhere 0<&- 1>&- 2>&-'
    result = subprocess.run(
        ["sh", "-c", command], check=False, env={**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    )
    assert result.returncode == ExitCode.NOT_FOUND


def test_only_render_accepts_output_file_before_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert dispatch.run(["-o", "out.png", "render", "--help"]) == 0
    assert dispatch.run(["-o", "out.png", "cluster", "list"]) == ExitCode.USAGE
    assert "invalid output format 'out.png'" in capsys.readouterr().err


@pytest.mark.parametrize(("module", "code"), [("typer", -signal.SIGINT), ("grpc", ExitCode.INTERRUPTED)])
def test_interrupt_during_startup_prints_no_traceback(
    module: str, code: int, tmp_path: Path, join_path: str
) -> None:
    """Loading takes long enough for a user to press Ctrl-C."""
    program = f"""
import os, signal, sys
class Interrupting:
    def find_spec(self, name, path=None, target=None):
        if name == {module!r}:
            os.kill(os.getpid(), signal.SIGINT)
sys.meta_path.insert(0, Interrupting())
sys.argv = ["raftctl", "status", "--address", "127.0.0.1:1"]
from raftctl.cli.app import main
main()
"""
    environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}

    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, env=environment, check=False
    )
    assert result.returncode == code
    assert result.stdout == ""
    assert result.stderr == ""


@pytest.mark.parametrize(
    ("file", "content", "argv", "message"),
    [
        pytest.param(
            "tasks.json",
            b"\xff\xfe",
            ("submit", "--file", "tasks.json"),
            "tasks.json is not UTF-8 text: byte 1 is invalid",
            id="not UTF-8",
        ),
        pytest.param(
            "tasks.json",
            b"[" * 100_000,
            ("submit", "--file", "tasks.json"),
            "is nested too deeply",
            id="deep nesting",
        ),
        pytest.param(
            "tasks.json",
            b'{"kind": "noop", "request_id": ""}',
            ("submit", "--file", "tasks.json"),
            "key request_id",
            id="empty request id",
        ),
        pytest.param(
            "raftctl/config.toml",
            b"\xff\xfe",
            ("status",),
            "config.toml is not valid TOML",
            id="invalid config",
        ),
    ],
)
def test_malformed_file_is_a_usage_error(
    file: str,
    content: bytes,
    argv: tuple[str, ...],
    message: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_bytes(content)
    code, out, err = invoke(capsys, *argv)
    assert code == ExitCode.USAGE
    assert out == ""
    assert message in err


def test_missing_home_directory_suggests_xdg_variable(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(Path, "home", fail)
    code, _, err = invoke(capsys, "status")
    assert code == ExitCode.ERROR
    assert err.splitlines()[1] == "try: set XDG_STATE_HOME"


@pytest.mark.parametrize(
    "argv",
    [
        ("submit", "noop", "--request-id", ""),
        ("submit", "noop", "--name="),
        ("submit", "noop", "--after", "t1", "--after", ""),
        ("render", "--request-id", ""),
        ("task", "list", "--name", ""),
        ("events", "--task", ""),
        ("node", "drain", "n1", "--deadline", ""),
        ("status", "-o", ""),
    ],
)
def test_empty_option_is_rejected(argv: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    """An empty option usually comes from a shell variable that is not set. It must not select everything."""
    code, out, err = invoke(capsys, *argv)
    assert code == ExitCode.USAGE
    assert out == ""
    assert " is empty\ntry: omit --" in err


@pytest.mark.parametrize(
    "argv",
    [("render", "/dev/zero"), ("submit", "noop", "--stdin", "/dev/zero"), ("submit", "--file", "/dev/zero")],
)
def test_endless_input_hits_size_limit(argv: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    code, _, err = invoke(capsys, *argv)
    assert code == ExitCode.USAGE
    assert re.search("error: /dev/zero .* 64 MiB", err)


def test_endless_input_stops_before_disk_is_full(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.commands.submit.files.MIN_FREE_BYTES", 2**63)
    code, _, err = invoke(capsys, "submit", "noop", "--stdin", "/dev/zero")
    assert code == ExitCode.USAGE
    assert "disk is nearly full" in err


@pytest.mark.parametrize("argv", [("run", "python\N{NO-BREAK SPACE}train.py", "a"), ("submit", "-0x")])
def test_malformed_argv_causes_no_internal_error(
    capsys: pytest.CaptureFixture[str], argv: tuple[str, ...]
) -> None:
    code, _, err = invoke(capsys, *argv)
    assert code != 0
    assert "bug" not in err
