"""Parses the files and console sessions in a documentation page, and replays them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support import ROOT
from tests.support.process_cluster import ProcessCluster

COMMAND_TIMEOUT_S = 120

_BLOCK = re.compile(r"(?:`([\w.-]+)`:\n\n)?^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_PROGRAM = re.compile(r"^```python\n(.*?)^```\n\n```output\n(.*?)^```", re.MULTILINE | re.DOTALL)
_TIME = r"\d\d:\d\d:\d\d\.\d+|(?:\d+m)?\d+(?:\.\d+)? ?m?s"
_VARYING = re.compile(
    rf"\b({_TIME}|[jnt]\d+|term \d+|request id \S+|\d+ bytes|on \d nodes?|partitioned: .*"
    r"|up to \d+|at index \d+|starts at \d+|with \d+ slots|[\d.]+ KiB)\b"
    r"|^note: .*\n|^.*; for details: raftctl task explain t\d+\n"
    r"|; the request may have been accepted",
    re.MULTILINE,
)
"""Output that varies between runs: times, names and anything load-dependent."""


@dataclass(frozen=True)
class File:
    """A file that the reader is told to create.

    It appears as a code block after a paragraph that ends with the file name and a colon.
    """

    name: str
    content: str


@dataclass(frozen=True)
class Command:
    """A ``$`` line in a ``console`` block and its expected output, in which ``...`` matches any lines."""

    line: str
    output: str


def parse_steps(page: Path, heading: str = "") -> Iterator[File | Command]:
    """Yield a page's files and commands in order, optionally only from the section `heading`."""
    text = page.read_text(encoding="utf-8")
    if heading:
        text = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    for name, language, content in _BLOCK.findall(text):
        if name and language != "console":
            yield File(name, content)
        elif language == "console":
            for transcript in re.split(r"^\$ ", content, flags=re.MULTILINE)[1:]:
                line, _, output = transcript.replace("\\\n", "").partition("\n")
                yield Command(line, output)


def parse_programs(text: str) -> list[tuple[str, str]]:
    """Return each Python block that is followed by an ``output`` block, with that output."""
    return _PROGRAM.findall(text)


def recipe(heading: str) -> Iterator[File | Command]:
    """Yield the steps of a section of docs/guide/recipes.md."""
    return parse_steps(ROOT / "docs/guide/recipes.md", heading)


def normalize_output(output: str) -> str:
    """Mask everything that varies between runs, including column widths."""
    output = re.sub(r" +", " ", output)
    return _VARYING.sub(lambda match: "*" if match[1] else "", output)


def compile_expected(output: str) -> re.Pattern[str]:
    """Compile documented output to a regex. A ``...`` line matches any number of lines."""
    parts = re.split(r"^\.\.\.\n", normalize_output(output), flags=re.MULTILINE)
    return re.compile(r"(?:.*\n)*".join(map(re.escape, parts)))


def check_output(command: Command, output: str) -> None:
    """Assert that a command printed its documented output."""
    assert compile_expected(command.output).fullmatch(normalize_output(output)), (
        f"$ {command.line}\n--- printed:\n{output}--- documented:\n{command.output}"
    )


def replay_steps(steps: Iterable[File | Command], home: Path, directory: Path) -> None:
    """Create the files, run the commands and check their output."""
    environment = ProcessCluster("default", home).environment
    environment["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), environment["PATH"]))
    for step in steps:
        if isinstance(step, File):
            (directory / step.name).write_text(step.content)
            continue
        if step.line.startswith("export "):
            name, _, value = step.line.removeprefix("export ").partition("=")
            environment[name] = value
            continue
        result = subprocess.run(
            ["bash", "-c", step.line],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
            cwd=directory,
            env=environment,
        )
        check_output(step, result.stdout)
