"""Helpers for benchmarks that drive a cluster."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

RAFTCTL = str(Path(sys.executable).parent / "raftctl")


def raftctl(*argv: str) -> str:
    """Run raftctl and return its stdout. Raise RuntimeError if it fails."""
    process = subprocess.run((RAFTCTL, *argv), capture_output=True, text=True, check=False)
    if process.returncode:
        raise RuntimeError(f"raftctl {' '.join(argv)}: exit {process.returncode}\n{process.stderr}")
    return process.stdout


def print_result(name: str, value: str, conditions: str) -> None:
    """Print one row of the results table."""
    print(f"{name:<46} {value:<34} {conditions}", flush=True)
