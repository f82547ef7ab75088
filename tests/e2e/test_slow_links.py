"""Slow is not dead: a real worker keeps its attempts on a slow, distant or interrupted link."""

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.hosts import SUBNET, Host, Program, network
from tests.support.links import Link, Shape, emulated_link
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.check("network"),
    pytest.mark.hosts,
    pytest.mark.parametrize("lease_s", [6, 20]),
]

MEMBERS = ("m1", "m2", "m3")
TIMEOUT_S = 180.0
SLOW_LINK = Shape(rtt_ms=30, mbit_per_s=3)
CALL_COUNT = 24
ARGUMENT_BYTES = 200_000

CALLS = f"""
import os, sys, raftctl, raftd

sys.path = [path for path in sys.path if path != {str(ROOT)!r}]  # or the calls would upload the checkout
with raftctl.Client() as client:
    futures = [client.call(len, os.urandom({ARGUMENT_BYTES})) for _ in range({CALL_COUNT})]
    assert client.gather(futures) == [{ARGUMENT_BYTES}] * {CALL_COUNT}
"""


@dataclass(frozen=True)
class Site:
    """A cluster without slots, its client, and a host for a worker behind `link`."""

    client: Host
    worker: Host
    link: Link

    def start_worker(self) -> None:
        """Start the worker with a task that runs until `finish`, so that every lease expiry kills an attempt."""
        self.worker.start(f"exec raftd run --join-file {self.client.home}/workers.join --slots 9")
        home = self.worker.home
        self.client.run(f"raftctl run -d 'cd {home}; touch started; until [ -e done ]; do sleep 0.2; done'")
        wait_until((home / "started").exists, TIMEOUT_S, "the worker runs a task")

    def start_calls(self) -> Program:
        """Start the program `CALLS`."""
        (self.client.home / "calls.py").write_text(CALLS)
        return self.client.start("exec python calls.py")

    def finish(self) -> Counter[str]:
        """Release the first task, verify that all tasks succeed, and count their attempts by outcome."""
        (self.worker.home / "done").touch()
        self.client.run("raftctl wait t1", timeout_s=TIMEOUT_S)
        tasks = json.loads(self.client.run("raftctl task list -o json 2>/dev/null"))
        outcomes = Counter(attempt["outcome"] for task in tasks for attempt in task["attempts"])
        del outcomes["retracted"]  # prefetched, and never started
        traffic = self.link.traffic()
        print(f"\nattempts: {dict(outcomes)}; {traffic.total() / 1e6:.1f} MB on {len(traffic)} connections")
        assert {task["state"] for task in tasks} == {"succeeded"}
        return outcomes


@pytest.fixture
def site(tmp_path: Path, lease_s: int) -> Iterator[Site]:
    with network(*MEMBERS, "laptop", "w1", directory=tmp_path) as hosts, emulated_link(hosts["w1"]) as link:
        for host in hosts.values():
            # Linux's usual congestion control fills buffers. Some kernels default to a gentler one.
            host.run(f"ip route replace {SUBNET}.0/24 dev eth0 congctl cubic")
        client = hosts["laptop"]
        addresses = " ".join(f"{name}:7411" for name in MEMBERS)
        client.run(f"raftctl cluster prepare farm {addresses} --lease {lease_s}s")
        for name in MEMBERS:
            hosts[name].start(f"exec raftd run --join-file {client.home}/{name}.join --slots 0")
        client.variables["RAFTCTL_JOIN_FILE"] = str(client.home / "m1.join")
        client.run("raftctl cluster wait --for healthy --timeout 2m", timeout_s=TIMEOUT_S)
        client.run("raftctl cluster invite workers --role worker")
        yield Site(client, hosts["w1"], link)


@pytest.mark.parametrize("shape", [Shape(), SLOW_LINK], ids=["control", "slow"])
def test_large_arguments_reach_worker_on_slow_link(site: Site, shape: Shape) -> None:
    site.link.shape = shape
    site.start_worker()

    calls = site.start_calls()

    assert calls.process.wait(TIMEOUT_S) == 0, calls.text()
    assert site.finish() == {"succeeded": 1 + CALL_COUNT}


def test_stdout_and_outputs_in_reports_cost_no_lease_on_slow_link(site: Site) -> None:
    site.link.shape = SLOW_LINK
    site.start_worker()

    script = "head -c 32500 /dev/urandom; head -c 32500 /dev/urandom > out{}"
    site.client.run(f"raftctl run -d --array 1-100 --out 'out{{}}' '{script}'")
    site.client.run("raftctl wait last", timeout_s=TIMEOUT_S)

    assert int(site.client.run("raftctl result last | wc -c")) == 100 * 32_500
    assert (
        int(site.client.run("raftctl result last --into got >&2 && cat got/* | wc -c").split()[-1])
        == 100 * 32_500
    )
    assert site.finish() == {"succeeded": 101}


def test_raising_lease_on_saturated_link_keeps_stream(site: Site, lease_s: int) -> None:
    site.link.shape = SLOW_LINK
    site.start_worker()
    calls = site.start_calls()
    wait_until(lambda: max(site.link.traffic().values()) > 2 * ARGUMENT_BYTES, TIMEOUT_S, "arguments arrive")
    [(stream, _)] = site.link.traffic().most_common(1)

    site.client.run(f"raftctl settings lease_ms={4_000 * lease_s}")

    assert site.link.traffic()[stream] < (CALL_COUNT - 2) * ARGUMENT_BYTES, "the raise came too late"
    assert calls.process.wait(TIMEOUT_S) == 0, calls.text()
    # A worker that slowed its heartbeats before it held the longer lease would now lose the old one.
    site.client.run(f"raftctl run sleep {lease_s}", timeout_s=TIMEOUT_S)
    assert site.finish() == {"succeeded": 2 + CALL_COUNT}
    # Each Attach stream has its own connection, and a replacement would have carried the remaining arguments.
    assert [connection for connection, size in site.link.traffic().items() if size > ARGUMENT_BYTES] == [
        stream
    ]


def test_silently_dropped_connections_kill_no_attempt(site: Site, lease_s: int) -> None:
    site.link.shape = Shape(rtt_ms=30)
    site.start_worker()

    site.link.drop_connections()

    site.client.run(f"raftctl run -d sleep {lease_s} && raftctl wait last", timeout_s=TIMEOUT_S)
    assert site.finish() == {"succeeded": 2}


@pytest.mark.parametrize("shape", [Shape(), Shape(rtt_ms=350)], ids=["control", "distant"])
def test_distant_worker_joins_and_runs_tasks(site: Site, lease_s: int, shape: Shape) -> None:
    site.link.shape = shape

    site.start_worker()

    assert (
        "42" in site.client.run(f"raftctl run 'sleep {lease_s}; expr 6 \\* 7'", timeout_s=TIMEOUT_S).split()
    )
    assert site.finish() == {"succeeded": 2}
