"""In generated programs, each call gets a standard tool's result, or the pool raises. A warning excuses nothing.

A failure names the program's directory, in which ``python main.py TARGET`` runs it again.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.differential.state.programs import RESTARTING_TARGETS, Program, generate
from tests.support import EFFORT
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster
from tests.support.sdk_programs import remote_environment

FIRST_SEED = int(os.environ.get("TEST_FIRST_SEED", "0"))
"""``scripts/nightly state`` sets this to run new programs."""

SEEDS = range(FIRST_SEED, FIRST_SEED + (200 if FIRST_SEED else 16 * EFFORT))

_RUNNER = str(Path(__file__).with_name("runner.py"))
_PROGRAM_TIMEOUT_S = 30

pytestmark = [pytest.mark.requires(modules=["joblib"]), pytest.mark.timeout(_PROGRAM_TIMEOUT_S * len(SEEDS))]


class Run(NamedTuple):
    """A program's output, which has one line for each call, and the error that ended it."""

    lines: list[str]
    error: str


def run_all(target: str, directories: Iterable[Path], environment: Mapping[str, str]) -> dict[Path, Run]:
    directories = list(directories)
    result = subprocess.run(
        [sys.executable, "-P", _RUNNER, target, *directories],
        env=environment,
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S + _PROGRAM_TIMEOUT_S * len(directories),
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return {
        path: Run(*json.loads(line))
        for path, line in zip(directories, result.stdout.splitlines(), strict=True)
    }


def find_differences(
    programs: dict[Path, Program], runs: dict[Path, Run], environment: Mapping[str, str]
) -> list[str]:
    """Return the calls whose result no reference has. Each reference runs only the programs that still differ."""
    unexplained = {path: dict(enumerate(run.lines)) for path, run in runs.items()}
    for target in (
        "fork",
        "current",
        "restarted",
        "spawn",
        "forwarding",
        "loky",
        "loky unbroken",
        *RESTARTING_TARGETS,
    ):
        remaining = [
            path for path in unexplained if unexplained[path] and target in programs[path].references
        ]
        for path, reference in run_all(target, remaining, environment).items():
            for index, line in enumerate(reference.lines):
                if unexplained[path].get(index) in programs[path].list_acceptable(index, line):
                    del unexplained[path][index]
    return [
        f"{path}, call {index}: {line}"
        for path, lines in unexplained.items()
        for index, line in lines.items()
    ]


def test_each_call_has_a_standard_result_or_raises(one_slot_cluster: ProcessCluster, tmp_path: Path) -> None:
    remote = remote_environment(one_slot_cluster, tmp_path).items() - one_slot_cluster.environment.items()
    programs = {tmp_path / f"seed{seed}": generate(seed) for seed in SEEDS}
    for path, program in programs.items():
        program.write(path, dict(remote) if program.is_remote else {})

    runs = run_all("cluster", programs, one_slot_cluster.environment)

    errors = {path: run.error for path, run in runs.items() if run.error}
    for path, error in errors.items():
        assert programs[path].uses_executors, f"{path}: {error}"
        assert "calls may not see" in error or "would overwrite" in error, f"{path}: {error}"
    assert len(errors) <= len(programs) // 4
    differences = find_differences(programs, runs, one_slot_cluster.environment)
    assert not differences, "\n".join(differences)
