"""Builds directory trees and git repositories."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

_SETTINGS = ("user.name=test", "user.email=test@example.org", "protocol.file.allow=always")


def git(directory: Path, *args: str) -> str:
    """Run git in a directory, and return its output."""
    argv = ("git", "-C", str(directory), *(arg for setting in _SETTINGS for arg in ("-c", setting)), *args)
    return subprocess.run(argv, capture_output=True, check=True, encoding="utf-8").stdout


def write_files(root: Path, files: Mapping[str, str]) -> None:
    """Write text files by relative name, and create their directories."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, "utf-8")
