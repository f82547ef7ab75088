"""The help texts: every command has examples, and their options exist."""

from __future__ import annotations

import inspect
import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raftctl.cli import hint_validation
from raftctl.cli.aliases import ALIASES
from raftctl.cli.completion import complete
from raftctl.commands import kinds
from raftd.errors import ExitCode, InvalidArguments
from raftd.tasks import registry
from raftd.tasks.context import TaskContext
from raftd.tasks.registry import Args, task
from raftd.tasks.render import frame
from tests.raftctl.cli.command_tree import EXAMPLE, iter_commands
from tests.raftctl.harness.cli_runner import CliRunner
from tests.support import repository_files

MAX_HELP_WIDTH = 78  # 80 columns, less the indentation


def parse_example(line: str) -> str:
    """Parse an example command line and return the command name."""
    context = hint_validation.parse(shlex.split(line)[1:])  # raises the error that raftctl would report
    return str(context.command_path).removeprefix("raftctl ")


@pytest.mark.parametrize(
    ("path", "command"), [pytest.param(path, command, id=path) for path, command in iter_commands()]
)
def test_every_command_has_a_valid_example(path: str, command: Any) -> None:
    examples = EXAMPLE.findall(command.help or "")
    assert examples, f"add an example to the docstring of raftctl {path}"
    assert {parse_example(line) for line in examples} == {path}
    example_lines = command.help.split("Examples:")[1].splitlines()
    assert max(map(len, example_lines)) <= MAX_HELP_WIDTH


@pytest.mark.parametrize(("command", "first_option"), [("run", "--detach"), ("submit", "--wait")])
def test_task_options_are_grouped_into_panels(cli: CliRunner, command: str, first_option: str) -> None:
    sections = re.findall(r"^(\w[\w ]*):\n((?:  .*\n)+)", cli(command, "--help").out, re.MULTILINE)
    groups = {title: re.findall(r"^  (?:-\w, )?([\w-]+)", rows, re.MULTILINE) for title, rows in sections}
    assert list(groups)[:3] == ["Arguments", "Common options", "Job arrays"]
    assert groups["Common options"][0] == first_option
    assert groups["Other options"] == ["--help"], "give the new option a panel"
    assert max(map(len, groups.values())) <= 10


def test_documented_commands_are_valid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("raftd.toml", "learn.toml", "split.toml"):
        Path(name).touch()  # documented commands read these files
    code_block = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
    command_line = re.compile(
        r"^(?:\$ |\w+=\$\()?(raftctl (?!-)(?:'[^'\n]*'|[^'\n])*?)\)?(?: +#.*| {2,}.*| \| .*|; .*)?$",
        re.MULTILINE,
    )

    commands = [
        parse_example(line)
        for page in repository_files("README.md", "docs/**/*.md")
        for language, text in code_block.findall(page.read_text(encoding="utf-8"))
        if language in ("", "console")
        for line in command_line.findall(re.sub(r"\\\n *", "", text))
    ]
    assert len(commands) > 40
    assert ALIASES.keys().isdisjoint(commands), "use the canonical command"


def test_builtin_kinds_have_valid_examples() -> None:
    for name, kind in registry.load().kinds.items():
        text = kinds.describe_kind(kind)
        assert max(map(len, text.splitlines())) <= MAX_HELP_WIDTH
        for line in EXAMPLE.findall(text):
            assert parse_example(line) == ("run" if name == "shell" else "submit")
            assert name in line or name == "shell"


def test_render_tile_help_lists_option_defaults() -> None:
    text = kinds.describe_kind(registry.find("render-tile"))
    [line] = [line for line in text.splitlines() if "--seed" in line]
    assert {word.removeprefix("--") for word in line.split()[::2]} == set(frame._OPTIONS)
    assert frame.parse_args(["0", *line.split()]) == frame.parse_args(["0"])


def _require_number(args: Sequence[str]) -> None:
    if not args:
        raise InvalidArguments("give a number", hint="raftctl submit count 3")


@task("count", check=_require_number)
def count(ctx: TaskContext, args: Args) -> None:
    """Count."""


def test_kind_help_falls_back_to_validation_error() -> None:
    text = kinds.describe_kind(count)
    assert "give a number" in text
    assert "raftctl submit count 3" in text


def test_kinds_command_lists_and_describes_kinds(cli: CliRunner) -> None:
    kinds_by_name = {row["kind"]: row for row in cli("kinds", "-o", "json").json()}
    assert {"noop", "python", "render-tile", "shell", "sleep"} <= kinds_by_name.keys()
    assert kinds_by_name["shell"]["opt_in"]
    result = cli("kinds", "sleep")
    assert "Arguments: SECONDS" in result.out
    assert cli("submit", "sleep", "--help").out == result.out
    assert cli("kinds", "juggle").code == ExitCode.NOT_FOUND


def test_each_command_is_listed_once() -> None:
    callbacks = [inspect.unwrap(command.callback) for _, command in iter_commands()]
    assert len(callbacks) == len(set(callbacks))
    assert not any(command.hidden for _, command in iter_commands())


@pytest.mark.parametrize("name", ALIASES)
def test_alias_shares_help_and_completion_with_its_command(cli: CliRunner, name: str) -> None:
    alias = name.split()
    expansion = ALIASES[name].expansion.split()
    _usage, description = cli(*expansion, "--help").out.split("\n", 1)
    assert cli(alias[0], "-v", *alias[1:], "--help").out.endswith(description)
    assert alias[-1] in complete(alias)
    assert complete([*alias, "--"]) == complete([*expansion, "--"])
