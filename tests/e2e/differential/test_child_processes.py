"""The children of successful calls get the grace period when their executor shuts down."""

from pathlib import Path

from raftd.slot.system.proc_table import is_running, process_id
from tests.e2e.differential.start_methods import CLUSTER, run_program
from tests.support.process_cluster import ProcessCluster, new_home

PROGRAM = """
import atexit, gzip, logging, subprocess
from multiprocessing import resource_tracker
from pathlib import Path
logging.basicConfig(stream=sys.stdout)
def start(barrier):
    global FILE
    node = os.environ["RAFTD_NODE"]
    barrier.wait()  # so that each node runs one call
    resource_tracker.ensure_running()
    FILE = gzip.open(f"{node}.gz", "wt")  # only Python's finalization completes it
    FILE.write("rows")
    atexit.register(Path(f"{node}.exiting").touch)
    subprocess.Popen(f"until [ -e {node}.exiting ]; do sleep 0.1; done; sleep 0.2; touch {node}.done", shell=True)
    return node, subprocess.Popen(["tail", "-f", "/dev/null"], start_new_session=True).pid
with multiprocessing.get_context("fork").Manager() as manager, Pool() as pool:
    barrier = manager.Barrier(2)
    futures = [pool.submit(start, barrier) for _ in range(2)]
for node, pid in (future.result() for future in futures):
    print(node, pid)
    assert Path(f"{node}.done").exists()
    assert gzip.open(f"{node}.gz", "rt").read() == "rows"
"""


def test_children_finish_or_are_named(tmp_path: Path) -> None:
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.up(2, "--slots=1")
        output = run_program(tmp_path, {"main.py": PROGRAM}, CLUSTER, cluster.environment)
        assert output.count("(pid") == 2
        for node, pid in map(str.split, output.splitlines()[-2:]):
            assert f"tail (pid {pid}) on {node}" in output
            assert not is_running(process_id(int(pid)))
