"""Errors from parsing the command line, with the facts from which `suggestions` derives a correction.

Typer's wording changes between releases, so nothing reads it. For an unknown command, typer's error has no attributes,
and `parsing` raises its own. For the others, `from_typer` reads the attributes.
"""

from enum import Enum, auto
from typing import Any

import typer

from raftctl.errors import UsageError


class Mistake(Enum):
    """What is wrong with a command line."""

    UNKNOWN_COMMAND = auto()
    UNKNOWN_OPTION = auto()
    OTHER = auto()


class ParseError(UsageError):
    """The parser rejected the command line. `suggestions` finds its hint.

    Attributes:
        context: the typer context in which parsing failed, or None if unknown.
        argument: the unknown command or option, if any.
    """

    def __init__(
        self, message: str, context: Any, mistake: Mistake = Mistake.OTHER, argument: str = ""
    ) -> None:
        super().__init__(message)
        self.context = context
        self.mistake = mistake
        self.argument = argument


def from_typer(error: typer.TyperException) -> ParseError:
    """Convert one of typer's usage errors. If it lacks the expected attributes, keep typer's own message.

    Typer does not export the class for an unknown option, so its attributes identify it.
    """
    context: Any = getattr(error, "ctx", None)
    parameter: Any = getattr(error, "param", None)
    if hasattr(error, "possibilities") and (option := getattr(error, "option_name", "")):
        # Omit typer's possibilities, which are too loose.
        return ParseError(f"no such option: {option}", context, Mistake.UNKNOWN_OPTION, option)
    if problem := _describe_invalid_number(error.__cause__):
        error = typer.BadParameter(problem, context, parameter)
    return ParseError(_to_clause(error), context)


def _to_clause(error: typer.TyperException) -> str:
    """Return typer's sentence in the style of our other errors: lowercase and without a period."""
    sentence = error.format_message()
    return sentence[:1].lower() + sentence[1:].rstrip(".")


def _describe_invalid_number(cause: Any) -> str:
    """Describe a pydantic ``ValidationError`` about a number, or return an empty string.

    Typer 0.29 and later validate with pydantic, whose messages omit the rejected value.
    """
    match cause.errors() if hasattr(cause, "errors") else None:
        case [{"type": "int_parsing", "input": value}]:
            return f"{value!r} is not an integer"
        case [{"type": "greater_than_equal", "input": value, "ctx": {"ge": limit}}]:
            return f"{value} is less than {limit}"
        case [{"type": "less_than_equal", "input": value, "ctx": {"le": limit}}]:
            return f"{value} is greater than {limit}"
    return ""
