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

GLOBALS = (
    "--cluster",
    "--address",
    "--join-file",
    "--output",
    "--quiet",
    "--verbose",
    "--timeout",
    "--no-color",
)


def invoke(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    code = dispatch.run(words)
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def test_help_describes_every_command_with_common_ones_first(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _, out, _ = invoke(capsys, "--help")
    assert len(out.splitlines()) <= 50
    described = re.findall(r"^  (\w+)  ", out, re.MULTILINE)
    assert described[:6] == ["run", "status", "logs", "wait", "cancel", "retry"]
    assert described == list(root.COMMANDS)
    assert set(GLOBALS) <= {*re.findall(r"[\w-]+", out)}


def test_every_command_has_a_help_text(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    for word in root.COMMANDS:
        code, out, err = invoke(capsys, word, "--help")
        assert (code, err) == (0, ""), word
        assert out.startswith(f"Usage: raftctl {word}")
        assert "raftctl --help" in out, "it says where the global options are"
        truncated = [line for line in out.partition("Commands:")[2].splitlines() if line.endswith("...")]
        assert not truncated, "the first sentence of a command fits into one line of its group's help"


@pytest.mark.parametrize(
    "words",
    [
        ["-o", "json", "version"],
        ["version", "-o", "json"],
        ["version", "--output=json"],
        ["-q", "version", "--timeout", "1s", "-o", "json", "--no-color"],
    ],
)
def test_global_options_are_accepted_everywhere(
    words: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    code, out, _ = invoke(capsys, *words)
    assert code == 0
    assert out.startswith("{")


def test_global_options_are_accepted_between_group_and_command(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, _ = invoke(capsys, "cluster", "-o", "json", "list")
    assert (code, out) == (0, "[]\n")


@pytest.mark.parametrize(
    ("words", "message"),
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
    words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, out, err = invoke(capsys, *words)
    assert code == ExitCode.USAGE
    assert out == ""
    assert message.lower() in err.lower()
    assert err.startswith("error: ")
    assert len(err.splitlines()) <= 3
    assert "Traceback" not in err


def test_a_cluster_that_does_not_exist_is_not_found(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, err = invoke(capsys, "status", "-c", "nobody")
    assert (code, out) == (ExitCode.NOT_FOUND, "")
    assert "'nobody'" in err


def test_a_traceback_is_shown_only_when_it_is_asked_for(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object) -> None:
        raise ZeroDivisionError("oops")

    monkeypatch.setattr("raftctl.discovery.find.load_endpoints", broken)
    code, _, err = invoke(capsys, "status")
    assert code == ExitCode.ERROR
    assert "ZeroDivisionError: oops" in err
    assert "Traceback" not in err
    _, _, err = invoke(capsys, "status", "-v")
    assert "Traceback" in err


def test_a_deleted_current_directory_is_not_called_a_bug(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """``raftctl render`` writes a picture to the current directory. If that is gone, it must fail before rendering."""
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    assert invoke(capsys, "render")[2] == "error: the current directory no longer exists\n"


def test_an_interrupted_command_exits_with_130(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("raftctl.discovery.find.load_endpoints", interrupted)
    monkeypatch.setattr(
        "raftctl.cli.suggestions.suggest_correction", interrupted
    )  # while an error is reported
    for word in ("status", "stauts"):
        code, _, err = invoke(capsys, word)
        assert code == ExitCode.INTERRUPTED
        assert "Traceback" not in err


@pytest.mark.parametrize(
    ("typed", "instead"),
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
        ("node ls", "node list"),
        ("task kill t3", "cancel t3"),
        ("get nodes", "node list"),
        ("get pods", "task list"),
        ("describe node n1", "node info n1"),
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
def test_arguments_that_look_like_options_of_submit(
    typed: str, instead: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, _, err = invoke(capsys, *shlex.split(typed))
    assert code == ExitCode.USAGE
    assert err.endswith(f"\ntry: raftctl {instead}\n")


def test_a_file_after_the_output_option_gets_a_hint(capsys: pytest.CaptureFixture[str]) -> None:
    _, _, err = invoke(capsys, "run", "-o", "out.txt", "ls")
    assert "\ntry: raftctl run --stdout FILE PROGRAM, " in err


def test_the_cluster_is_chosen_in_the_documented_order(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("RAFTCTL_CLUSTER", raising=False)
    asked = options.GlobalOptions()
    assert asked.cluster_name() == "default"
    defaults.write_setting("cluster", "in-use")
    assert asked.cluster_name() == "in-use"
    monkeypatch.setenv("RAFTCTL_CLUSTER", "of-env")
    assert asked.cluster_name() == "of-env"
    asked.set_option("cluster", "of-option")
    assert asked.cluster_name() == "of-option"
    monkeypatch.setenv("RAFTCTL_ADDRESS", "127.0.0.1:1")
    assert asked.cluster_name() == "of-option"
    asked.set_option("cluster", None)
    with pytest.raises(UsageError, match="RAFTCTL_ADDRESS selects"):
        asked.cluster_name()
    asked.set_option("cluster", "../etc")
    with pytest.raises(InvalidRequest, match="invalid cluster name"):
        asked.cluster_name()


def test_a_command_works_with_closed_streams(tmp_path: Path) -> None:
    command = f'exec "{sys.executable}" -m raftctl cluster stop nowhere 0<&- 1>&- 2>&-'
    finished = subprocess.run(
        ["sh", "-c", command], check=False, env={**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    )
    assert finished.returncode == ExitCode.NOT_FOUND


def test_an_output_file_is_accepted_before_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert dispatch.run(["-o", "out.png", "render", "--help"]) == 0
    assert dispatch.run(["-o", "out.png", "cluster", "list"]) == ExitCode.USAGE
    assert "invalid output format 'out.png'" in capsys.readouterr().err


@pytest.mark.parametrize(("module", "code"), [("typer", -signal.SIGINT), ("grpc", ExitCode.INTERRUPTED)])
def test_an_interrupt_while_modules_are_loaded_ends_it_without_a_traceback(
    module: str, code: int, tmp_path: Path, joined: str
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
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, env=environment, check=False
    )
    assert (ran.returncode, ran.stdout, ran.stderr) == (code, "", "")


@pytest.mark.parametrize(
    ("file", "content", "words", "message"),
    [
        (
            "tasks.json",
            b"\xff\xfe",
            ("submit", "--file", "tasks.json"),
            "tasks.json is not UTF-8 text: byte 1 is invalid",
        ),
        ("tasks.json", b"[" * 100_000, ("submit", "--file", "tasks.json"), "is nested too deeply"),
        (
            "tasks.json",
            b'{"kind": "noop", "request_id": ""}',
            ("submit", "--file", "tasks.json"),
            "key request_id",
        ),
        ("raftctl/config.toml", b"\xff\xfe", ("status",), "config.toml is not valid TOML"),
    ],
)
def test_an_unreadable_file_is_not_reported_as_a_bug(
    file: str,
    content: bytes,
    words: tuple[str, ...],
    message: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_bytes(content)
    code, out, err = invoke(capsys, *words)
    assert (code, out) == (ExitCode.USAGE, "")
    assert message in err


def test_without_a_home_directory_the_error_names_the_variable(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def homeless() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(Path, "home", homeless)
    code, _, err = invoke(capsys, "status")
    assert (code, err.splitlines()[1]) == (ExitCode.ERROR, "try: set XDG_STATE_HOME")


@pytest.mark.parametrize(
    "words",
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
def test_an_empty_option_is_refused(words: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    """An empty option usually comes from a shell variable that is not set. It must not select everything."""
    code, out, err = invoke(capsys, *words)
    assert (code, out) == (ExitCode.USAGE, "")
    assert " is empty\ntry: omit --" in err


@pytest.mark.parametrize(
    "words",
    [("render", "/dev/zero"), ("submit", "noop", "--stdin", "/dev/zero"), ("submit", "--file", "/dev/zero")],
)
def test_an_endless_device_does_not_fill_the_memory(
    words: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    code, _, err = invoke(capsys, *words)
    assert code == ExitCode.USAGE
    assert re.search("error: /dev/zero .* 64 MiB", err)


def test_an_endless_input_does_not_fill_the_disk(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.commands.submit.files.MIN_FREE_BYTES", 2**63)
    code, _, err = invoke(capsys, "submit", "noop", "--stdin", "/dev/zero")
    assert code == ExitCode.USAGE
    assert "error: the disk is nearly full after 1 MiB of /dev/zero\n" in err


@pytest.mark.parametrize("words", [("run", "python\N{NO-BREAK SPACE}train.py", "a"), ("submit", "-0x")])
def test_a_strange_command_line_is_not_a_bug(
    capsys: pytest.CaptureFixture[str], words: tuple[str, ...]
) -> None:
    code, _, err = invoke(capsys, *words)
    assert code != 0
    assert "bug" not in err
