"""``share=`` over a slow link, which also leaves time to press Ctrl-C in the middle of a transfer."""

import json
import os
import signal
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.hosts import Program
from tests.support.links import Link, Shape, emulated_link
from tests.support.shared_nothing import PROGRAM_TIMEOUT_S, SharedNothingCluster, shared_nothing_cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("network"), pytest.mark.hosts]

SLOW_LINK = Shape(rtt_ms=150, mbit_per_s=1)
ENDLESS_BYTES = 20_000_000  # takes far longer than `Program.stop` waits

PRELUDE = f"""
import os, shutil, signal, sys
from pathlib import Path
from raftctl import RaftExecutor

sys.path = [path for path in sys.path if path != {str(ROOT)!r}]  # or the calls would upload the checkout
"""


@dataclass(frozen=True)
class Site:
    """A cluster whose client is behind `link`, and runs its programs in `directory`."""

    farm: SharedNothingCluster
    link: Link
    directory: Path

    def start(self, program: str) -> Program:
        """Start a program in the directory."""
        self.farm.write("main.py", PRELUDE + textwrap.dedent(program))
        return self.farm.client.start(f"cd {self.directory} && exec python - <~/main.py")

    def interrupt_transfer(self, program: str) -> None:
        """Run a program until it has transferred a part of a file, and press Ctrl-C."""
        target_bytes, process = self.link.traffic().total() + 500_000, self.start(program)
        wait_until(lambda: self.link.traffic().total() > target_bytes, PROGRAM_TIMEOUT_S, "a transfer")
        interrupt(process)
        self.link.shape = Shape()

    def list_tasks(self, options: str = "") -> dict[str, str]:
        """Return the tasks' states by id."""
        tasks = json.loads(self.farm.client.run(f"raftctl task list {options} -o json 2>/dev/null"))
        return {task["task_id"]: task["state"] for task in tasks}


def interrupt(program: Program) -> None:
    assert program.stop(signal.SIGINT) != 0
    assert "KeyboardInterrupt" in program.text()
    assert program.text().count("Traceback") == 1, program.text()


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SharedNothingCluster, Link]]:
    with (
        shared_nothing_cluster(tmp_path_factory.mktemp("hosts"), 1, non_root=True) as farm,
        emulated_link(replace(farm.client, uid=0)) as link,
    ):
        yield farm, link


@pytest.fixture
def site(network: tuple[SharedNothingCluster, Link]) -> Site:
    farm, link = network
    link.shape = SLOW_LINK
    return Site(farm, link, Path(farm.client.run("mktemp -d -p ~").strip()))


def test_files_make_the_round_trip(site: Site) -> None:
    program = site.start("""
        Path("data").write_bytes(os.urandom(2_000_000))
        with RaftExecutor(share=".") as executor:
            executor.submit(shutil.copy, "data", "twin").result()
    """)
    assert program.process.wait(PROGRAM_TIMEOUT_S) == 0, program.text()
    assert (site.directory / "twin").read_bytes() == (site.directory / "data").read_bytes()
    assert "of shared files" in program.text()


def test_ctrl_c_during_the_upload_submits_nothing(site: Site) -> None:
    tasks = site.list_tasks()
    site.interrupt_transfer(f"""
        Path("data").write_bytes(os.urandom({ENDLESS_BYTES}))
        with RaftExecutor(share=".") as executor:
            executor.submit(os.remove, "data").result()
    """)
    assert site.list_tasks().keys() == tasks.keys()
    assert os.listdir(site.directory) == ["data"]


def test_ctrl_c_during_a_call_keeps_only_the_files_of_finished_calls(site: Site) -> None:
    program = site.start("""
        def write(name):
            Path(name).touch()
            if name == "unfinished":
                print("waiting", flush=True)
                signal.pause()

        with RaftExecutor(share=".") as executor:
            executor.submit(write, "finished").result()
            executor.submit(write, "unfinished").result()
    """)
    wait_until(lambda: "waiting" in program.text(), PROGRAM_TIMEOUT_S, "the second call runs")
    interrupt(program)
    wait_until(lambda: "cancelled" in site.list_tasks().values(), PROGRAM_TIMEOUT_S, "it is cancelled")
    assert os.listdir(site.directory) == ["finished"]


@pytest.mark.parametrize("wait", ["future.result()", "pass"], ids=["result", "shutdown"])
def test_ctrl_c_during_the_delivery_leaves_the_files_uncollected(site: Site, wait: str) -> None:
    earlier = site.list_tasks()
    site.interrupt_transfer(f"""
        with RaftExecutor(share=".") as executor:
            future = executor.submit(lambda: Path("large").write_bytes(os.urandom({ENDLESS_BYTES})))
            {wait}
    """)
    assert os.listdir(site.directory) == []
    [task_id] = site.list_tasks("--mine --uncollected").keys() - earlier.keys()
    site.farm.client.run(f"raftctl result {task_id} --into {site.directory}", timeout_s=PROGRAM_TIMEOUT_S)
    assert (site.directory / "large").stat().st_size == ENDLESS_BYTES
