"""Validation of suggested commands against the real parser.

Use `format_command` to build a suggestion from an argv, and `extract_commands` with `is_valid` to check an existing
hint. `dispatch` suppresses hints that do not parse.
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
"""Trailing punctuation that terminates a command embedded in prose."""
_PLACEHOLDERS = r"(?a)([\w@%+=:./-]*\{\w*\})+[\w@%+=:./-]*"
_OPERATORS = frozenset({"|", "||", "&&", "&", ">", ">>", "<", "..."})


def parse(argv: Sequence[str]) -> Any:
    """Parse the arguments after ``raftctl`` without running the command, and return typer's context.

    Raises:
        Exception: the `RaftdError` or typer error that ``raftctl`` would report.
    """
    command, name, remaining = root.get_root(), "raftctl", list(argv)
    context = None
    options = GlobalOptions(tuple(argv))
    while True:
        # Pass a copy, because the parser consumes the list.
        context = command.make_context(name, list(remaining), parent=context, obj=options)
        if not hasattr(command, "get_command"):
            return context
        _, remaining, _ = command.make_parser(context).parse_args(list(remaining))
        if not remaining:
            return context
        name, command, remaining = command.resolve_command(context, remaining)


def is_valid(argv: Sequence[str]) -> bool:
    """Return whether a command line parses. This does not contact the cluster."""
    try:
        with contextlib.redirect_stdout(io.StringIO()):  # --help prints during parsing
            parse(argv)
    except typer.Exit:  # after --help or --version
        return True
    except RaftdError:
        return False
    except Exception as error:
        # Typer does not export its error class, so rely on duck typing.
        if not hasattr(error, "format_message"):
            raise
        return False
    return True


def format_command(argv: Sequence[str]) -> str:
    """Format `argv` as a shell-quoted ``raftctl`` command, or return an empty string if it does not parse."""
    return " ".join(map(_quote, ("raftctl", *argv))) if is_valid(argv) else ""


def _quote(arg: str) -> str:
    """Shell-quote an argument. The placeholders ``{}`` and ``{name}`` are safe without quotes."""
    return arg if re.fullmatch(_PLACEHOLDERS, arg) else shlex.quote(arg)


def extract_commands(text: str) -> Iterator[list[str]]:
    """Yield the arguments of each ``raftctl`` command in a message.

    A command extends to the next terminator, backtick or shell operator.
    """
    pattern = re.compile(_ARGUMENT)
    for start in re.finditer(_COMMAND_START, text):
        argv: list[str] = []
        position = start.end()
        while (match := pattern.match(text, position)) is not None and match[1] not in _OPERATORS:
            position = match.end()
            # In `--project .,` the dot is an argument.
            argv.append(match[1].rstrip(_TERMINATORS) or match[1][:-1])
            if match[1][-1] in _TERMINATORS:
                break
        yield shlex.split(" ".join(argv))
