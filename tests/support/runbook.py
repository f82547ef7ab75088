"""Parses the runbook table in ``docs/deployment/operations.md``."""

import re
from dataclasses import dataclass
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/deployment/operations.md"


@dataclass(frozen=True)
class Row:
    """A runbook entry.

    Attributes:
        messages: the ``raftctl doctor`` messages, with numbers replaced by #.
        commands: the commands to run.
    """

    messages: tuple[str, ...]
    commands: tuple[str, ...]


def mask_numbers(message: str) -> str:
    """Replace every number and version with #."""
    return re.sub(r"\d+(\.\w+)*", "#", message)


def read_runbook() -> dict[str, Row]:
    """Return the runbook entries by anchor."""
    line = re.compile(r'^\| <a id="([\w-]+)"></a>[^|]*\|([^|]*)\|([^|]*)\|', re.MULTILINE)
    return {
        anchor: Row(
            tuple(map(mask_numbers, messages.strip().split("; "))), tuple(re.findall(r"`([^`]+)`", commands))
        )
        for anchor, messages, commands in line.findall(PAGE.read_text(encoding="utf-8"))
    }
