"""A named ``map`` on a real cluster survives its program and the leader."""

import subprocess
import sys

from tests.e2e.conftest import ClusterFactory, ProcessCluster
from tests.e2e.test_sdk import DEADLINE_S, python
from tests.support import wait_until

_COMMON = """
import dataclasses, os
from raftctl import Client, RaftExecutor

@dataclasses.dataclass
class Square:
    area: int
"""
FIRST = f"""{_COMMON}
def square(x):
    if x >= 4:
        os.system("until [ -e gate ]; do sleep 0.1; done")
    return Square(x * x)

list(RaftExecutor(2, name="vec").map(square, range(20), progress=True))
"""
SECOND = f"""{_COMMON}
with Client() as client:
    futures = client.futures("vec")
    open("gate", "w").close()
    assert client.gather(futures, progress=True) == [Square(x * x) for x in range(20)]
"""


def wait_for_gate(made: ProcessCluster) -> None:
    """Wait until the first calls of `FIRST` have ended, and the next ones wait for `SECOND`."""

    def counts() -> list[tuple[str, int, int]]:
        return [(job["task"], job["succeeded"], job["running"]) for job in made.status()["jobs"]]

    wait_until(lambda: counts() == [("vec", 4, 2)], DEADLINE_S, "status shows the job")


def test_a_new_program_gets_all_results(cluster: ClusterFactory) -> None:
    made = cluster(3)
    with subprocess.Popen([sys.executable, "-c", FIRST], cwd=made.home, env=made.environment) as program:
        try:
            wait_for_gate(made)
        finally:
            program.kill()
    made.run("kill", made.leader())
    python(made, "-c", SECOND)
    assert len(made.tasks()) == 20
