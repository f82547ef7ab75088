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
from tests.raftctl.cli.command_tree import EXAMPLE, every_command
from tests.raftctl.harness.shell import Shell
from tests.support import repository_files


def check_example(line: str) -> str:
    """Parse an example command line and return the command name."""
    context = hint_validation.parse(shlex.split(line)[1:])  # raises the error that raftctl would report
    return str(context.command_path).removeprefix("raftctl ")


@pytest.mark.parametrize(
    ("path", "command"), [*every_command()], ids=lambda one: one if isinstance(one, str) else ""
)
def test_every_command_has_a_valid_example(path: str, command: Any) -> None:
    examples = EXAMPLE.findall(command.help or "")
    assert examples, f"add an example to the docstring of raftctl {path}"
    shown = {check_example(line) for line in examples}
    assert shown == {path}
    assert max(map(len, (command.help or "").split("Examples:")[1].splitlines())) <= 78, (
        "it fits into 80 columns"
    )


@pytest.mark.parametrize(("command", "first"), [("run", "--detach"), ("submit", "--wait")])
def test_the_options_of_a_task_are_listed_in_groups(shell: Shell, command: str, first: str) -> None:
    sections = re.findall(r"^(\w[\w ]*):\n((?:  .*\n)+)", shell(command, "--help").out, re.MULTILINE)
    groups = {title: re.findall(r"^  (?:-\w, )?([\w-]+)", rows, re.MULTILINE) for title, rows in sections}
    assert list(groups)[:3] == ["Arguments", "Common options", "Job arrays"]
    assert groups["Common options"][0] == first
    assert groups["Other options"] == ["--help"], "give the new option a panel"
    assert max(map(len, groups.values())) <= 10


def test_the_commands_in_the_documentation_exist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("raftd.toml", "learn.toml", "split.toml"):
        Path(name).touch()  # commands of the documentation read these files
    block = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
    typed = re.compile(
        r"^(?:\$ |\w+=\$\()?(raftctl (?!-)(?:'[^'\n]*'|[^'\n])*?)\)?(?: +#.*| {2,}.*| \| .*|; .*)?$",
        re.MULTILINE,
    )
    checked = [
        check_example(line)
        for page in repository_files("README.md", "docs/**/*.md")
        for language, text in block.findall(page.read_text(encoding="utf-8"))
        if language in ("", "console")
        for line in typed.findall(re.sub(r"\\\n *", "", text))
    ]
    assert len(checked) > 40
    assert ALIASES.keys().isdisjoint(checked), "use the canonical command"


def test_every_builtin_kind_explains_its_arguments() -> None:
    for name, kind in registry.load().kinds.items():
        text = kinds.describe_kind(kind)
        assert max(map(len, text.splitlines())) <= 78
        for line in EXAMPLE.findall(text):
            assert check_example(line) == ("run" if name == "shell" else "submit")
            assert name in line or name == "shell"


def test_the_options_of_a_tile_are_listed_with_their_defaults() -> None:
    text = kinds.describe_kind(registry.find("render-tile"))
    [line] = [line for line in text.splitlines() if "--seed" in line]
    assert {word.removeprefix("--") for word in line.split()[::2]} == set(frame._OPTIONS)
    assert frame.parse_args(["0", *line.split()]) == frame.parse_args(["0"])


def _one_number(args: Sequence[str]) -> None:
    if not args:
        raise InvalidArguments("give a number", hint="raftctl submit count 3")


@task("count", check=_one_number)
def count(ctx: TaskContext, args: Args) -> None:
    """Count."""


def test_a_kind_with_a_short_docstring_is_explained_by_its_check() -> None:
    text = "Count.\n\nArguments: give a number\n\nExample:\n  raftctl submit count 3"
    assert kinds.describe_kind(count) == text


def test_kinds_are_listed_and_explained(shell: Shell) -> None:
    listed = {one["kind"]: one for one in shell("kinds", "-o", "json").value}
    assert {"noop", "python", "render-tile", "shell", "sleep"} <= listed.keys()
    assert listed["shell"]["opt_in"]
    one = shell("kinds", "sleep")
    assert one.out.startswith("sleep: Sleep for a number of seconds.\n\nArguments: SECONDS")
    assert shell("submit", "sleep", "--help").out == one.out
    assert shell("kinds", "juggle").code == ExitCode.NOT_FOUND


def test_each_command_is_listed_once() -> None:
    listed = [inspect.unwrap(command.callback) for _, command in every_command()]
    assert len(listed) == len(set(listed))
    assert not any(command.hidden for _, command in every_command())


@pytest.mark.parametrize("name", ALIASES)
def test_alias_shares_help_and_completion_with_its_command(shell: Shell, name: str) -> None:
    alias, expansion = name.split(), ALIASES[name].expansion.split()
    _usage, description = shell(*expansion, "--help").out.split("\n", 1)
    assert shell(alias[0], "-v", *alias[1:], "--help").out.endswith(description)
    assert alias[-1] in complete(alias)
    assert complete([*alias, "--"]) == complete([*expansion, "--"])
