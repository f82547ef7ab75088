"""``scripts/bench peers``: compares this project with other systems and updates docs/performance.md.

Each system has its own environment and runs only while it is measured. Rounds are interleaved so that a temporary
slowdown of the machine does not penalize a single system.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
import venv
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from raftctl.discovery.process import find_by_marker, send_signal, wait_for_exit
from scripts.lib.bench import postgres, report
from scripts.lib.bench.report import BEFORE, OURS
from scripts.lib.bench.rounds import filter_supported
from scripts.lib.bench.systems import SYSTEMS
from scripts.lib.bench.timing import percentile
from tests.support.old_versions import export_packages

ROOT = Path(__file__).parents[3]
ROUNDS = 3
DURATION_S = 1.0
TIMEOUT_S = 900.0
MARKER_VARIABLE = "RAFT_BENCH"
"""Environment variable inherited by all processes of the system under test, used to find them for cleanup."""
FSYNCS = 200


@dataclass(frozen=True, slots=True)
class Requirements:
    """Installation requirements of a system.

    Attributes:
        packages: PyPI packages for a dedicated virtual environment. If empty, the project's interpreter is used.
        programs: executables required on PATH.
        conda: the conda-forge package that provides them.
    """

    packages: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()
    conda: str = ""


_CELERY = Requirements(("celery", "redis", "packaging"), ("redis-server", "redis-cli"), "redis-server")
PEERS = {
    OURS: Requirements(),
    "etcd": Requirements(programs=("etcd", "etcdctl"), conda="etcd"),
    "ray": Requirements(("ray", "numpy")),
    "dask": Requirements(("distributed", "numpy")),
    "celery": _CELERY,
    "celery-everysec": _CELERY,
    "dbos": Requirements(("dbos",), ("postgres", "initdb", "pg_isready"), "postgresql"),
    "pool": Requirements(),
    "joblib": Requirements(),
    "hyperqueue": Requirements(("hyperqueue",)),
    "parallel": Requirements(programs=("parallel",), conda="parallel"),
    "xargs": Requirements(),
    "cp": Requirements(),
}


@dataclass(frozen=True, slots=True)
class Runner:
    """Interpreter and environment for benchmarking a system.

    Attributes:
        system: key in `PEERS`.
        python: path of the interpreter.
        path: value of PATH.
        python_path: value of PYTHONPATH.
    """

    system: str
    python: Path
    path: str = os.environ["PATH"]
    python_path: str = str(ROOT)


def prepare_revision(revision: str, directory: Path) -> Runner:
    """Return a runner for another checkout or git revision of this project. Exit if it does not exist."""
    try:
        packages = export_packages(revision, directory / BEFORE)
    except subprocess.CalledProcessError:
        sys.exit(f"{revision} is neither a checkout nor a revision of this repository")
    return Runner(OURS, Path(sys.executable), python_path=f"{packages}:{ROOT}")


def _parse_args(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench peers",
        description="Compare the project with other systems on this machine, and write docs/performance.md. "
        "It takes about 25 minutes, and needs PyPI, Linux, etcd, redis-server, PostgreSQL and GNU parallel "
        "(or micromamba to install them).",
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="SYSTEM", help=f"any of {', '.join(PEERS)}; default: all")
    add(
        "--only",
        nargs="+",
        choices=[*report.METRICS, "baselines"],
        default=list(report.METRICS),
        help="metrics to measure; `baselines` selects those in the Baselines table",
    )
    add("--before", metavar="CODE", help="also measure this checkout or git revision of the project")
    add("--rounds", type=int, default=ROUNDS, metavar="N", help=f"default: {ROUNDS}")
    add("--seconds", type=float, default=DURATION_S, help=f"minimum per metric; default: {DURATION_S:g}")
    add("--scale", type=float, default=1.0, help="file size multiplier; default: 1")
    add("--environments", type=Path, metavar="DIR", help="cache the installed systems in DIR")
    options = parser.parse_args(arguments)
    unknown = [name for name in options.names if name not in PEERS]
    if unknown:
        parser.error(f"unknown system: {unknown[0]}")
    if min(options.rounds, options.seconds, options.scale) <= 0:
        parser.error("--rounds, --seconds and --scale must be greater than 0")
    if "baselines" in options.only:
        options.only = [
            name for name in report.METRICS if name in {*options.only, *report.BASELINES, "array_sdk"}
        ]
    return options


def main(arguments: Sequence[str]) -> None:
    """Run the comparison. Exit with status 1 if a measurement fails."""
    options = _parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-peers-") as scratch:
        postgres.allow_traversal(Path(scratch))  # the server may be installed here
        installer = Installer((options.environments or Path(scratch)).absolute())
        runners = {BEFORE: prepare_revision(options.before, Path(scratch))} if options.before else {}
        for name in options.names or PEERS:
            if filter_supported(SYSTEMS[name], options.only) and (python := installer.prepare(name)):
                runners[name] = Runner(name, python, installer.path)
        comparison = compare(runners, options.rounds, options.seconds, options.only, options.scale)

    print(report.render_tables(comparison), report.render_speedups(comparison), sep="\n\n")
    if not comparison.is_complete:
        sys.exit("docs/performance.md is unchanged: a measurement failed")
    is_full_run = runners.keys() >= PEERS.keys() and set(options.only) == set(report.METRICS)
    if is_full_run and options.rounds >= ROUNDS and options.seconds >= DURATION_S and options.scale == 1:
        report.write(comparison, ROOT / "docs")
        log("wrote docs/performance.md")
    else:
        log(f"docs/performance.md is unchanged: only a complete run with {ROUNDS} rounds updates it")


def log(text: str) -> None:
    """Print a message to stderr."""
    print(text, file=sys.stderr, flush=True)


# --- environments ----------------------------------------------------------------------------------------------------


class Installer:
    """Installs virtual environments and programs under one directory.

    Attributes:
        path: PATH, extended with the installed programs.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        program_directories = [directory / "programs" / "bin", *postgres.find_debian_directories()]
        self.path = os.pathsep.join([os.environ["PATH"], *map(str, program_directories)])

    def prepare(self, name: str) -> Path | None:
        """Install a system's requirements and return its interpreter, or log the failure and return None."""
        requirements = PEERS[name]
        missing = [
            program for program in requirements.programs if shutil.which(program, path=self.path) is None
        ]
        if missing and not self._install_programs(requirements.conda):
            log(
                f"skipping {name}: {' and '.join(missing)} not found on PATH, and no micromamba to install it"
            )
            return None
        if not requirements.packages:
            return Path(sys.executable)
        return self.make_environment(name, requirements.packages)

    def _install_programs(self, package: str) -> bool:
        micromamba = shutil.which("micromamba")
        if micromamba is None:
            return False
        log(f"installing {package} with micromamba ...")
        prefix = self._directory / "programs"
        verb = "install" if prefix.exists() else "create"
        argv = (micromamba, verb, "-y", "-q", "-p", str(prefix), "--override-channels", "-c", "conda-forge")
        return subprocess.run((*argv, package), stdout=subprocess.DEVNULL, check=False).returncode == 0

    def make_environment(self, name: str, packages: Sequence[str]) -> Path | None:
        """Return the interpreter of an environment with these packages, or log the failure and return None."""
        directory = self._directory / "-".join(packages)
        python = directory / "venv" / "bin" / "python"
        stamp = directory / "stamp"  # same convention as scripts/lib/venv.sh
        if directory.is_symlink() or (not stamp.exists() and any(directory.glob("*"))):
            sys.exit(f"refusing to use {directory}, which this script did not create")
        directory.mkdir(parents=True, exist_ok=True)
        stamp.touch()
        if stamp.read_text():
            return python
        log(f"installing {' '.join(packages)} with pip ...")
        venv.create(directory / "venv", clear=True, with_pip=True)
        pip = (str(python), "-m", "pip", "install", "-qq", "--disable-pip-version-check", *packages)
        if subprocess.run(pip, check=False).returncode:
            log(f"skipping {name}: pip could not install {' '.join(packages)}")
            return None
        stamp.write_text(" ".join(packages))
        return python


# --- rounds ----------------------------------------------------------------------------------------------------------


def compare(
    runners: dict[str, Runner], rounds: int, duration_s: float, metrics: Sequence[str], scale: float = 1.0
) -> report.Comparison:
    """Measure all systems in interleaved rounds. A failed round yields an empty result."""
    machine = describe_machine()
    if scale != 1:
        machine["Scale"] = f"files are {scale:g} GB, not 1 GB"
    results: dict[str, list[dict[str, Any]]] = {name: [] for name in runners}
    for round_index, name in interleave(list(runners), rounds):
        start_s = time.monotonic()
        result = measure(runners[name], "rounds", str(duration_s), str(scale), *metrics)
        rounded = {key: round(value, 2) for key, value in result.items() if key in metrics}
        log(
            f"round {round_index + 1}/{rounds}, {name}: {time.monotonic() - start_s:.0f} s  {rounded or 'FAILED'}"
        )
        results[name].append(result)
    return report.Comparison(machine, rounds, results)


def interleave(names: Sequence[str], rounds: int) -> Iterator[tuple[int, str]]:
    """Yield (round index, system) pairs. The order alternates so that no system always runs first."""
    for round_index in range(rounds):
        for name in reversed(names) if round_index % 2 else names:
            yield round_index, name


def measure(runner: Runner, module: str, *arguments: str) -> dict[str, Any]:
    """Run one round of a benchmark module and kill any leftover processes. Return an empty dict on failure."""
    with tempfile.TemporaryDirectory(prefix="bench-") as home, track_processes() as marker:
        environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith(("RAFTCTL_", "RAFTD_"))},
            "PATH": runner.path,
            "PYTHONPATH": runner.python_path,
            "HOME": home,
            "XDG_STATE_HOME": home,
            "XDG_CONFIG_HOME": home,
            MARKER_VARIABLE: marker,
        }
        command = (str(runner.python), "-m", f"scripts.lib.bench.{module}", runner.system, *arguments)
        with open(Path(home, "errors"), "w+", encoding="utf-8") as errors:
            try:
                process = subprocess.run(
                    command,
                    cwd=home,
                    env=environment,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    timeout=TIMEOUT_S,
                    check=True,
                )
            except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
                errors.seek(0)
                log("\n".join([str(error), *errors.read().splitlines()[-20:]]))
                return {}
        results: dict[str, Any] = json.loads(process.stdout.splitlines()[-1])
        return results


@contextmanager
def track_processes() -> Iterator[str]:
    """Yield a unique value for `MARKER_VARIABLE`. On exit, terminate every process that carries it."""
    marker = uuid.uuid4().hex
    try:
        yield marker
    finally:
        for signum in (signal.SIGTERM, signal.SIGKILL):
            processes = find_by_marker(MARKER_VARIABLE, [marker])
            signalled = [process for process in processes if send_signal(process, signum)]
            wait_for_exit(signalled, 5.0)


# --- the machine -----------------------------------------------------------------------------------------------------


def describe_machine() -> dict[str, str]:
    """Describe the hardware and software for the report."""
    model = next(
        (
            line.partition(":")[2].strip()
            for line in _read_lines("/proc/cpuinfo")
            if line.startswith("model name")
        ),
        platform.machine(),
    )
    total_kib = next(
        int(line.split()[1]) for line in _read_lines("/proc/meminfo") if line.startswith("MemTotal")
    )
    times_ms = time_fsyncs_ms()
    return {
        "Date": datetime.now(UTC).strftime("%-d %B %Y"),
        "Processor": f"{os.cpu_count()} cores, {model}",
        "Memory": f"{total_kib / 2**20:.0f} GiB",
        "Disk": f"4 KiB write and fsync: {percentile(times_ms, 50):.2f} ms "
        f"(p99 {percentile(times_ms, 99):.1f} ms)",
        "Initial load average": f"{os.getloadavg()[0]:.1f}",
        "System": f"Linux {platform.release().partition('-')[0]}, Python {platform.python_version()}",
    }


def _read_lines(path: str) -> list[str]:
    return Path(path).read_text(encoding="utf-8").splitlines()


def time_fsyncs_ms() -> list[float]:
    """Return write + fdatasync latencies in the temporary directory, where the systems store their data."""
    times_ms = []
    block = b"x" * 4096
    with tempfile.TemporaryFile(buffering=0) as file:
        # Preallocate, as databases do, so that the timed writes change no file metadata.
        file.write(block * FSYNCS)
        os.fsync(file.fileno())
        file.seek(0)
        for _ in range(FSYNCS):
            start_s = time.monotonic()
            file.write(block)
            os.fdatasync(file.fileno())
            times_ms.append(1000 * (time.monotonic() - start_s))
    return times_ms
