"""Which environment variables persist between calls, and which calls share a process.

The cluster has one slot, so calls that may share a process do. Each program checks its results itself.
"""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.sdk_programs import DEADLINE_S, remote_environment

SETTINGS = """
import os
os.environ.setdefault("DATABASE", "default")
os.environ["MODE"] = "imported"
os.environ.pop("LC_PAPER", None)

def read(*names):
    return [os.getenv(name) for name in names]
"""

PRELUDE = """
import os, subprocess
from raftctl import Client, RaftExecutor

def assign(name, value):
    os.environ[name] = value
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.up(1, "--slots=1")
        yield cluster


def run(cluster: ProcessCluster, directory: Path, program: str, *, is_local: bool = True) -> None:
    (directory / "settings.py").write_text(SETTINGS)
    (directory / "program.py").write_text(PRELUDE + program)
    env = cluster.environment if is_local else remote_environment(cluster, directory)
    subprocess.run([sys.executable, "program.py"], cwd=directory, env=env, timeout=DEADLINE_S, check=True)


LAZY_IMPORT = """
def import_lazily():
    assign("BEFORE", "call")
    import settings
    assign("AFTER", "call")

os.environ["LC_PAPER"] = "C"
with Client() as client:
    caller = client.with_options(env={"MODE": "explicit"})
    caller.call(import_lazily).result()
    values = [caller.call(os.getenv, name).result() for name in ("DATABASE", "MODE", "LC_PAPER", "BEFORE", "AFTER")]
    assert values == ["default", "explicit", None, None, None], values
    assert caller.call(subprocess.getoutput, "echo $DATABASE").result() == "default"
"""


def test_shared_process_keeps_only_what_imports_set(cluster: ProcessCluster, tmp_path: Path) -> None:
    run(cluster, tmp_path, LAZY_IMPORT)


REMOTE_IMPORT = """
import settings

with Client() as client:
    caller = client.with_options(env={"MODE": "explicit"})
    for _ in range(2):
        assert caller.call(settings.read, "DATABASE", "MODE").result() == ["default", "explicit"]
"""


def test_first_and_later_remote_calls_see_same_variables(cluster: ProcessCluster, tmp_path: Path) -> None:
    run(cluster, tmp_path, REMOTE_IMPORT, is_local=False)


CLIENT_CHANGES = """
import settings

with Client() as client:
    client.call(settings.read).result()
os.environ["MODE"] = "client"
del os.environ["DATABASE"]
with RaftExecutor() as executor:
    for _ in range(2):
        assert executor.submit(settings.read, "DATABASE", "MODE").result() == [None, "client"]
"""


def test_repeated_import_does_not_undo_client_changes(cluster: ProcessCluster, tmp_path: Path) -> None:
    run(cluster, tmp_path, CLIENT_CHANGES)


OWN_PROCESSES = """
import locale

def initialize():
    os.environ.update(DEVICE="initializer", MODE="initializer")

os.environ.update(LEVEL="a", PROXY="client")
with RaftExecutor(initializer=initialize, env={"MODE": "explicit"}) as executor:
    def call(*args):
        return executor.submit(*args).result()

    assert call(os.getenv, "MODE") == "explicit"
    for name in ("LEVEL", "NEW", "MODE", "RAFTD_NODE", "RAFTCTL_ADDRESS"):
        call(assign, name, "call")
        assert (call(os.getenv, name) == "call") == (name in ("LEVEL", "NEW")), name
    call(lambda: os.environ.pop("PROXY"))
    assert call(os.getenv, "PROXY") is None

    encoding = call(locale.getencoding)
    call(assign, "LC_ALL", "C")  # only for subprocesses
    assert call(locale.getencoding) == encoding

    for value in "ba":
        os.environ.update(LEVEL=value, DEVICE=value)
        values = list(executor.map(os.getenv, ["LEVEL", "NEW", "DEVICE"]))
        assert values == [value, "call", "initializer"], values
"""


def test_executor_process_keeps_what_calls_set(cluster: ProcessCluster, tmp_path: Path) -> None:
    run(cluster, tmp_path, OWN_PROCESSES)


SHARING = """
def connect():
    return vars(os).setdefault("cached_database", os.getenv("DATABASE"))

def connect_nested():
    with Client() as client:
        return client.call(connect).result()

with Client() as client:
    for name in "ab":
        caller = client.with_options(env={"DATABASE": name})
        assert caller.call(connect).result() == name
        assert client.future(caller.enqueue(connect).task_id).result() == name
        assert caller.call(connect_nested).result() == name
"""


def test_cached_state_does_not_reach_calls_with_another_env(cluster: ProcessCluster, tmp_path: Path) -> None:
    run(cluster, tmp_path, SHARING)
