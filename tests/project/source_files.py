"""Lists and searches the repository's hand-written files, for the tests of project conventions."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests.support import repository_files

ROOT = Path(__file__).parents[2]
PACKAGES = ("raftd", "raftctl")


def contrib_files() -> list[Path]:
    """Return the files in contrib/, excluding Python and pip build artifacts."""
    generated = re.compile(r"/(build|__pycache__|[^/]+\.egg-info)/")
    files = repository_files("contrib/**/*")
    return sorted(path for path in files if not generated.search(relative_name(path)))


@cache
def python_files() -> tuple[Path, ...]:
    """Return all modules except generated ones."""
    paths = repository_files(*(f"{top}/**/*.py" for top in (*PACKAGES, "tests")))
    paths += [path for path in contrib_files() if path.suffix == ".py"]
    return tuple(
        sorted(path for path in paths if "_pb2" not in path.name and "__pycache__" not in path.parts)
    )


@cache
def text_files() -> tuple[Path, ...]:
    """Return all hand-written text files: code, scripts, protos, docs and configuration."""
    scripts = repository_files("scripts/*", "scripts/lib/*")
    # The top level may also contain the user's own files.
    documents = repository_files("README.md", "ARCHITECTURE.md", "CHANGELOG.md")
    documents += repository_files("docs/**/*.md", "protos/*.md", "protos/**/*.proto")
    return (
        *python_files(),
        *(path for path in contrib_files() if path.suffix != ".py"),
        *sorted(scripts),
        ROOT / ".ci" / "run",
        *sorted(documents),
        ROOT / "pyproject.toml",
    )


@cache
def read_lines(path: Path) -> list[str]:
    return path.read_text(encoding="utf-8").splitlines()


def relative_name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def lines_matching(
    pattern: re.Pattern[str], paths: Iterator[Path] | tuple[Path, ...] | list[Path]
) -> list[str]:
    """Return every line that matches, as `file:line: text`."""
    return [
        f"{relative_name(path)}:{number}: {line.strip()[:100]}"
        for path in paths
        for number, line in enumerate(read_lines(path), 1)
        if pattern.search(line)
    ]


def assert_none(violations: list[str], rule: str) -> None:
    assert not violations, f"{rule}:\n  " + "\n  ".join(violations)
