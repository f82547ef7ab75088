"""Lets views and the dashboard qualify their hints without depending on the CLI (see `raftctl.cli.hint_target`)."""

from collections.abc import Callable
from contextvars import ContextVar

hint_qualifier: ContextVar[Callable[[str], str]] = ContextVar("hint_qualifier", default=str)


def qualify(hint: str) -> str:
    """Add the running command's target flags to the commands in a hint. Never pass task output or user data."""
    return hint_qualifier.get()(hint)
