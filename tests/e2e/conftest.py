"""Fixtures with real clusters: raftctl and raftd run as processes, in a separate state directory for each test.

A test uses the `cluster` fixture and then works by command line, like a user. Clusters are always taken down after the
test, which fails if one of their processes is left.
"""

import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftctl.discovery.endpoints import Endpoints
from raftctl.discovery.process import ProcessIdentity, find_by_marker, send_signal, wait_for_exit
from raftd.security import join_file
from raftd.security.tls import TlsConfig
from tests.support import wait_until
from tests.support.forkserver import run_command

ROOT = Path(__file__).parent.parent.parent
COMMAND_TIMEOUT_S = 180.0
LOG_LINES = 25

PATIENT = "election_ticks = 40\nheartbeat_ticks = 8\n"
"""Settings for tests that need a stable leader, or that use an isolated leader before it steps down.

A busy machine can delay a process for a second, which causes an election if the election timeout is shorter.
"""

_failed = pytest.StashKey[bool]()


@dataclasses.dataclass(frozen=True)
class Outcome:
    """Result of a command."""

    arguments: tuple[str, ...]
    code: int
    stdout: str
    stderr: str

    def json(self) -> Any:
        """Return stdout, which must be one JSON value."""
        return json.loads(self.stdout)

    def __str__(self) -> str:
        return f"raftctl {' '.join(self.arguments)}: exit code {self.code}\n{self.stdout}\n{self.stderr}"


@dataclasses.dataclass(frozen=True)
class ProcessCluster:
    """A local cluster that a test controls with ``raftctl`` commands.

    Attributes:
        extra_path: directories in which its nodes find task kinds other than raftd's own.
    """

    name: str
    home: Path
    extra_path: tuple[Path, ...] = ()

    @property
    def directory(self) -> Path:
        """The cluster's directory."""
        return self.home / "raftctl" / self.name

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables for raftctl commands on this cluster."""
        kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAFTCTL_", "RAFTD_"))}
        return {
            **kept,
            "XDG_STATE_HOME": str(self.home),
            "XDG_CONFIG_HOME": str(self.home),
            "RAFTCTL_CLUSTER": self.name,
            "PYTHONPATH": os.pathsep.join(map(str, (ROOT, *self.extra_path))),
            "NO_COLOR": "1",
            "RAFTD_SLOTS": "1",  # for nodes that a test starts itself; they would have a slot for each core
        }

    @property
    def join_file(self) -> Path:
        """The join file of one of its members."""
        return min(self.directory.glob("n*.join"))

    @property
    def token(self) -> str:
        """The token of the cluster."""
        return join_file.read(self.join_file).token

    def endpoints(self, *addresses: str) -> Endpoints:
        """Return how a client on another machine reaches these nodes; by default all that ``node list`` shows."""
        own = join_file.read(self.join_file)
        nodes = [("", one) for one in addresses] or [
            (name, row["address"]) for name, row in self.nodes().items()
        ]
        return Endpoints(tuple(nodes), own.token, own.signing_certificates, self.name)

    def encryption(self) -> TlsConfig:
        """Return what a gRPC channel to a member needs."""
        return TlsConfig(join_file.read(self.join_file).signing_certificates.encode())

    def run(self, *arguments: str, code: int | None = 0, stdin: str = "") -> Outcome:
        """Run a command to its end and check its exit code (None: any)."""
        outcome = Outcome(
            arguments,
            *run_command(
                arguments,
                stdin=stdin,
                cwd=self.home,
                environment=self.environment,
                timeout_s=COMMAND_TIMEOUT_S,
            ),
        )
        assert code is None or outcome.code == code, f"expected exit code {code}\n{outcome}"
        assert "Traceback" not in outcome.stderr, outcome
        return outcome

    def start(self, *arguments: str) -> "subprocess.Popen[str]":
        """Start a command in the background, in its own process; the caller must end it."""
        return subprocess.Popen(
            [sys.executable, "-m", "raftctl", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=self.home,
            env=self.environment,
        )

    def json(self, *arguments: str, code: int | None = 0) -> Any:
        """Return the value that a command prints with ``-o json``."""
        return self.run(*arguments, "-o", "json", code=code).json()

    def status(self, *arguments: str) -> dict[str, Any]:
        """Return the output of ``status -o json``."""
        found: dict[str, Any] = self.json("status", *arguments)
        return found

    def nodes(self) -> dict[str, dict[str, Any]]:
        """Return the output of ``node list -o json``, by name."""
        return {row["id"]: row for row in self.json("node", "list")}

    def task(self, task_id: str, *options: str) -> dict[str, Any]:
        """Return the output of ``task info -o json``."""
        found: dict[str, Any] = self.json("task", "info", task_id, *options)
        return found

    def tasks(self, *options: str) -> list[dict[str, Any]]:
        """Return the output of ``task list -o json``."""
        found: list[dict[str, Any]] = self.json("task", "list", *options)
        return found

    def of_raft(self) -> dict[str, dict[str, Any]]:
        """Return the output of ``raft status -o json``: the Raft state of each node that answers, by name."""
        return {node["id"]: node for node in self.json("raft", "status", "--timeout", "20s")["nodes"]}

    def submit(self, *words: str) -> str:
        """Submit a task or job and return its id."""
        return self.run("submit", "-q", *words).stdout.strip()

    def wait_running(self, task_id: str) -> dict[str, Any]:
        """Wait until the task runs, and return its attempt."""

        def running() -> dict[str, Any] | None:
            task = self.task(task_id)
            attempt: dict[str, Any] | None = task["attempts"][-1] if task["state"] == "running" else None
            return attempt

        return wait_until(running, 30, f"{task_id} runs") or {}

    def leader(self, timeout_s: float = 30.0) -> str:
        """Wait until a majority follows a leader, and return its name."""

        def known() -> str | None:
            asked = self.run("status", "--timeout", "1s", "-o", "json", code=None)
            found: dict[str, Any] = asked.json() if asked.code == 0 else {"stale": True}
            return None if found["stale"] else found["leader"]

        return wait_until(known, timeout_s, "a leader") or ""

    def pid(self, node: str) -> int:
        """Return the pid of a running node."""
        pid: int = json.loads((self.directory / node / "pid.json").read_text())["pid"]
        return pid

    def process(self, node: str) -> ProcessIdentity | None:
        """Return the process of a node, which may have ended. Return None if a command has stopped the node."""
        file = self.directory / node / "pid.json"
        found = json.loads(file.read_text()) if file.exists() else None
        return None if found is None else ProcessIdentity(found["pid"], found["started"])

    def processes(self) -> tuple[ProcessIdentity, ...]:
        """Return all running processes of the cluster: its nodes, and everything that they have started (Linux)."""
        return find_by_marker("XDG_STATE_HOME", [str(self.home)])


ClusterFactory = Callable[..., ProcessCluster]


def shell(body: str) -> tuple[str, ...]:
    """Return the arguments that submit a shell script. They must be the last ones, after all options."""
    return ("shell", "--", "sh", "-c", body)


@contextlib.contextmanager
def new_home() -> Iterator[Path]:
    """Create a separate state directory, and take down its clusters at the end."""
    with tempfile.TemporaryDirectory(prefix="raftctl-") as made:
        try:
            yield Path(made)
        finally:
            take_down(Path(made))


@pytest.fixture
def home() -> Iterator[Path]:
    """The state directory of a test."""
    with new_home() as made:
        yield made


@pytest.fixture
def cluster(request: pytest.FixtureRequest, home: Path) -> Iterator[ClusterFactory]:
    """Creates clusters: ``cluster()`` has three nodes, ``cluster(5, "--slots", "2")`` five, ``cluster(0)`` none yet."""

    def make(
        size: int = 3, *options: str, name: str = "test", extra_path: tuple[Path, ...] = ()
    ) -> ProcessCluster:
        made = ProcessCluster(name, home, extra_path)
        if size:
            made.run("cluster", "up", "-n", str(size), *options)
        return made

    yield make
    if request.node.stash.get(_failed, False):
        show_logs(home)


@pytest.fixture
def patient(tmp_path: Path) -> tuple[str, str]:
    """The arguments that start a cluster with the settings PATIENT."""
    file = tmp_path / "patient.toml"
    file.write_text(PATIENT)
    return "--config", str(file)


@contextlib.contextmanager
def patient_cluster(size: int) -> Iterator[ProcessCluster]:
    """A cluster with a long election timeout (``PATIENT``), for the tests of one file."""
    with new_home() as home:
        (home / "patient.toml").write_text(PATIENT)
        made = ProcessCluster("test", home)
        made.run("cluster", "up", "-n", str(size), "--config", str(home / "patient.toml"))
        yield made


@contextlib.contextmanager
def plain_cluster(size: int) -> Iterator[ProcessCluster]:
    """A cluster with the default settings, for the tests of one file.

    Each file starts its own nodes. That takes less CPU time than keeping an idle cluster until the last test.
    """
    with new_home() as home:
        made = ProcessCluster("test", home)
        made.run("cluster", "up", "-n", str(size))
        yield made


@pytest.fixture(scope="module")
def shared_five() -> Iterator[ProcessCluster]:
    """Five nodes for all tests of one file. Tests use them through `five`, which restores them after each test."""
    with plain_cluster(5) as made:
        yield made


@pytest.fixture
def five(request: pytest.FixtureRequest, shared_five: ProcessCluster) -> Iterator[ProcessCluster]:
    """Five running, idle nodes; they are restored after the test."""
    yield from lend(request, shared_five)


@pytest.fixture(scope="module")
def shared_pair() -> Iterator[ProcessCluster]:
    """Two nodes for all tests of one file. With more slots, each program would start more interpreters."""
    with plain_cluster(2) as made:
        yield made


@pytest.fixture
def pair(request: pytest.FixtureRequest, shared_pair: ProcessCluster) -> Iterator[ProcessCluster]:
    """Two running, idle nodes; they are restored after the test."""
    yield from lend(request, shared_pair)


def lend(request: pytest.FixtureRequest, shared: ProcessCluster) -> Iterator[ProcessCluster]:
    """Give a shared cluster to one test; afterwards heal it, start its nodes and cancel its tasks."""
    yield shared
    if request.node.stash.get(_failed, False):
        show_logs(shared.home)
    nodes = shared.nodes()
    if any(node["process"] == "paused" for node in nodes.values()):
        shared.run("node", "resume", *nodes, code=None)
    if (shared.directory / "cuts.json").exists():
        shared.run("heal")
    if any(node["process"] not in ("running", "paused") for node in nodes.values()):
        shared.run("cluster", "start")
    left = shared.tasks("--state", "pending", "--state", "running")
    if left:
        shared.run("task", "cancel", *(task["task_id"] for task in left), code=None)
    shared.run("cluster", "wait", "--for", "healthy", "--timeout", "60s")
    if left:
        shared.run("cluster", "wait", "--for", "idle", "--timeout", "60s")


def take_down(home: Path) -> None:
    """Take down every cluster of a state directory; fail if one of their processes is left."""
    any_cluster = ProcessCluster("test", home)
    down = any_cluster.run("cluster", "down", "--all", "--purge", code=None)
    left = wait_for_exit(any_cluster.processes(), 5)
    for identity in left:
        send_signal(identity, signal.SIGKILL)
    assert down.code == 0, down
    assert not left, f"processes outlived their cluster: {[_named(one) for one in left]}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Record that a test failed, so that its nodes' logs are printed before they are deleted."""
    report = yield
    if report.when == "call" and report.failed:
        item.stash[_failed] = True
    return report


def _named(identity: ProcessIdentity) -> str:
    command = Path(f"/proc/{identity.pid}/cmdline")
    return f"{identity.pid} {command.read_bytes() if command.exists() else b''!r}"


def show_logs(home: Path) -> None:
    """Print the end of every log, for the report of a failure."""
    for log in sorted(home.glob("raftctl/*/*/*.log")):
        lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
        print(f"--- {log.relative_to(home)}", *lines, sep="\n")


RunByHand = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def by_hand() -> Iterator[RunByHand]:
    """Starts a member without raftctl, with its output in a file, and stops it after the test."""
    started = []

    def run(cluster: ProcessCluster, data: Path, said: Path, address: str) -> "subprocess.Popen[bytes]":
        own, file = join_file.read(cluster.join_file), said.with_suffix(".join")
        name = json.loads((data / "identity.json").read_text())["name"]
        join_file.write(file, own.for_new_member(name, address, own.members), replace=True)
        words = ["run", f"--join-file={file}", f"--data-dir={data}", "--one-machine"]
        with said.open("wb") as output:
            one = subprocess.Popen(
                [sys.executable, "-m", "raftd", *words],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=cluster.home,
                env=cluster.environment,
            )
        started.append(one)
        return one

    yield run
    for one in started:
        one.terminate()
        one.wait(COMMAND_TIMEOUT_S)


def says(file: Path, words: str) -> None:
    """Wait until a log contains this text."""
    wait_until(lambda: file.exists() and words in file.read_text(), 30, f"{file.name} contains {words!r}")
