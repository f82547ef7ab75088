"""Commands work from afar and through a forwarded port, and their diagnosis of a bad network is true."""

import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.hosts import Host, network
from tests.support.links import Link, Shape, emulated_link
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("network"), pytest.mark.hosts]

MEMBERS = ("m1", "m2", "m3")
TIMEOUT_S = 120.0
COMMANDS = (
    "status --check",
    "doctor",
    "backup farm.backup",
    "cluster wait",
    "node list",
    "raft status",
    "raft log",
    "kinds",
    "run true",
)


@dataclass(frozen=True)
class Site:
    """Three members, a laptop and a host for a worker. The laptop and m1 have emulated links."""

    hosts: dict[str, Host]
    laptop_link: Link
    m1_link: Link

    def run(self, command: str) -> str:
        """Run a ``raftctl`` command on the laptop."""
        return self.hosts["laptop"].run(f"raftctl {command}", timeout_s=TIMEOUT_S)

    def read(self, command: str) -> Any:
        """Return a command's JSON output, whatever its exit code."""
        return json.loads(self.run(f"{command} -o json 2>/dev/null || true"))

    def errors(self, options: str = "") -> dict[str | None, dict[str, str]]:
        """Return the errors that ``doctor`` finds, by node."""
        return {row["node"]: row for row in self.read(f"doctor {options}") if row["severity"] == "error"}

    def codes(self) -> set[str]:
        """Return the codes of all of ``doctor``'s findings."""
        return {row["code"] for row in self.read("doctor")}

    @contextmanager
    def dropping(self, host: str, *selectors: str) -> Iterator[None]:
        """Drop the packets that a host sends, if they match one of these ``ip rule`` selectors."""
        self.hosts[host].run(" && ".join(f"ip rule add {selector} blackhole" for selector in selectors))
        try:
            yield
        finally:
            self.hosts[host].run(" && ".join(f"ip rule del {selector} blackhole" for selector in selectors))


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with (
        network(*MEMBERS, "laptop", "w1", directory=tmp_path_factory.mktemp("site")) as hosts,
        emulated_link(hosts["laptop"]) as laptop_link,
        emulated_link(hosts["m1"]) as m1_link,
    ):
        site, laptop = Site(hosts, laptop_link, m1_link), hosts["laptop"]
        site.run("cluster prepare farm m1:7411 m2:7411 m3:7411 --lease 6s")
        for name in MEMBERS:
            hosts[name].start(f"exec raftd run --join-file {laptop.home}/{name}.join --slots 1")
        laptop.variables["RAFTCTL_JOIN_FILE"] = str(laptop.home / "m1.join")
        yield site


@pytest.fixture
def site(shared_site: Site) -> Site:
    """Return the site on perfect links, led by m1. That it is healthy is every test's control."""
    shared_site.laptop_link.shape = shared_site.m1_link.shape = Shape()
    shared_site.run("cluster wait --timeout 100s && raftctl raft transfer-leader m1 && raftctl cluster wait")
    return shared_site


@pytest.mark.parametrize("shape", [Shape(), Shape(rtt_ms=500, loss=0.02)], ids=["control", "vpn"])
def test_commands_work_from_afar(site: Site, shape: Shape) -> None:
    site.laptop_link.shape = shape

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(site.run, COMMANDS))


@pytest.mark.parametrize(("entry", "hidden"), [("m1", "m2"), ("m2", "m1")], ids=["leader", "follower"])
def test_one_reachable_port_shows_only_real_partitions(site: Site, entry: str, hidden: str) -> None:
    options, to_laptop = f"--address {site.hosts[entry].address}:7411", f"to {site.hosts['laptop'].address}"
    with site.dropping(hidden, to_laptop), site.dropping("m3", to_laptop):
        site.run(f"status --check {options}")
        assert not site.errors(options)

        with site.dropping("m3", *(f"to {site.hosts[name].address}" for name in ("m1", "m2"))):
            assert entry in site.errors(options)["m3"]["message"]


def test_doctor_notes_a_flapping_leader(site: Site) -> None:
    def count(field: str) -> int:
        return sum(node[field] for node in site.read("raft status")["nodes"])

    elections, expiries = count("recent_elections"), count("recent_lease_expiries")

    site.m1_link.shape = Shape(loss=1)
    wait_until(lambda: "node_lost" in site.codes(), TIMEOUT_S, "m1 loses its lease")
    site.m1_link.shape = Shape()
    site.run("cluster wait")

    assert count("recent_elections") > elections
    assert count("recent_lease_expiries") > expiries
    assert site.codes() >= {"slow_round_trips", "recent_elections", "leases_expired"}
    site.run("doctor")


def test_frozen_node_is_not_told_to_start(site: Site) -> None:
    group = site.hosts["m3"].programs[0].process.pid
    os.killpg(group, signal.SIGSTOP)
    try:
        finding = site.errors()["m3"]
    finally:
        os.killpg(group, signal.SIGCONT)

    assert "not responding" in finding["message"]
    assert "start" not in finding["hint"]


def test_doctor_names_the_port_of_a_worker_behind_nat(site: Site) -> None:
    site.run("cluster invite workers --role worker")
    join_file = site.hosts["laptop"].home / "workers.join"
    with site.dropping("w1", "sport 7412"):
        site.hosts["w1"].start(f"exec raftd run --join-file {join_file} --name w1 --listen w1:7411 --slots 1")
        wait_until(lambda: "w1:7412" in str(site.errors().get("w1")), TIMEOUT_S, "doctor names the port")

    site.run("cluster wait")
