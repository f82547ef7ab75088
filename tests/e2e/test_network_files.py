"""File transfers from a client on a distant or slow link, and arrays with the maximum number of files."""

import json
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from raftd.spec.limits import MAX_ARRAY_FILES
from tests.support.hosts import SUBNET, Host, Program, network
from tests.support.links import Link, Shape, emulated_link
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("network"), pytest.mark.hosts]

MEMBERS = ("m1", "m2", "m3")
TIMEOUT_S = 600.0


@dataclass(frozen=True)
class Site:
    """Three members, and a client behind `link`."""

    client: Host
    link: Link
    members: dict[str, Program]

    def run(self, command: str) -> str:
        return self.client.run(command, timeout_s=TIMEOUT_S)

    def read_json(self, arguments: str) -> Any:
        return json.loads(self.run(f"raftctl {arguments} -o json 2>/dev/null"))

    def write_inputs(self, count: int, size_bytes: int) -> None:
        for number in range(count):
            (self.client.home / "in" / str(number)).write_bytes(os.urandom(size_bytes))


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("site")
    with network(*MEMBERS, "laptop", directory=directory) as hosts, emulated_link(hosts["laptop"]) as link:
        for host in hosts.values():
            host.run(f"ip route replace {SUBNET}.0/24 dev eth0 congctl cubic")  # it fills buffers
        client = hosts["laptop"]
        client.run("raftctl cluster prepare farm " + " ".join(f"{name}:7411" for name in MEMBERS))
        members = {
            name: hosts[name].start(f"exec raftd run --join-file {client.home}/{name}.join --slots 1")
            for name in MEMBERS
        }
        client.variables["RAFTCTL_JOIN_FILE"] = str(client.home / "m1.join")
        yield Site(client, link, members)


@pytest.fixture
def site(shared_site: Site) -> Site:
    shared_site.link.shape = Shape()
    shared_site.run("rm -rf in out; mkdir in; raftctl cluster wait --for healthy --timeout 2m")
    return shared_site


@pytest.mark.parametrize("shape", [Shape(), Shape(rtt_ms=500, loss=0.02)], ids=["control", "distant"])
def test_many_small_files(site: Site, shape: Shape) -> None:
    site.write_inputs(48, 1_000)
    site.link.shape = shape

    site.run("raftctl run --each f='in/*' --in {f} --out {f/} --into out cp {f} . </dev/null")

    site.run("diff -r in out")


@pytest.mark.parametrize(
    "shape", [Shape(), Shape(rtt_ms=50, mbit_per_s=3, buffer_ms=1_000)], ids=["control", "slow"]
)
def test_many_large_files_are_sent_once(site: Site, shape: Shape) -> None:
    count, size_bytes = 24, 300_000
    site.write_inputs(count, size_bytes)
    site.link.shape, before = shape, site.link.traffic().total()

    site.run("raftctl run --in 'in/*' --out 'out/*' cp -r in out </dev/null")

    site.run("diff -r in out")
    assert site.link.traffic().total() - before < 1.25 * 2 * count * size_bytes


@pytest.mark.parametrize("freezes", [False, True], ids=["control", "frozen"])
def test_upload_outlives_its_node(site: Site, freezes: bool) -> None:
    site.write_inputs(8, 50_000)  # these fit in the socket buffers, so TCP never times out
    leader = site.members[site.read_json("status")["leader"]]
    site.link.shape, before = Shape(mbit_per_s=0.5, buffer_ms=500), site.link.traffic().total()
    upload = site.client.start("exec raftctl run --in 'in/*' --out 'out/*' cp -r in out </dev/null")
    wait_until(lambda: site.link.traffic().total() - before > 100_000, TIMEOUT_S, "the upload starts")

    try:
        if freezes:
            os.killpg(leader.process.pid, signal.SIGSTOP)
        site.link.shape = Shape()
        assert upload.process.wait(TIMEOUT_S) == 0, upload.text()
    finally:
        os.killpg(leader.process.pid, signal.SIGCONT)

    site.run("diff -r in out")


def test_array_at_the_file_limit_causes_no_election(site: Site) -> None:
    site.write_inputs(MAX_ARRAY_FILES, 16)
    term = site.read_json("status")["term"]

    site.run(
        "echo 1 >script; raftctl run -d --name many --delay 1h --each f='in/*' --in {f} --in script cat {f}"
    )
    site.run("raftctl cancel many && raftctl retry many")
    site.run("raftctl cancel many && echo 2 >script && raftctl retry many --in script")

    assert site.read_json("job info many")["pending"] == MAX_ARRAY_FILES
    assert site.read_json("status")["term"] == term


def test_paired_array_at_the_file_limit_interrupts_no_task(site: Site) -> None:
    """It is applied in one step, which can take longer than the election timeout."""
    site.write_inputs(MAX_ARRAY_FILES, 16)
    site.run("raftctl run -d --name first --delay 1h --each f='in/*' echo {f}")
    site.run("raftctl run -d --name bystander sleep 1h")

    site.run("raftctl run -d --name second --after first:each --each f='in/*' --in {f} cat {f}")
    site.run("raftctl cancel second && raftctl retry second")

    assert site.read_json("job info second")["pending"] == MAX_ARRAY_FILES
    bystander = site.read_json("task info bystander")
    assert (bystander["state"], len(bystander["attempts"])) == ("running", 1)
