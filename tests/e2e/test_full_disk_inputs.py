"""Tasks whose inputs fill a node's disk wait for space, and do not fail. Nodes and clients run as a non-root user."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftd.base.blob_files import HEADROOM_BYTES
from tests.support.hosts import Host, network
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("large"), pytest.mark.hosts]

TIMEOUT_S = 240.0
TASK_COUNT = 24

# Modifies its copy of the input, and prints the free bytes on the node's disk.
TASK = "cmp in.bin $HOME/in.bin && echo changed >> in.bin && sleep 5 && df -B1 --output=avail . | tail -1"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    """A user with the 100 MiB file `in.bin`, whose local clusters are on the 500 MiB disk `disk`."""
    with network("m1", directory=tmp_path) as hosts:
        root = hosts["m1"]
        user = root.as_non_root()
        for name, size in (("disk", "500m"), ("small", "200m")):
            root.run(f"mkdir {name} && mount -t tmpfs -o size={size},uid={user.uid},mode=700 tmpfs {name}")
        user.variables["XDG_STATE_HOME"] = str(user.home / "disk")
        user.run("head -c 100M /dev/urandom > in.bin")
        yield user


def query(host: Host, command: str) -> Any:
    return json.loads(host.run(f"raftctl {command} -o json"))


@pytest.mark.parametrize(("node_count", "slots"), [(1, 8), (3, 3)])
def test_tasks_that_share_an_input_all_succeed(host: Host, node_count: int, slots: int) -> None:
    """Beside three members' two replicas, only one copy fits, and only if the third member drops its download."""
    host.run(f"raftctl cluster up -n {node_count} --slots {slots}")

    host.run(f"raftctl run -d --no-keep --array 1-{TASK_COUNT} --in in.bin sh -c '{TASK}'")
    host.run("raftctl wait j1", timeout_s=TIMEOUT_S)

    tasks = [query(host, f"task info t{number}") for number in range(1, TASK_COUNT + 1)]
    outcomes = [attempt["outcome"] for task in tasks for attempt in task["attempts"]]
    print(f"{outcomes.count('not_started')} refusals")
    assert set(outcomes) == {"succeeded", "not_started"}
    free_bytes = [int(host.run(f"raftctl logs {task['task_id']}").split()[-1]) for task in tasks]
    assert min(free_bytes) > HEADROOM_BYTES * 3 // 4  # the log itself may have grown


def test_task_waits_for_the_only_node_on_which_its_input_fits(host: Host) -> None:
    host.run("raftctl cluster up -n 1 --slots 1 && raftctl node cordon n1")
    host.run("raftctl cluster invite worker --role worker")
    options = "--name small --data-dir small/data --slots 2 --listen 127.0.0.1:7611"
    host.start(f"exec raftd run --join-file worker.join {options}")
    wait_until(lambda: "small" in host.run("raftctl node list"), TIMEOUT_S, "the worker to join")

    host.run("raftctl run -d --in in.bin cmp in.bin $HOME/in.bin")
    wait_until(lambda: query(host, "task explain t1")["code"] == "no_disk_space", TIMEOUT_S, "the refusal")

    assert "on small" in host.run("raftctl task explain t1")
    host.run("echo small > note && raftctl run --in note cat note")
    host.run("raftctl node uncordon n1 && raftctl wait t1")
    attempts = query(host, "task info t1")["attempts"]
    assert [(item["node"], item["outcome"]) for item in attempts] == [
        ("small", "not_started"),
        ("n1", "succeeded"),
    ]
