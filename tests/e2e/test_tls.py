"""TLS in a multi-host cluster: what is visible on the wire, and certificate renewal."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator

import pytest

from raftd.security.join_file import read
from tests.e2e.secret_leaks import CAPTURE
from tests.support.hosts import Host, network
from tests.support.waiting import wait_until

pytestmark = pytest.mark.hosts

MEMBERS = ("m1", "m2", "m3")
CERTIFICATE_TTL_S = 20


SEND_PLAIN = 'import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b"plain-text", ("m1", 9))'

RESET_CONNECTIONS = "ss --kill --tcp state established dst 10.77.0.0/24 >/dev/null"
"""Resets all of a host's connections to other hosts."""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Host]]:
    """Three members and a worker, started from join files."""
    with network(*MEMBERS, "w1", directory=tmp_path_factory.mktemp("hosts")) as hosts:
        first = hosts["m1"]
        worker = hosts["w1"]
        first.run("raftctl cluster prepare test m1:7411 m2:7411 m3:7411")
        for name in MEMBERS:
            move_file(f"{name}.join", first, hosts[name])
            hosts[name].start(
                f"exec raftd run --join-file {name}.join --certificate-ttl {CERTIFICATE_TTL_S}s"
            )
        first.run("raftctl --join-file m1.join cluster wait --for healthy")
        for name, role in (("gpu", "worker"), ("anna", "operator")):
            first.run(f"raftctl --join-file m1.join cluster invite {name} --role {role}")
            move_file(f"{name}.join", first, worker)
        worker.start("exec raftd run --join-file gpu.join --label at=w1")
        yield hosts


def move_file(name: str, source: Host, target: Host) -> None:
    (source.home / name).replace(target.home / name)


def run_on_worker(host: Host, client: str, argument: str) -> None:
    """Run a program on the worker that prints its argument backwards.

    It also waits for another task, which runs in its place: the worker has only one slot.
    """
    program = """sh -c 'raftctl submit --wait --require at=w1 noop && echo "$1" | rev' sh"""
    output = host.run(f"{client} submit --require at=w1 --follow shell -- {program} {argument}")
    assert argument[::-1] in output


def test_network_traffic_is_encrypted(hosts: dict[str, Host]) -> None:
    worker = hosts["w1"]
    worker.start(CAPTURE)  # records the host's packets in the file "capture"
    wait_until((worker.home / "capture").exists, timeout_s=30, what="the capture")
    run_on_worker(worker, "raftctl --join-file anna.join", "encrypted-argument")

    # Control: the capture does record plaintext.
    worker.run(f"'{sys.executable}' -c '{SEND_PLAIN}'")
    wait_until(
        lambda: b"plain-text" in (worker.home / "capture").read_bytes(),
        timeout_s=30,
        what="the captured datagram",
    )

    captured = (worker.home / "capture").read_bytes()
    for secret in (read(worker.home / "anna.join").token, "encrypted-argument", "encrypted-argument"[::-1]):
        assert secret.encode() not in captured


def test_certificates_are_renewed_while_tasks_run(hosts: dict[str, Host]) -> None:
    """Open connections survive certificate expiry, but new ones need renewed certificates on both sides."""
    start_s = time.monotonic()
    client = "raftctl --join-file anna.join"
    # This task outlives the first certificates.
    task = hosts["w1"].run(f"{client} submit -q --require at=w1 sleep {CERTIFICATE_TTL_S + 5}").strip()
    wait_until(
        lambda: time.monotonic() > start_s + CERTIFICATE_TTL_S,
        timeout_s=60,
        what="the first certificates expire",
    )

    for host in hosts.values():
        host.run(RESET_CONNECTIONS)
    run_on_worker(hosts["w1"], client, "after-reset")
    hosts["w1"].run(f"{client} cluster wait --for healthy")
    assert "succeeded" in hosts["w1"].run(f"{client} task wait {task}")
