"""Options of a command line that are made from a table, not from the parameters of a function."""

import inspect
from collections.abc import Mapping
from typing import Any

import typer
import typer.main


def build_options(declared: Mapping[str, tuple[Any, Any]]) -> list[Any]:
    """Return options that can be added to the ``params`` of a command.

    Typer builds them from a signature, because the arguments of its own classes change between its versions.

    Args:
        declared: for the name of each option, its type and its ``typer.Option(DEFAULT, ...)``.
    """

    def command() -> None: ...

    command.__annotations__ = {name: kind for name, (kind, _) in declared.items()}
    command.__signature__ = inspect.Signature(  # type: ignore[attr-defined]  # inspect reads it
        [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=option, annotation=kind)
            for name, (kind, option) in declared.items()
        ]
    )
    app = typer.Typer(add_completion=False)
    app.command()(command)
    return typer.main.get_command(app).params
