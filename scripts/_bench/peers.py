"""``scripts/bench peers``: measure this project and other systems in turn, and write docs/performance.md.

Each system gets an environment of its own, and runs only while it is measured. The rounds are interleaved, so that a
slow minute of the machine does not hit one system alone.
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
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from raftctl.commands.bench.timing import percentile
from raftctl.discovery.process import marked_with, send_signal, wait_gone
from scripts._bench import report

ROOT = Path(__file__).parent.parent.parent
ROUNDS = 5
TIMEOUT_S = 300.0
MARK = "RAFT_BENCH"
"""An environment variable that all processes of a measured system inherit. `marked` finds the processes by it."""
FSYNCS = 200


@dataclass(frozen=True, slots=True)
class Peer:
    """What must be installed before a system can be measured.

    Attributes:
        packages: from PyPI, in an environment of its own; none for systems that run with this project's Python.
        programs: on PATH.
        conda: the package of conda-forge that contains the programs.
    """

    packages: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()
    conda: str = ""


_CELERY = Peer(("celery", "redis", "packaging"), ("redis-server", "redis-cli"), "redis-server")
PEERS = {
    "raft-scheduler": Peer(),
    "etcd": Peer(programs=("etcd", "etcdctl"), conda="etcd"),
    "ray": Peer(("ray",)),
    "dask": Peer(("distributed",)),
    "celery": _CELERY,
    "celery-everysec": _CELERY,
    "pool": Peer(),
    "hyperqueue": Peer(("hyperqueue",)),
    "parallel": Peer(programs=("parallel",), conda="parallel"),
    "xargs": Peer(),
}


def main(arguments: Sequence[str]) -> None:
    """Read the options, and compare the systems."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench peers",
        description="Compare the project with other systems on this machine, and write docs/performance.md. "
        "It takes about fifteen minutes, and needs PyPI, Linux, etcd, redis-server and GNU parallel (or micromamba to "
        "install them).",
    )
    parser.add_argument(
        "names", nargs="*", metavar="SYSTEM", help=f"some of {', '.join(PEERS)}; default: all"
    )
    parser.add_argument("--rounds", type=int, default=ROUNDS, metavar="N", help=f"default: {ROUNDS}")
    parser.add_argument(
        "--environments", type=Path, metavar="DIR", help="keep the environments in DIR, and use them again"
    )
    asked = parser.parse_args(arguments)
    unknown = [name for name in asked.names if name not in PEERS]
    if unknown:
        parser.error(f"no system is called {unknown[0]}")
    with tempfile.TemporaryDirectory(prefix="bench-peers-") as temporary:
        environments = Environments((asked.environments or Path(temporary)).absolute())
        pythons = {name: environments.prepare(name) for name in asked.names or PEERS}
        chosen = {name: python for name, python in pythons.items() if python is not None}
        machine = describe_machine()
        figures = compare(chosen, asked.rounds, environments.path)
    found = report.Comparison(machine, asked.rounds, figures)
    print(report.tables(found))
    if asked.rounds < ROUNDS or len(figures) < len(PEERS):
        tell(f"docs/performance.md is unchanged: only a run of all systems with {ROUNDS} rounds updates it")
    else:
        report.write(found, ROOT / "docs")
        tell("wrote docs/performance.md")


def tell(text: str) -> None:
    """Print a message to stderr."""
    print(text, file=sys.stderr, flush=True)


# --- environments ----------------------------------------------------------------------------------------------------


class Environments:
    """Virtual environments and programs below one directory.

    Attributes:
        path: the PATH that contains the programs.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.path = f"{os.environ['PATH']}:{directory / 'programs' / 'bin'}"

    def prepare(self, name: str) -> Path | None:
        """Install what a system needs, and return the path of its Python.

        If something cannot be installed, print a message and return None.
        """
        peer = PEERS[name]
        missing = [program for program in peer.programs if shutil.which(program, path=self.path) is None]
        if missing and not self._install_programs(peer.conda):
            tell(
                f"{name} is left out: {' and '.join(missing)} not found on PATH, and no micromamba to install it"
            )
            return None
        if not peer.packages:
            return Path(sys.executable)
        return self._make_environment(name, peer.packages)

    def _install_programs(self, package: str) -> bool:
        micromamba = shutil.which("micromamba")
        if micromamba is None:
            return False
        tell(f"installing {package} with micromamba ...")
        prefix = self._directory / "programs"
        verb = "install" if prefix.exists() else "create"
        words = (micromamba, verb, "-y", "-q", "-p", str(prefix), "--override-channels", "-c", "conda-forge")
        return subprocess.run((*words, package), stdout=subprocess.DEVNULL, check=False).returncode == 0

    def _make_environment(self, name: str, packages: Sequence[str]) -> Path | None:
        directory = self._directory / "-".join(packages)
        python = directory / "bin" / "python"
        complete = directory / "complete"
        if complete.exists():
            return python
        tell(f"installing {' '.join(packages)} with pip ...")
        venv.create(directory, clear=True, with_pip=True)
        pip = (str(python), "-m", "pip", "install", "-qq", "--disable-pip-version-check", *packages)
        if subprocess.run(pip, check=False).returncode:
            tell(f"{name} is left out: pip could not install {' '.join(packages)}")
            return None
        complete.touch()
        return python


# --- rounds ----------------------------------------------------------------------------------------------------------


def compare(pythons: dict[str, Path], rounds: int, path: str) -> dict[str, list[dict[str, Any]]]:
    """Measure all systems in turn. Return the figures of each round, by system."""
    figures: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    names = list(pythons)
    for number in range(rounds):
        # Begin each round with another system, so that no system is always measured first.
        for name in names[number % len(names) :] + names[: number % len(names)]:
            began_s = time.monotonic()
            found = measure(name, pythons[name], path)
            took = f"round {number + 1} of {rounds}, {name}: {time.monotonic() - began_s:.0f} s"
            if found is None:
                tell(f"{took}, FAILED")
                continue
            shown = {key: round(value, 1) for key, value in found.items() if isinstance(value, float)}
            tell(f"{took}  {shown}")
            figures[name].append(found)
    return {name: figures[name] for name in names if figures[name]}


def measure(name: str, python: Path, path: str) -> dict[str, Any] | None:
    """Measure a system once, and end all processes that it leaves. Return its figures, or None if it failed."""
    with tempfile.TemporaryDirectory(prefix="bench-") as home, marked() as mark:
        environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith("RAFTCTL_")},
            "PATH": path,
            "PYTHONPATH": str(ROOT),
            "HOME": home,
            "XDG_STATE_HOME": home,
            MARK: mark,
        }
        command = (str(python), "-m", "scripts._bench.systems", name)
        with open(Path(home, "errors"), "w+", encoding="utf-8") as errors:
            try:
                ran = subprocess.run(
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
                tell("\n".join([str(error), *errors.read().splitlines()[-20:]]))
                return None
        figures: dict[str, Any] = json.loads(ran.stdout.splitlines()[-1])
        return figures


@contextmanager
def marked() -> Iterator[str]:
    """Yield a random value for the environment variable `MARK`. In the end, stop all processes that have this value."""
    mark = uuid.uuid4().hex
    try:
        yield mark
    finally:
        for number in (signal.SIGTERM, signal.SIGKILL):
            wait_gone([one for one in marked_with(MARK, [mark]) if send_signal(one, number)], 5.0)


# --- the machine -----------------------------------------------------------------------------------------------------


def describe_machine() -> dict[str, str]:
    """Return the properties of this machine that the figures depend on, for the report."""
    model = next(
        (line.partition(":")[2].strip() for line in _lines("/proc/cpuinfo") if line.startswith("model name")),
        platform.machine(),
    )
    total_kib = next(int(line.split()[1]) for line in _lines("/proc/meminfo") if line.startswith("MemTotal"))
    times_ms = fsync_times_ms()
    return {
        "Date": datetime.now(UTC).strftime("%-d %B %Y"),
        "Processor": f"{os.cpu_count()} cores, {model}",
        "Memory": f"{total_kib / 2**20:.0f} GiB",
        "Disk": f"a write of 4 KiB with fsync takes {percentile(times_ms, 50):.2f} ms "
        f"(p99 {percentile(times_ms, 99):.1f} ms)",
        "Load before": f"{os.getloadavg()[0]:.1f} runnable processes",
        "System": f"Linux {platform.release().partition('-')[0]}, Python {platform.python_version()}",
    }


def _lines(path: str) -> list[str]:
    return Path(path).read_text(encoding="utf-8").splitlines()


def fsync_times_ms() -> list[float]:
    """Write blocks to a temporary file, and return how long each block took with its fdatasync.

    The compared systems store their data in the same directory for temporary files.
    """
    times_ms = []
    block = b"x" * 4096
    with tempfile.TemporaryFile(buffering=0) as file:
        # Fill the file in advance, as databases do. The measured writes then change no metadata of the file.
        file.write(block * FSYNCS)
        os.fsync(file.fileno())
        file.seek(0)
        for _ in range(FSYNCS):
            began_s = time.monotonic()
            file.write(block)
            os.fdatasync(file.fileno())
            times_ms.append(1000 * (time.monotonic() - began_s))
    return times_ms
