"""Points suggested commands at the cluster that the running command targets.

Write ``f"{prog()} task list"``, so that a pasted hint reaches the same cluster. Only commands that name their cluster
in an argument start with a literal ``raftctl``.
"""

from collections.abc import Callable
from contextvars import ContextVar

_BARE = "raftctl"

command_prefix: ContextVar[Callable[[], str]] = ContextVar("command_prefix", default=lambda: _BARE)
"""Supplies `prog`. It is a function because the target is known only once the command line has been parsed."""


def prog() -> str:
    """Return ``raftctl`` with the running command's target flags, such as ``raftctl -c lab``."""
    return command_prefix.get()()


def with_target_note(text: str) -> str:
    """Append a note about the target flags, if any, to a text whose author cannot know them, such as a node's hint."""
    return f"{text} (for this cluster, use: {prog()} ...)" if text and prog() != _BARE else text
