"""A multi-host style deployment from join files: bootstrap, restart and disk loss."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from raftd.security.join_file import read
from tests.support.ports import free_port, free_ports
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster, wait_for_log
from tests.support.waiting import wait_until

Start = Callable[..., tuple["subprocess.Popen[bytes]", Path]]


@pytest.fixture
def farm(home: Path) -> ProcessCluster:
    """Runs commands in the directory that holds the join files."""
    return ProcessCluster("farm", home)


def prepare(farm: ProcessCluster, size: int) -> None:
    """Write the join files of a new cluster. No member is started."""
    farm.run("cluster", "prepare", "farm", *(f"127.0.0.1:{port}" for port in free_ports(size)))


def wait_until_ready(farm: ProcessCluster, file: str) -> None:
    def is_ready() -> bool:
        return farm.run("--join-file", file, "status", "--check", code=None).code == 0

    wait_until(is_ready, 60, "all nodes are ready")


@pytest.fixture
def start(farm: ProcessCluster) -> Iterator[Start]:
    """Yield a function that starts a node from its join file and returns the process and its output file."""
    started: list[subprocess.Popen[bytes]] = []

    def run(name: str, *options: str) -> tuple[subprocess.Popen[bytes], Path]:
        said = farm.home / f"{name}-{len(started)}.log"
        with said.open("wb") as file:
            words = [sys.executable, "-m", "raftd", "run", "--join-file", f"{name}.join", *options]
            started.append(
                subprocess.Popen(
                    words,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                    cwd=farm.home,
                    env=farm.environment,
                )
            )
        return started[-1], said

    yield run
    for process in started:
        process.terminate()
    for process in started:
        process.wait(COMMAND_TIMEOUT_S)


def test_a_cluster_starts_from_join_files_and_never_forgets_a_vote(
    farm: ProcessCluster, start: Start
) -> None:
    def stores() -> dict[str, Path]:
        return {path.parent.name: path.parent for path in farm.home.glob("raftd/farm-*/*/identity.json")}

    prepare(farm, 3)
    # Two members are a majority, but the first start waits for the third, also after a restart.
    start("n2")
    waiting, said = start("n1")
    wait_for_log(said, "blocked until all members are up: n3: ")
    waiting.kill()
    waiting.wait(COMMAND_TIMEOUT_S)
    first, said = start("n1")
    wait_for_log(said, "blocked until all members are up: n3: ")
    assert not stores()
    status = ("--join-file", "n1.join", "status")
    wait_until(
        lambda: "; missing: n3\ntry: start n3" in farm.run(*status, code=ExitCode.UNAVAILABLE).stderr,
        COMMAND_TIMEOUT_S,
        "the status names the missing member",
    )

    start("n3")
    wait_until_ready(farm, "n1.join")
    assert farm.run(*status).stdout.splitlines()[1].split()[0] == "farm"
    assert stores().keys() == {"n1", "n2", "n3"}
    # The members allow all kinds of tasks.
    farm.run("--join-file", "n1.join", "submit", "shell", "--wait", "--", "true")

    # The same command starts a member again. A renewal of the signing key waits for it.
    first.terminate()
    first.wait(COMMAND_TIMEOUT_S)
    renew = ("--join-file", "n2.join", "cluster", "rotate-key")
    timed_out = farm.run(*renew, "--timeout", "2s", code=ExitCode.WAIT_TIMED_OUT)
    assert "raftctl node remove n1" in timed_out.stderr
    assert "raftctl --join-file n2.join" in timed_out.stderr
    again, said = start("n1")
    wait_for_log(said, "incarnation 2) serving on")
    farm.run(*renew)
    keys = {read(farm.home / f"{name}.join").signing_key for name in ("n1", "n2", "n3")}
    assert [key.count("BEGIN PRIVATE KEY") for key in keys] == [1]

    # If its disk is lost, the same command must not create an empty store that does not know the member's votes.
    again.kill()
    again.wait(COMMAND_TIMEOUT_S)
    shutil.rmtree(stores()["n1"])
    refused, said = start("n1")
    assert refused.wait(COMMAND_TIMEOUT_S) == 3
    assert "has seen incarnation " in said.read_text()
    assert "raftctl node replace n1" in said.read_text()
    assert stores().keys() == {"n2", "n3"}

    # It comes back under its name as another store. A member that is up is not replaced.
    old_id, replace = read(farm.home / "n1.join").store_id, ("--join-file", "n2.join", "node", "replace")
    farm.run(*replace, "n3", "n3", code=ExitCode.REJECTED)
    farm.run("--join-file", "n2.join", "cluster", "wait", "--for", "leader")
    with ThreadPoolExecutor(1) as pool:
        replacing = pool.submit(farm.json, *replace, "n1", "n1")
        wait_until(lambda: read(farm.home / "n1.join").address, COMMAND_TIMEOUT_S, "the file is replaced")
        start("n1")
        added = replacing.result()
    assert sorted(added["voters"]) == ["n1", "n2", "n3"]
    assert int(added["store_id"], 16) != old_id


def test_workers_and_persons_join_by_invitation(farm: ProcessCluster, start: Start) -> None:
    prepare(farm, 1)
    start("n1")
    wait_until_ready(farm, "n1.join")
    member = ("--join-file", "n1.join", "cluster")
    farm.run(*member, "invite", "gpu", "--role", "worker", "--expires", "1d", "--allow", "none")
    farm.run(*member, "invite", "anna", "--role", "operator")
    assert [row["name"] for row in farm.json(*member, "invitations")] == ["gpu", "anna"]

    options = ("--name", "w1", "--listen", f"127.0.0.1:{free_port()}")
    worker, said = start("gpu", *options)
    wait_for_log(said, "incarnation 1) serving on")
    person = ("--join-file", "anna.join")
    wait_until(lambda: "w1" in farm.run(*person, "node", "list", "-o", "name").stdout, 60, "w1 has joined")
    # This also asks the worker. Members pass the question on, because persons send their tokens only to members.
    wait_until_ready(farm, "anna.join")

    farm.run(*member, "revoke", "anna")
    assert "expired or was revoked" in farm.run(*person, "status", code=1).stderr

    # The worker finishes its task. Then it ends with a code at which systemd does not restart it.
    farm.run(*member[:2], "node", "cordon", "n1")
    farm.run(*member[:2], "submit", "sleep", "5")
    wait_until(lambda: farm.json(*member[:2], "task", "info", "t1")["state"] == "running", 60, "t1 runs")
    farm.run(*member, "revoke", "gpu")
    farm.run(*member[:2], "wait", "t1")
    assert worker.wait(COMMAND_TIMEOUT_S) == 3
    for words in (options, ("--name", "w2", "--listen", f"127.0.0.1:{free_port()}")):
        refused, said = start("gpu", *words)
        assert refused.wait(COMMAND_TIMEOUT_S) == 3
        assert "expired or was revoked" in said.read_text()

    # With a new invitation, it keeps its store.
    farm.run(*member, "invite", "gpu", "--role", "worker", "--force")
    _, said = start("gpu", *options)
    wait_for_log(said, "serving on")
    wait_until(lambda: "w1" in farm.run(*member[:2], "node", "list", "-o", "name").stdout, 60, "w1 is back")
