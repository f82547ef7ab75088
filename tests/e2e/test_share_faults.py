"""Each change to a shared directory is applied exactly once, although nodes die."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.process_cluster import ClusterFactory
from tests.support.sdk_programs import DEADLINE_S, remote_environment
from tests.support.waiting import wait_until

COUNT = 60

PROGRAM = f"""
import subprocess, sys
from pathlib import Path
from raftctl import RaftExecutor, checkpoint

def wait_for_gate():
    subprocess.run(["sh", "-c", 'until test -e "$0"; do sleep 0.1; done', sys.argv[1]], check=True)

def edit(number):
    path = Path("data", str(number))
    path.write_text(path.read_text() + "!")
    with open("log", "a") as log:
        print(number, file=log)
    if number > 5:
        wait_for_gate()

def count():
    for step in range(checkpoint.restore(0), 4):
        with open("steps", "a") as steps:
            print(step, file=steps)
        if step == 2:
            Path(sys.argv[1] + ".saved").touch()
            wait_for_gate()
        checkpoint.save(step + 1)

with RaftExecutor(share="data") as executor:
    counting = executor.submit(count)
    for future in [counting, *(executor.submit(edit, number) for number in range({COUNT}))]:
        future.result()
"""


def test_changes_apply_once_when_a_calls_node_and_the_leader_die(
    make_cluster: ClusterFactory, tmp_path: Path
) -> None:
    cluster = make_cluster(3, "--slots", "1", default_timers=True)
    directory, gate = tmp_path / "program", tmp_path / "gate"
    (directory / "data").mkdir(parents=True)
    for number in range(COUNT):
        (directory / "data" / str(number)).write_text("text")
    command, environment = [sys.executable, "-c", PROGRAM, str(gate)], remote_environment(cluster, tmp_path)
    with subprocess.Popen(command, cwd=directory, env=environment) as program:
        try:
            wait_until(
                lambda: gate.with_suffix(".saved").exists() and (directory / "log").exists(),
                DEADLINE_S,
                "a checkpoint and an edit",
            )
            node = cluster.task("t1")["attempts"][-1]["node"]
            os.kill(cluster.pid(node), signal.SIGKILL)
            cluster.run("node", "start", node)
            os.kill(cluster.pid(cluster.leader()), signal.SIGKILL)
            gate.touch()
            assert program.wait(DEADLINE_S) == 0
        finally:
            program.kill()
    assert {path.read_text() for path in (directory / "data").iterdir()} == {"text!"}
    assert sorted(map(int, (directory / "log").read_text().split())) == list(range(COUNT))
    assert (directory / "steps").read_text().split() == ["0", "1", "2", "3"]
