"""Validation of suggested commands against the real parser."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Sequence
from typing import Any

import typer

from raftctl.cli import root
from raftctl.cli.options import GlobalOptions
from raftd.errors import RaftdError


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
    except (RaftdError, typer.TyperException):
        return False
    return True
