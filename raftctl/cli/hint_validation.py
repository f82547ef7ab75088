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

_START = r"(?<![\w./-])raftctl (?=\S)"
_WORD = r"""\s*((?:'[^']*'|"[^"]*"|[^\s'"`])+)"""
_ENDS = ",;:)."
"""A word of a message that ends with one of these is the last word of a command."""
_PLACEHOLDERS = r"(?a)([\w@%+=:./-]*\{\w*\})+[\w@%+=:./-]*"
_OPERATORS = frozenset({"|", "||", "&&", "&", ">", ">>", "<", "..."})


def parse(words: Sequence[str]) -> Any:
    """Parse a command line as if it was typed after ``raftctl``, and return typer's context. Runs nothing.

    Raises:
        Exception: what ``raftctl`` would report: a `RaftdError`, or an error of typer.
    """
    command, name, left = root.get_root(), "raftctl", list(words)
    context = None
    options = GlobalOptions(tuple(words))
    while True:
        # The parser empties the list that it gets.
        context = command.make_context(name, list(left), parent=context, obj=options)
        if not hasattr(command, "get_command"):
            return context
        _, left, _ = command.make_parser(context).parse_args(list(left))
        if not left:
            return context
        name, command, left = command.resolve_command(context, left)


def is_valid(words: Sequence[str]) -> bool:
    """Return whether ``raftctl`` accepts a command line. Only the parser is asked, not the cluster."""
    try:
        with contextlib.redirect_stdout(io.StringIO()):  # the parser prints the text of --help
            parse(words)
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


def format_command(words: Sequence[str]) -> str:
    """Return the command line with these words after ``raftctl``; empty if ``raftctl`` would not accept it."""
    return " ".join(map(_quoted, ("raftctl", *words))) if is_valid(words) else ""


def _quoted(word: str) -> str:
    """Return a word as it is typed in a shell. Braces need no quotes if a single name or nothing is between them."""
    return word if re.fullmatch(_PLACEHOLDERS, word) else shlex.quote(word)


def extract_commands(text: str) -> Iterator[list[str]]:
    """Yield the words of each ``raftctl`` command in a message, without ``raftctl`` itself.

    A command ends at a comma, colon, semicolon, full stop, closing parenthesis or backtick, and at the end of the text.
    """
    word = re.compile(_WORD)
    for start in re.finditer(_START, text):
        words: list[str] = []
        at = start.end()
        while (found := word.match(text, at)) is not None and found[1] not in _OPERATORS:
            at = found.end()
            words.append(found[1].rstrip(_ENDS) or found[1][:-1])  # `--project .,` ends with the word `.`
            if found[1][-1] in _ENDS:
                break
        yield shlex.split(" ".join(words))
