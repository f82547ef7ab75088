"""Pages of the documentation, followed as a reader does: create the files, type the commands, compare the output."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.e2e.conftest import ROOT, ProcessCluster

COMMAND_TIMEOUT_S = 120

_BLOCK = re.compile(r"(?:`([\w.-]+)`:\n\n)?^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_TIME = r"\d\d:\d\d:\d\d\.\d+|(?:\d+m)?\d+(?:\.\d+)? ?m?s"
_VARYING = re.compile(
    rf"\b({_TIME}|[jnt]\d+|term \d+|request id \S+|\d+ bytes|on \d nodes?|partitioned: .*"
    r"|up to \d+|begins at \d+|[\d.]+ KiB)\b"
    r"|^note: .*\n|^.*; for details: raftctl task explain t\d+\n"
    r"|; it is unknown whether the request was accepted",
    re.MULTILINE,
)
"""What can be different in each run: times, names, and what depends on how busy the machine is."""


@dataclass(frozen=True)
class File:
    """A file that a page of the documentation tells its readers to create.

    On the page, it is a code block. The paragraph before it ends with the name of the file and a colon.
    """

    name: str
    content: str


@dataclass(frozen=True)
class Command:
    """A line of a ``console`` block that begins with ``$``, and the output below it. ``...`` stands for any lines."""

    line: str
    output: str


def steps(page: Path, heading: str = "") -> Iterator[File | Command]:
    """Yield what the reader of a page does, in order. With `heading`, read only that section."""
    text = page.read_text(encoding="utf-8")
    if heading:
        text = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    for name, language, content in _BLOCK.findall(text):
        if name and language != "console":
            yield File(name, content)
        elif language == "console":
            for typed in re.split(r"^\$ ", content, flags=re.MULTILINE)[1:]:
                line, _, output = typed.replace("\\\n", "").partition("\n")
                yield Command(line, output)


def recipe(heading: str) -> Iterator[File | Command]:
    """Yield the steps of a section of docs/recipes.md."""
    return steps(ROOT / "docs" / "recipes.md", heading)


def without_varying(output: str) -> str:
    """Replace what can be different in each run, also the widths of columns."""
    output = re.sub(r" +", " ", output)
    return _VARYING.sub(lambda found: "*" if found[1] else "", output)


def pattern_of(output: str) -> re.Pattern[str]:
    """Convert a documented output to a pattern for the real output. A line ``...`` matches any number of lines."""
    parts = re.split(r"^\.\.\.\n", without_varying(output), flags=re.MULTILINE)
    return re.compile(r"(?:.*\n)*".join(map(re.escape, parts)))


def follow(done: Iterable[File | Command], home: Path, directory: Path) -> None:
    """Create the files and type the commands, and check what the commands print."""
    environment = ProcessCluster("default", home).environment
    environment["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), environment["PATH"]))
    for step in done:
        if isinstance(step, File):
            (directory / step.name).write_text(step.content)
            continue
        if step.line.startswith("export "):
            name, _, value = step.line.removeprefix("export ").partition("=")
            environment[name] = value
            continue
        ended = subprocess.run(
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
        assert pattern_of(step.output).fullmatch(without_varying(ended.stdout)), (
            f"$ {step.line}\n--- printed:\n{ended.stdout}--- documented:\n{step.output}"
        )


@pytest.mark.timeout(900)
def test_every_command_of_the_readme_can_be_pasted_into_a_fresh_clone(home: Path, tmp_path: Path) -> None:
    clone = tmp_path / "clone"
    for name in ("raftd", "raftctl", "docs"):
        shutil.copytree(ROOT / name, clone / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, clone)
    checks, *blocks = (
        text for _, _, text in _BLOCK.findall((ROOT / "README.md").read_text(encoding="utf-8"))
    )
    assert checks == "scripts/demo\nscripts/test\n"  # scripts/nightly and .ci/run type these two
    assert not any("#" in block for block in blocks), "an interactive zsh has no comments"

    environment = ProcessCluster("default", home).environment
    del environment["PYTHONPATH"]
    environment["PATH"] = os.pathsep.join((str(Path(sys.executable).resolve().parent), environment["PATH"]))
    # Nobody is there to press `q`. test_live_screen.py runs the live screen on a terminal.
    script = "".join(blocks).replace("raftctl status --watch\n", "raftctl wait last\nraftctl status\n")
    ended = subprocess.run(
        ["bash", "-exc", script],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        cwd=clone,
        env=environment,
    )
    assert ended.returncode == 0, ended.stdout
    for line in (
        "task 5",
        "train --lr 0.01 --depth 5",
        "[0, 1, 4, 9, 16,",
        "50 succeeded",
        "deleted default",
    ):
        assert line in ended.stdout
    assert (clone / "spheres.png").exists()


@pytest.mark.timeout(600)  # the test runs about thirty commands, one after the other
def test_the_first_hour_is_as_documented(home: Path, tmp_path: Path) -> None:
    follow(steps(ROOT / "docs" / "first-hour.md"), home, tmp_path)


@pytest.mark.nightly  # its commands need half a minute of CPU time
@pytest.mark.timeout(900)
def test_programs_run_as_their_guide_shows(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # the machine of the guide has no GPUs
    follow(steps(ROOT / "docs" / "running.md"), home, tmp_path)


@pytest.mark.timeout(600)
def test_the_exercises_show_what_is_documented(home: Path, tmp_path: Path) -> None:
    follow(steps(ROOT / "docs" / "learn-raft.md"), home, tmp_path)
