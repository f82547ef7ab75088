"""Two client programs: the first submits a named ``map``, and the second collects its results."""

from tests.support.process_cluster import ProcessCluster
from tests.support.sdk_programs import DEADLINE_S
from tests.support.waiting import wait_until

_COMMON = """
import dataclasses, os
from raftctl import Client

@dataclasses.dataclass
class Square:
    area: int
"""
SUBMIT_PROGRAM = f"""{_COMMON}
def square(x):
    if x >= 12:
        os.system("until [ -e gate ]; do sleep 0.1; done")
    return Square(x * x)

with Client(max_in_flight=2) as client:
    client.gather(client.with_options(name="vec").map(square, range(20), chunksize=3), progress=True)
"""
COLLECT_PROGRAM = f"""{_COMMON}
with Client() as client:
    futures = client.futures("vec")
    open("gate", "w").close()
    assert client.gather(futures, progress=True) == [Square(x * x) for x in range(20)]
"""


def wait_for_gate(cluster: ProcessCluster) -> None:
    """Wait until the first calls have finished, and the next ones are blocked until `COLLECT_PROGRAM` runs."""

    def counts() -> list[tuple[str, int, int]]:
        return [(job["task"], job["succeeded"], job["running"]) for job in cluster.status()["jobs"]]

    wait_until(lambda: counts() == [("vec", 4, 2)], DEADLINE_S, "status shows the job")
