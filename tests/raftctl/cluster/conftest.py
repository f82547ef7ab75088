"""A launcher with fake nodes: real processes and files, but no gRPC."""

import dataclasses
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftctl.client.errors import NoLeader
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.nodes import NodeView
from raftctl.cluster.spawn import RaftdCommand
from raftctl.discovery.cluster_files import ClusterDirectory, NodeRecord, cluster_names
from raftctl.discovery.process import LINUX, ProcessIdentity, identify, is_alive, send_signal, wait_gone
from raftd.errors import RaftdError
from tests.support import wait_until

Started = Callable[[], dict[str, ProcessIdentity]]
"""The fixture `started`: returns the running nodes by name."""

FAKE = (sys.executable, "-S", str(Path(__file__).with_name("fake_raftd.py")))


@dataclasses.dataclass
class FakeProbe:
    """A `NodeProbe` that reads what the fake nodes wrote.

    The first node is the leader unless the test chooses another.
    """

    directory: ClusterDirectory
    leader: str = "n1"
    cut_off: frozenset[str] = frozenset()

    def view(self, node: NodeRecord, timeout_s: float) -> NodeView | None:
        try:
            found = json.loads((self.directory.node(node.name) / "view.json").read_text())
        except (FileNotFoundError, ValueError):
            return None
        lost = node.name in self.cut_off
        role = "leader" if node.name == self.leader else "follower"
        leader = "" if lost else self.leader
        return NodeView(node.name, "candidate" if lost else role, leader, 3, 7, 7, True, found["pid"])

    def invite_workers(self, timeout_s: float) -> str:
        return "invited"

    def why_no_leader(self) -> RaftdError:
        return NoLeader("nobody leads", "raftctl heal")

    def is_cut_off(self, node: NodeRecord) -> bool:
        return node.name in self.cut_off


@pytest.fixture
def launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Launcher]:
    """Return a launcher for cluster `c` in a temporary directory. Its processes are stopped after the test."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))  # `cluster use` writes there
    directory = ClusterDirectory("c")
    made = Launcher(directory, FakeProbe(directory), RaftdCommand(FAKE), lock_timeout_s=0.5)
    yield made
    left = [
        one
        for name in cluster_names()
        for one in ClusterDirectory(name).processes().values()
        if is_alive(one)
    ]
    for identity in left:
        send_signal(identity, 9)
    wait_gone(left, 10)


@pytest.fixture
def started(launcher: Launcher) -> Started:
    """Return a function that returns the running nodes by name."""
    return lambda: launcher.running(launcher.directory.require())


@contextmanager
def half_ended_process() -> Iterator[ProcessIdentity]:
    """Yield a process whose main thread has ended, while another thread still runs until it is killed.

    A node that was killed is in this state for a moment.
    """
    main_thread_ends = (
        "import ctypes, threading, time\n"
        "threading.Thread(target=time.sleep, args=(600,)).start()\n"
        "ctypes.CDLL(None).pthread_exit(None)\n"
    )
    with subprocess.Popen([sys.executable, "-c", main_thread_ends]) as child:
        try:
            if LINUX:
                stat = Path(f"/proc/{child.pid}/stat")
                wait_until(lambda: ") Z " in stat.read_text(), 20, "the end of the main thread")
            found = identify(child.pid)
            assert found is not None
            yield found
        finally:
            child.kill()
