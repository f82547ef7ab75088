"""Enumerates all commands and the examples in their help."""

import re
from collections.abc import Iterator
from typing import Any

from raftctl.cli import root

EXAMPLE = re.compile(r"^ +(?:eval \"\$\()?(raftctl .*?)(?:\)\")?(?: {2,}.*| \| .*)?$", re.MULTILINE)


def commands(path: str, command: Any) -> Iterator[tuple[str, Any]]:
    below = getattr(command, "commands", None)
    if below is None:
        yield path, command
    for name, one in (below or {}).items():
        yield from commands(f"{path} {name}", one)


def every_command() -> Iterator[tuple[str, Any]]:
    for name in root.COMMANDS:
        yield from commands(name, root.get_root().get_command(None, name))
