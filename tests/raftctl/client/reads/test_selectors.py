"""Waiting for a name covers every task that had the name when the wait started."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import EFFORT


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(EFFORT))
def test_a_wait_for_a_name_misses_no_task(seed: int, tmp_path: Path) -> None:
    # It needs a process of its own, because it replaces the clocks and threads.
    command = [sys.executable, "-m", "tests.raftctl.client.reads.random_names", str(seed), "25"]
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[4])}
    subprocess.run(command, env=env, cwd=tmp_path, check=True)
