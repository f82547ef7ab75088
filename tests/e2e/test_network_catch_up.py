"""A restarted member behind a slow link is neither healthy nor ready until it has installed the leader's snapshot."""

import textwrap
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.hosts import Program, network
from tests.support.links import Shape, emulated_link
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("network"), pytest.mark.hosts]

MEMBERS = ("m1", "m2", "m3")
TIMEOUT_S = 120.0
SNAPSHOT_BYTES = 12_000_000
NODE_OPTIONS = "--slots 0 --snapshot-catchup-entries 0 --metrics 127.0.0.1:7413"

FILL = f"""
import os, raftctl

with raftctl.Client() as client:
    for _ in range({SNAPSHOT_BYTES} // (50 * 4000)):
        inputs = [os.urandom(4000) for _ in range(50)]
        client.submit_many([raftctl.Submission("shell", ["cat"], stdin=data, delay="1h") for data in inputs])
"""

WRITE_FOREVER = """
import raftctl

with raftctl.Client() as client:
    while True:
        client.submit(raftctl.Submission("noop", delay="1h"))
"""


def read_readiness_probe() -> str:
    """Return the Python program that the Helm chart uses."""
    template = (ROOT / "contrib/chart/templates/_pods.tpl").read_text()
    return textwrap.dedent(template.split("readinessProbe:")[1].split("- |")[1].split("timeoutSeconds")[0])


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
@pytest.mark.parametrize("shape", [Shape(), Shape(rtt_ms=150, mbit_per_s=20)], ids=["control", "slow"])
def test_member_catches_up_from_one_snapshot(tmp_path: Path, shape: Shape, is_busy: bool) -> None:
    with network(*MEMBERS, "laptop", directory=tmp_path) as hosts, emulated_link(hosts["m3"]) as link:
        client = hosts["laptop"]

        def start(name: str) -> Program:
            return hosts[name].start(f"exec raftd run --join-file {client.home}/{name}.join {NODE_OPTIONS}")

        client.run("raftctl cluster prepare farm m1:7411 m2:7411 m3:7411")
        client.variables["RAFTCTL_JOIN_FILE"] = str(client.home / "m1.join")
        *_, lagging = map(start, MEMBERS)
        client.run("raftctl cluster wait --for healthy")
        lagging.stop()
        client.run(f"python -c '{FILL}' && raftctl raft snapshot leader", timeout_s=TIMEOUT_S)
        if is_busy:
            client.start(f"exec python -c '{WRITE_FOREVER}'")
        link.shape = shape

        lagging = start("m3")
        if is_busy:
            # Compact only during the transfer. Later, no entries would be kept for a member that lags even slightly.
            client.start(
                f"until grep -q 'installed snapshot' '{lagging.output}'; do raftctl raft snapshot leader; done"
            )
        probe = hosts["m3"].start(f"until python -c '{read_readiness_probe()}'; do sleep 0.5; done")
        waiter = client.start("exec raftctl cluster wait --for healthy --timeout 100s")

        wait_until(
            lambda: 0 in (probe.process.poll(), waiter.process.poll()), TIMEOUT_S, "one of them succeeds"
        )
        assert "installed snapshot" in lagging.text()
        assert probe.process.wait(TIMEOUT_S) == waiter.process.wait(TIMEOUT_S) == 0
        client.run("raftctl cluster wait --for healthy")  # now also for the entries after the snapshot
        assert lagging.text().count("installed snapshot") == 1
