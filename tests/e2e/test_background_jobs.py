"""Background jobs on real processes. ``tests/external`` has the guide's examples that need more packages."""

from itertools import takewhile
from pathlib import Path

import pytest

from tests.support.doc_examples import Command, File, parse_steps, replay_steps
from tests.support.process_cluster import ClusterFactory
from tests.support.report_service import GUIDE, audit_service

pytestmark = pytest.mark.timeout(600)

REPEAT = """
import dataclasses
import jobs
from raftctl import Client

@dataclasses.dataclass
class Order:
    tags: set

def ship(order, report):
    return len(order.tags)

def enqueue():
    with Client() as client:
        order = Order({"pdf", "a4", "colour", "signed"})
        accepted = client.with_options(request_id="order").enqueue(ship, order, jobs.make_report)
        return accepted.duplicate, client.future(accepted).result()

with Client() as client:
    print(enqueue(), client.call(enqueue).result())
"""

PROGRESS = """
import subprocess, threading
from raftctl import Client
from raftd.tasks.context import current_context
from tests.support.waiting import wait_until

def stall():
    current_context().progress(0.25, "page 3")
    threading.Event().wait()

with Client() as client:
    task_id = client.enqueue(stall).task_id
    for node in client.status().nodes:
        def read():
            with Client("default", address=node.address) as reader:  # an older one would have found the leader
                task = reader.task(task_id)
            return (task.progress, task.progress_message) == (0.25, "page 3")
        wait_until(read, 60, "the progress")
    assert "25%  page 3" in subprocess.check_output(["raftctl", "task", "info", task_id], text=True)
    client.cancel(task_id)
    client.wait(task_id)
    assert client.task(task_id).progress is None
"""


def test_guide_examples_repeats_and_progress(home: Path, tmp_path: Path) -> None:
    needs_model = next(parse_steps(GUIDE, "Batch inference"))
    steps = [
        *takewhile(lambda step: step != needs_model, parse_steps(GUIDE)),
        # A request id is recognized inside a task, and in a deployment with other code and another hash seed.
        File("repeat.py", REPEAT),
        Command("PYTHONHASHSEED=1 python repeat.py", "(False, 4) (True, 4)\n"),
        File("repeat.py", "\n" + REPEAT.replace("len(order.tags)", "0")),
        Command("PYTHONHASHSEED=2 python repeat.py", "(True, 4) (True, 4)\n"),
        File("other.py", REPEAT),  # its functions only share their names
        Command("python other.py 2>&1 | grep -c RequestIdConflict:", "1\n"),
        File("progress.py", PROGRESS),
        Command("python progress.py", ""),
    ]
    replay_steps(steps, home, tmp_path)


def test_service_survives_kills_of_leader_and_server(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    audit_service(make_cluster(3, default_timers=True), tmp_path, "uvicorn", 100)
