"""Builds Typer options from a table instead of a function signature."""

import inspect
from collections.abc import Mapping
from typing import Any

import typer
import typer.main


def build_options(specs: Mapping[str, tuple[Any, Any]]) -> list[Any]:
    """Return options to add to a command's ``params``.

    They are built from a synthetic signature, because Typer's constructors change between versions.

    Args:
        specs: maps each option name to its type and ``typer.Option(DEFAULT, ...)``.
    """

    def command() -> None: ...

    command.__annotations__ = {name: annotation for name, (annotation, _) in specs.items()}
    command.__signature__ = inspect.Signature(  # type: ignore[attr-defined]  # inspect reads it
        [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=option, annotation=annotation)
            for name, (annotation, option) in specs.items()
        ]
    )
    app = typer.Typer(add_completion=False)
    app.command()(command)
    return typer.main.get_command(app).params
