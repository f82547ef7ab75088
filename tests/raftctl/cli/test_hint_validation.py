"""Every ``raftctl`` command line that a hint can suggest is valid.

The scan collects the product's string literals, extracts the commands in them, and parses each without running it.
"""

from __future__ import annotations

import ast
import itertools
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.raftctl.cli import hint_validation
from tests.support import repository_files

ROOT = Path(__file__).parents[3]

NOT_COMMANDS = {"and", "has", "looks", "reads", "uses", "VERSION", "__complete", "-f"}
"""Words that follow ``raftctl`` in prose or completion scripts and are not commands."""

DYNAMIC_MODULES = {
    "raftctl/api/internal/cluster.py",
    "raftctl/commands/node/members.py",
    "raftctl/commands/status/interaction.py",
    "raftctl/discovery/locks.py",
    "raftctl/views/bindings.py",
}
"""Modules that interpolate the command name at run time."""

SKIPPED_PATHS = ("raftd/pb/", "raftctl/base/hints.py")
"""Generated code, and the module that assembles hints from fragments."""

PLACEHOLDER = "1"
"""Replaces values known only at run time. It parses as a number, a duration, an id or a name."""

COMMAND_START = r"(?<![\w./-])raftctl (?=\S)"
ARGUMENT = r"""\s*((?:'[^']*'|"[^"]*"|[^\s'"`])+)"""
"""Matches one shell word, which may contain quoted spaces."""
TERMINATORS = ",;:)."
"""Trailing punctuation that terminates a command embedded in prose."""
OPERATORS = frozenset({"|", "||", "&&", "&", ">", ">>", "<", "..."})


def extract_commands(text: str) -> Iterator[list[str]]:
    """Yield the arguments of each ``raftctl`` command in a message.

    A command extends to the next terminator, backtick or shell operator.
    """
    pattern = re.compile(ARGUMENT)
    for start in re.finditer(COMMAND_START, text):
        argv: list[str] = []
        position = start.end()
        while True:
            match = pattern.match(text, position)
            if match is None or match[1] in OPERATORS:
                break
            argument = match[1]
            position = match.end()
            # In `--project .,` the dot is an argument.
            argv.append(argument.rstrip(TERMINATORS) or argument[0])
            if argument[-1] in TERMINATORS:
                break
        yield shlex.split(" ".join(argv))


def expand_literal(node: ast.expr) -> list[str]:
    """Return an expression's possible values, substituting `PLACEHOLDER` for parts known only at runtime."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return [node.value]
    if isinstance(node, ast.FormattedValue):
        return expand_literal(node.value)
    if isinstance(node, ast.JoinedStr):
        return ["".join(parts) for parts in itertools.product(*map(expand_literal, node.values))]
    if isinstance(node, ast.IfExp):
        return expand_literal(node.body) + expand_literal(node.orelse)
    if isinstance(node, ast.Attribute) and node.attr == "__version__":
        return ["VERSION"]
    return ["raftctl" if ast.unparse(node) == "prog()" else PLACEHOLDER]


def is_command_call(call: ast.Call) -> bool:
    """Return whether this looks like a call of `Endpoints.command`, which prepends "raftctl" to its argument."""
    return ast.unparse(call.func).split(".")[-1] == "command"


def iter_strings(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield a module's string literals with their line numbers, skipping docstrings."""
    skipped: set[int] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr):  # a docstring
            skipped.add(id(node.value))
        elif isinstance(node, ast.JoinedStr):  # an f-string is yielded whole, not in parts
            skipped |= {id(part) for part in ast.walk(node) if part is not node}
        elif isinstance(node, ast.Call) and is_command_call(node):
            # Single words are skipped, because app.command("list") registers a command instead of suggesting it.
            for argument in node.args:
                yield from (
                    (node.lineno, f"raftctl {text}") for text in expand_literal(argument) if " " in text
                )
        if isinstance(node, ast.Constant | ast.JoinedStr) and id(node) not in skipped:
            yield from ((node.lineno, text) for text in expand_literal(node))


def iter_hints() -> Iterator[tuple[str, list[str]]]:
    """Yield the source location and arguments of every suggested command."""
    for path in repository_files("raftctl/**/*.py", "raftd/**/*.py"):
        name = path.relative_to(ROOT).as_posix()
        if name.startswith(SKIPPED_PATHS):
            continue
        for line, text in iter_strings(ast.parse(path.read_text(encoding="utf-8"))):
            for argv in extract_commands(text):
                is_dynamic = argv[0] == PLACEHOLDER and name in DYNAMIC_MODULES
                if argv[0] not in NOT_COMMANDS and not is_dynamic:
                    yield f"{name}:{line}", argv


@pytest.mark.static
def test_every_suggested_command_is_valid() -> None:
    hints = list(iter_hints())
    assert len(hints) > 150  # guards against a scan that finds nothing

    invalid = [
        f"{location}: raftctl {' '.join(argv)}"
        for location, argv in hints
        if not hint_validation.is_valid(argv)
    ]
    assert not invalid, "\n".join(("suggested commands must be runnable and end with punctuation:", *invalid))


@pytest.mark.parametrize(
    ("text", "commands"),
    [
        ("wait, or raftctl node start n1, then raftctl heal", [["node", "start", "n1"], ["heal"]]),
        ("to see why (raftctl task info t3): look", [["task", "info", "t3"]]),
        (
            "raftctl submit shell -- sh -c 'a; b, c' && raftctl status | head",
            [["submit", "shell", "--", "sh", "-c", "a; b, c"], ["status"]],
        ),
        ("the version of raftctl", []),
        ("/usr/bin/raftctl status", []),
    ],
)
def test_commands_are_extracted_from_prose(text: str, commands: list[list[str]]) -> None:
    assert list(extract_commands(text)) == commands


@pytest.mark.parametrize("line", ["task wait last", "submit sleep 2 --help", "cancel t3"])
def test_validation_does_not_run_the_command(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert hint_validation.is_valid(line.split())
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    "line",
    [
        "task",
        "task wait",
        "cancel --everything",
        "cluster up -n five",
        "task priority t1 high",
        "status --timeout soon",
    ],
)
def test_invalid_command_is_recognized(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert not hint_validation.is_valid(line.split())
    assert capsys.readouterr() == ("", "")


@pytest.mark.static
def test_no_message_refers_to_repository_docs() -> None:
    """An installed package has no ``docs`` directory, so a hint must state the next step itself."""
    references = [
        f"{path.relative_to(ROOT)}:{line}: {text}"
        for path in repository_files("raftctl/**/*.py", "raftd/**/*.py")
        for line, text in iter_strings(ast.parse(path.read_text(encoding="utf-8")))
        if re.search(r"\bdocs/|\w\.md\b", text)
    ]
    assert not references
