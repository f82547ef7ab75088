"""A wide node keeps its long tasks through a leader failover. Run with ``scripts/nightly large``; needs 6 GB of memory.

An attempt that is older than ten leases has its own lease, which costs a message to the supervisor in every renewal.
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.support.hosts import Host, network
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("large"), pytest.mark.hosts, pytest.mark.timeout(1_200)]

SLOTS = 384
LEASE_S = 6
TIMEOUT_S = 600
BATCH = 16
"""Starting all tasks at once would starve the members on a machine with two cores."""


def query(host: Host, command: str) -> Any:
    return json.loads(host.run(f"raftctl {command} -o json 2>/dev/null"))


def start_batch(host: Host, first: int) -> None:
    """Submit tasks that record each of their starts, and wait until they run."""
    starts, end = host.home / "starts", first + BATCH
    host.run(f"raftctl run -d --array {first + 1}-{end} sh -c 'echo {{}} >> {starts}; exec sleep 3000'")
    wait_until(lambda: len(starts.read_text().split()) >= end, TIMEOUT_S, f"{end} tasks have started")


def run_for(host: Host, duration_s: int) -> None:
    """Let the tasks age, and fail as soon as one of their processes is missing."""
    script = f"""
        end=$((SECONDS + {duration_s}))
        while count=$(pgrep -cfx 'sleep 3000'); [ $count = {SLOTS} ] && [ $SECONDS -lt $end ]; do sleep 3; done
        echo $count"""
    assert int(host.run(script, timeout_s=TIMEOUT_S)) == SLOTS, host.programs[0].text()[:2_000]


def test_long_tasks_survive_a_failover(tmp_path: Path) -> None:
    with network("server", directory=tmp_path) as hosts:
        hosts["server"].isolate_files()  # so that the worker's temporary directory is deleted with the test's
        host = hosts["server"].as_non_root()
        starts = host.home / "starts"
        host.run("touch starts")
        host.run("raftctl cluster up -n 3 --slots 1 && raftctl node cordon n1 n2 n3", timeout_s=TIMEOUT_S)
        host.run(f"raftctl settings lease_ms={LEASE_S}s")
        host.run("raftctl cluster invite wide --role worker")
        host.start(f"ulimit -Sn 1024; exec raftd run --join-file wide.join --name wide --slots {SLOTS}")
        wait_until(
            lambda: '"slots_ready": true' in host.run("raftctl node info wide -o json; true"),
            TIMEOUT_S,
            "the slots are ready",
        )
        host.run("raftctl cluster wait --for healthy --timeout 2m", timeout_s=TIMEOUT_S)

        for first in range(0, SLOTS, BATCH):
            start_batch(host, first)
        wait_until(lambda: int(host.run("pgrep -cfx 'sleep 3000'")) == SLOTS, TIMEOUT_S, "all tasks sleep")
        run_for(host, 12 * LEASE_S)
        leader = query(host, "status")["leader"]
        host.run(f"raftctl kill {leader}")
        run_for(host, 4 * LEASE_S)

        assert Counter(Counter(starts.read_text().split()).values()) == {1: SLOTS}
        assert query(host, "status")["leader"] != leader
        tasks = query(host, f"task list --limit {SLOTS}")
        assert Counter((task["state"], len(task["attempts"])) for task in tasks) == {("running", 1): SLOTS}
