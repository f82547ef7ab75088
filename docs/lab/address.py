"""The address of a situation. It is input from a stranger, so it may have only known commands, within limits.

For example ``lesson=election&off=&from=9&steps=crash_1,step*12&at=15``: play 9 steps of this lesson with all rules on,
run 13 more commands, and show step 15.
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
"""Each of these commands is one event, so the limit on steps also limits the work."""


class Refused(Exception):
    """An address or a command that the lab does not accept. The text is for the student."""


class Address(Struct, frozen=True):
    """The whole state of the lab. None stands for what the lesson says: its rules, or all its steps."""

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


def parse_address(text: str) -> Address:
    """Read an address. Its commands are checked when they run."""
    if len(text) > MAX_CHARACTERS:
        raise Refused(f"It is longer than {MAX_CHARACTERS} characters.")
    parts: dict[str, str] = {}
    for part in filter(None, text.split("&")):
        key, equals, value = unquote(part).partition("=")
        if not equals or key in parts or key not in ("lesson", "off", "from", "steps", "at"):
            raise Refused(f"Its part {part[:30]!r} is unknown or repeated.")
        parts[key] = value
    commands: list[str] = []
    for run in words_of(parts.get("steps", "")):
        command, star, count = run.partition("*")
        commands += [command.replace("_", " ")] * (number_of(count) if star else 1)
        if len(commands) > MAX_STEPS:
            raise Refused(f"It has more than {MAX_STEPS} steps.")
    return Address(
        lesson=parts.get("lesson", ""),
        off=words_of(parts["off"]) if "off" in parts else None,
        lesson_steps=number_of(parts["from"]) if "from" in parts else None,
        commands=tuple(commands),
        position=number_of(parts.get("at", "0")),
    )


def words_of(text: str) -> tuple[str, ...]:
    """Split a list at its commas."""
    return tuple(filter(None, text.split(",")))


def number_of(text: str) -> int:
    """Read a number of steps."""
    if not re.fullmatch(NUMBER, text):
        raise Refused(f"{text[:30]!r} is not a number from 0 to {MAX_STEPS}.")
    return int(text)
