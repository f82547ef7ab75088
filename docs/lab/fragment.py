"""Parses and formats the URL fragment that holds the lab's state. Fragments are untrusted input.

For example, ``lesson=election&off=&from=9&steps=crash_1,step*12&at=15`` plays 9 steps of a lesson with no rules
disabled, runs 13 more commands, and shows step 15. Shared links depend on the keys, commands, lesson and rule names,
and step numbering, so keep them stable.
"""

import re
from itertools import groupby
from urllib.parse import unquote

from msgspec import Struct

MAX_STEPS = 2000
MAX_CHARACTERS = 30 * MAX_STEPS
NUMBER = "[0-9]{1,5}"
NODE = "[1-9]"
COMMAND = re.compile(
    f"step|heal|(arrive|drop) {NUMBER}|(submit|campaign|read|snapshot|crash|restart) {NODE}"
    f"|(sever|mend) {NODE} {NODE}|isolate( {NODE}){{1,9}}|change {NODE} [+-]{NODE}"
)
"""The allowed commands. Each is a single event, so the step limit also bounds the work."""


class InvalidInput(Exception):
    """A rejected fragment or command. The message is shown to the student."""


class Fragment(Struct, frozen=True):
    """The lab's entire state. None selects the lesson's default: its disabled rules, or all of its steps."""

    lesson: str = ""
    off: tuple[str, ...] | None = None
    lesson_steps: int | None = None
    commands: tuple[str, ...] = ()
    position: int = 0

    def __str__(self) -> str:
        runs = [(command.replace(" ", "_"), len(list(run))) for command, run in groupby(self.commands)]
        parts = {
            "lesson": self.lesson or None,
            "off": None if self.off is None else ",".join(self.off),
            "from": self.lesson_steps,
            "steps": ",".join(f"{text}*{count}" if count > 1 else text for text, count in runs) or None,
            "at": self.position or None,
        }
        return "&".join(f"{key}={value}" for key, value in parts.items() if value is not None)


def parse_fragment(text: str) -> Fragment:
    """Parse a URL fragment. Its commands are validated when they run."""
    if len(text) > MAX_CHARACTERS:
        raise InvalidInput(f"It is longer than {MAX_CHARACTERS} characters.")
    parts: dict[str, str] = {}
    for part in filter(None, text.split("&")):
        key, equals, value = unquote(part).partition("=")
        if not equals or key in parts or key not in ("lesson", "off", "from", "steps", "at"):
            raise InvalidInput(f"The parameter {part[:30]!r} is unknown or repeated.")
        parts[key] = value
    commands: list[str] = []
    for run in split_list(parts.get("steps", "")):
        command, star, count = run.partition("*")
        commands += [command.replace("_", " ")] * (parse_number(count) if star else 1)
        if len(commands) > MAX_STEPS:
            raise InvalidInput(f"It has more than {MAX_STEPS} steps.")
    return Fragment(
        lesson=parts.get("lesson", ""),
        off=split_list(parts["off"]) if "off" in parts else None,
        lesson_steps=parse_number(parts["from"]) if "from" in parts else None,
        commands=tuple(commands),
        position=parse_number(parts.get("at", "0")),
    )


def split_list(text: str) -> tuple[str, ...]:
    """Split a comma-separated list."""
    return tuple(filter(None, text.split(",")))


def parse_number(text: str) -> int:
    """Parse a step number or count."""
    if not re.fullmatch(NUMBER, text):
        raise InvalidInput(f"{text[:30]!r} is not a number from 0 to {MAX_STEPS}.")
    return int(text)
