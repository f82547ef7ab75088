"""Validation of suggested commands against the real parser."""

from __future__ import annotations

import contextlib
import io
import re
import shlex
from collections.abc import Sequence
from typing import Any

import typer

from raftctl.base.hints import prog
from raftctl.cli import root
from raftctl.cli.options import GlobalOptions
from raftctl.discovery.target import Target
from raftd.errors import RaftdError

_PLACEHOLDERS = r"(?a)([\w@%+=:./-]*\{\w*\})+[\w@%+=:./-]*"


def parse(argv: Sequence[str], options: GlobalOptions | None = None) -> Any:
    """Parse the arguments after ``raftctl`` without running the command, and return typer's context.

    Args:
        options: receives the global options.

    Raises:
        Exception: the `RaftdError` or typer error that ``raftctl`` would report.
    """
    command, name, remaining = root.get_root(), "raftctl", list(argv)
    context = None
    options = options or GlobalOptions(tuple(argv))
    while True:
        # Pass a copy, because the parser consumes the list.
        context = command.make_context(name, list(remaining), parent=context, obj=options)
        if not hasattr(command, "get_command"):
            return context
        _, remaining, _ = command.make_parser(context).parse_args(list(remaining))
        if not remaining:
            return context
        name, command, remaining = command.resolve_command(context, remaining)


def is_valid(argv: Sequence[str], options: GlobalOptions | None = None) -> bool:
    """Return whether a command line parses. This does not contact the cluster."""
    try:
        with contextlib.redirect_stdout(io.StringIO()):  # --help prints during parsing
            parse(argv, options)
    except typer.Exit:  # after --help or --version
        return True
    except (RaftdError, typer.TyperException):
        return False
    return True


def format_command(argv: Sequence[str]) -> str:
    """Format `argv` as a shell-quoted ``raftctl`` command, or return an empty string if it does not parse."""
    options = GlobalOptions(tuple(argv))
    if not is_valid(argv, options):
        return ""
    return " ".join((prog() if options.target == Target() else "raftctl", *map(_quote, argv)))


def _quote(arg: str) -> str:
    """Shell-quote an argument. The placeholders ``{}`` and ``{name}`` are safe without quotes."""
    return arg if re.fullmatch(_PLACEHOLDERS, arg) else shlex.quote(arg)
