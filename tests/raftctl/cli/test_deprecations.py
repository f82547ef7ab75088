"""Old spellings work with a warning, and nothing advertises or uses them."""

import re

import pytest

from raftctl.cli.completion import complete
from raftctl.cli.deprecations import RENAMED
from raftctl.cli.dispatch import run
from raftctl.cli.hint_validation import parse
from tests.raftctl.harness.shell import Shell
from tests.support import repository_files


@pytest.mark.parametrize(
    ("flags", "warnings"),
    [
        ("--at-once 2", 1),
        ("--at-once=2", 1),
        ("--at-once 3 --at-once 2", 1),
        ("--at-once 3 -j2", 1),
        ("-j 2", 0),
    ],
)
@pytest.mark.usefixtures("joined")
def test_an_old_option_works_and_warns_once(
    flags: str, warnings: int, shell: Shell, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(f"submit noop --array 1-5 {flags}".split()) == 0
    assert capsys.readouterr().err.count("deprecated") == warnings
    assert shell("job", "info", "j1", "-o", "json").value["max_running"] == 2


def test_values_and_program_arguments_are_untouched(capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["run", "-d", "--name", "--zone", "node", "pause", "--at-once=2"]
    params = parse(argv).params
    assert [params["name"], params["program"], *params["args"]] == argv[3:]
    run(argv)
    assert "deprecated" not in capsys.readouterr().err


def test_submit_does_not_take_j_from_a_program(shell: Shell) -> None:
    result = shell("submit", "--array", "1-2", "shell", "make", "-j", "4")
    assert result.code != 0
    assert "make -j 4" in result.err


@pytest.mark.parametrize("line", ["node pause", "node resume", "run --zone", "blob list --lacking"])
def test_an_old_spelling_is_hidden_and_warns(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    *command, old = line.split()
    assert complete([*command, old]) == {}
    assert run([*command, "--help"]) == 0
    assert f"  {old}" not in capsys.readouterr().out
    run([*command, old, *(["UTC", "-d", "true"] if old == "--zone" else ["n1"])])
    assert f"{old}` is deprecated" in capsys.readouterr().err


@pytest.mark.ci
def test_the_repository_uses_no_old_spelling() -> None:
    pattern = re.compile("|".join(old.replace(" ", '[", ]+') + r"(?![\w-])" for old in RENAMED).encode())
    trees = ("raftctl", "raftd", "tests", "docs", "scripts", "contrib")
    users = {
        path.name
        for path in repository_files("README.md", *(f"{tree}/**/*" for tree in trees))
        if path.is_file()
        and path.suffix != ".pyc"
        and "fixtures" not in path.parts
        and pattern.search(path.read_bytes())
    }
    assert users == {"deprecations.py", "test_deprecations.py"}


def test_old_spellings_are_not_suggested(shell: Shell) -> None:
    assert "--zone" not in shell("run", "--zome", "UTC", "true").err
