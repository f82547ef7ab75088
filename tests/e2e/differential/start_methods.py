"""Runs a program of several files with a forking pool, a spawning pool or ``RaftExecutor``.

The main file starts with `HEADER`, which binds ``Pool`` to one of them. Each has a single process.
"""

import os
import subprocess
import sys
import textwrap
from collections.abc import Mapping
from pathlib import Path

from tests.support.sdk_programs import DEADLINE_S

POOLS = ("fork", "spawn")
CLUSTER = "cluster"

HEADER = f"""
import functools, multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
if sys.argv[1] == {CLUSTER!r}:
    from raftctl import RaftExecutor as Pool
else:
    Pool = functools.partial(ProcessPoolExecutor, 1, multiprocessing.get_context(sys.argv[1]))
"""


def run_program(
    directory: Path, files: Mapping[str, str], executor: str, environment: Mapping[str, str]
) -> str:
    """Write the files, run ``main.py`` and return its output. Files in ``site-packages`` count as installed."""
    for name, source in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text((HEADER if name == "main.py" else "") + textwrap.dedent(source))
    path = os.pathsep.join((str(directory / "site-packages"), environment["PYTHONPATH"]))
    result = subprocess.run(
        [sys.executable, "main.py", executor],
        cwd=directory,
        env={**environment, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, f"{executor}: {result.stderr}"
    return result.stdout.strip()
