"""Reads the table of situations in ``docs/operations.md``."""

import re
from dataclasses import dataclass
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "operations.md"


@dataclass(frozen=True)
class Row:
    """A situation.

    Attributes:
        messages: what ``raftctl doctor`` says, with # for each number.
        commands: what to type.
    """

    messages: tuple[str, ...]
    commands: tuple[str, ...]


def shape(message: str) -> str:
    """Return a message with # for each number and version."""
    return re.sub(r"\d+(\.\w+)*", "#", message)


def rows() -> dict[str, Row]:
    """Return the rows of the table by their anchors."""
    line = re.compile(r'^\| <a id="([\w-]+)"></a>[^|]*\|([^|]*)\|([^|]*)\|', re.MULTILINE)
    return {
        anchor: Row(tuple(map(shape, said.strip().split("; "))), tuple(re.findall(r"`([^`]+)`", typed)))
        for anchor, said, typed in line.findall(PAGE.read_text(encoding="utf-8"))
    }
