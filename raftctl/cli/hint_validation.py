"""Checks that a suggested command line would be accepted if it was typed.

`format_command` checks a command that a function puts together, and `is_valid` also the commands inside a message, which
`extract_commands` finds. `dispatch` prints only suggestions that pass.
"""

from __future__ import annotations

import contextlib
import io
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Any

import typer

from raftctl.cli import root
from raftctl.cli.options import GlobalOptions
from raftd.errors import RaftdError

_COMMAND_START = r"(?<![\w./-])raftctl (?=\S)"
_ARGUMENT = r"""\s*((?:'[^']*'|"[^"]*"|[^\s'"`])+)"""
_TERMINATORS = ",;:)."
"""A word of a message that ends with one of these is the last word of a command."""
_PLACEHOLDERS = r"(?a)([\w@%+=:./-]*\{\w*\})+[\w@%+=:./-]*"
_OPERATORS = frozenset({"|", "||", "&&", "&", ">", ">>", "<", "..."})


def parse(argv: Sequence[str]) -> Any:
    """Parse a command line as if it was typed after ``raftctl``, and return typer's context. Runs nothing.

    Raises:
        Exception: what ``raftctl`` would report: a `RaftdError`, or an error of typer.
    """
    command, name, remaining = root.get_root(), "raftctl", list(argv)
    context = None
    options = GlobalOptions(tuple(argv))
    while True:
        # The parser empties the list that it gets.
        context = command.make_context(name, list(remaining), parent=context, obj=options)
        if not hasattr(command, "get_command"):
            return context
        _, remaining, _ = command.make_parser(context).parse_args(list(remaining))
        if not remaining:
            return context
        name, command, remaining = command.resolve_command(context, remaining)


def is_valid(argv: Sequence[str]) -> bool:
    """Return whether ``raftctl`` accepts a command line. Only the parser is asked, not the cluster."""
    try:
        with contextlib.redirect_stdout(io.StringIO()):  # the parser prints the text of --help
            parse(argv)
    except typer.Exit:  # after --help or --version
        return True
    except RaftdError:
        return False
    except Exception as error:
        # All errors of typer have this method. It does not export their class.
        if not hasattr(error, "format_message"):
            raise
        return False
    return True


def format_command(argv: Sequence[str]) -> str:
    """Return the command line with these words after ``raftctl``; empty if ``raftctl`` would not accept it."""
    return " ".join(map(_quote, ("raftctl", *argv))) if is_valid(argv) else ""


def _quote(arg: str) -> str:
    """Return a word as it is typed in a shell. Braces need no quotes if a single name or nothing is between them."""
    return arg if re.fullmatch(_PLACEHOLDERS, arg) else shlex.quote(arg)


def extract_commands(text: str) -> Iterator[list[str]]:
    """Yield the words of each ``raftctl`` command in a message, without ``raftctl`` itself.

    A command ends at a comma, colon, semicolon, full stop, closing parenthesis or backtick, and at the end of the text.
    """
    pattern = re.compile(_ARGUMENT)
    for start in re.finditer(_COMMAND_START, text):
        argv: list[str] = []
        position = start.end()
        while (match := pattern.match(text, position)) is not None and match[1] not in _OPERATORS:
            position = match.end()
            argv.append(
                match[1].rstrip(_TERMINATORS) or match[1][:-1]
            )  # `--project .,` ends with the word `.`
            if match[1][-1] in _TERMINATORS:
                break
        yield shlex.split(" ".join(argv))
