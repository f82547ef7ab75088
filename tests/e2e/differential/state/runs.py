"""Runs programs on process pools, this checkout and version 1.2.0, and stores the results of 1.2.0 for CI."""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.e2e.differential.state.programs import Program
from tests.support import ROOT
from tests.support.old_versions import export_packages, find_release
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster, new_home
from tests.support.sdk_programs import remote_environment

BASELINE = "1.2.0"
"""No program that this release gets right may become wrong without a warning."""

CI_SEEDS = range(60)

_RUNNER = str(Path(__file__).with_name("runner.py"))
_RECORDING = Path(__file__).with_name("baseline.jsonl")
_PROGRAM_TIMEOUT_S = 20

Runs = list[list[Any]]
"""What ``runner.py`` yields, by program and call."""


def run_on_pools(programs: list[Program]) -> Runs:
    return _run("pools", programs, os.environ, {})


def run_on_cluster(programs: list[Program], release: str = "") -> Runs:
    """Run programs on a new cluster with one slot. Client and node both run this release, or else the checkout."""
    with new_home() as home:
        code = export_packages(find_release(release), home / "code") if release else ROOT
        cluster = ProcessCluster("test", home)
        environment = cluster.environment | {"PYTHONPATH": str(code)}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # or every process compiles the project again
        _run_python(
            ["-m", "raftctl", "cluster", "up", "-n", "1", "--slots=1"], environment, COMMAND_TIMEOUT_S
        )
        remote = remote_environment(cluster, home / "remote").items() - cluster.environment.items()
        return _run("cluster", programs, environment, dict(remote))


def record_baseline(programs: list[Program]) -> None:
    """Store the baseline's results, without its warnings."""
    runs = run_on_cluster(programs, BASELINE)
    with _RECORDING.open("w") as file:
        for program, calls in zip(programs, runs, strict=True):
            print(json.dumps([program.checksum, [result for result, _ in calls]]), file=file)


def read_baseline(programs: list[Program]) -> Runs:
    results = dict(map(json.loads, _RECORDING.read_text().splitlines()))
    assert all(program.checksum in results for program in programs), (
        f"the programs have changed; try: python -m {__package__} record"
    )
    return [[(result, []) for result in results[program.checksum]] for program in programs]


def _run(
    target: str, programs: list[Program], environment: Mapping[str, str], remote: dict[str, str]
) -> Runs:
    """Run programs with ``runner.py``. The remote ones also get the variables in `remote`."""
    stdin = json.dumps(
        [
            (program.seed, program.sources, program.steps, remote if program.is_remote else {})
            for program in programs
        ]
    )
    timeout_s = COMMAND_TIMEOUT_S + _PROGRAM_TIMEOUT_S * len(programs)
    return list(map(json.loads, _run_python([_RUNNER, target], environment, timeout_s, stdin).splitlines()))


def _run_python(
    arguments: list[str], environment: Mapping[str, str], timeout_s: float, stdin: str = ""
) -> str:
    result = subprocess.run(
        [sys.executable, "-P", *arguments],
        cwd="/",  # the checkout must not shadow a release
        env=environment,
        input=stdin,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout
