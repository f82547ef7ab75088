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
CERTIFICATE_S = 20


SEND_PLAIN = 'import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b"plain-text", ("m1", 9))'

CUT = "ss --kill --tcp state established dst 10.77.0.0/24 >/dev/null"
"""Resets all of a host's connections to other hosts."""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Host]]:
    """Three members and a worker, started from join files."""
    with network(*MEMBERS, "w1", directory=tmp_path_factory.mktemp("hosts")) as found:
        first, worker = found["m1"], found["w1"]
        first.run("raftctl cluster prepare farm m1:7411 m2:7411 m3:7411")
        for name in MEMBERS:
            move(f"{name}.join", first, found[name])
            found[name].start(f"exec raftd run --join-file {name}.join --certificate-ttl {CERTIFICATE_S}s")
        first.run("raftctl --join-file m1.join cluster wait --for healthy")
        for name, role in (("gpu", "worker"), ("anna", "operator")):
            first.run(f"raftctl --join-file m1.join cluster invite {name} --role {role}")
            move(f"{name}.join", first, worker)
        worker.start("exec raftd run --join-file gpu.join --label at=w1")
        yield found


def move(name: str, source: Host, target: Host) -> None:
    (source.home / name).replace(target.home / name)


def on_worker(host: Host, client: str, argument: str) -> None:
    """Run a program on the worker that prints its argument backwards.

    It also waits for another task, which runs in its place: the worker has only one slot.
    """
    program = """sh -c 'raftctl submit --wait --require at=w1 noop && echo "$1" | rev' sh"""
    said = host.run(f"{client} submit --require at=w1 --follow shell -- {program} {argument}")
    assert argument[::-1] in said


def test_the_network_shows_no_token_argument_or_output(hosts: dict[str, Host]) -> None:
    worker = hosts["w1"]
    worker.start(CAPTURE)
    wait_until((worker.home / "capture").exists, 30, "the capture")
    on_worker(worker, "raftctl --join-file anna.join", "encrypted-argument")

    # The capture does contain what is sent without encryption.
    worker.run(f"'{sys.executable}' -c '{SEND_PLAIN}'")
    wait_until(lambda: b"plain-text" in (worker.home / "capture").read_bytes(), 30, "the captured datagram")

    captured = (worker.home / "capture").read_bytes()
    for word in (read(worker.home / "anna.join").token, "encrypted-argument", "encrypted-argument"[::-1]):
        assert word.encode() not in captured


def test_certificates_are_renewed_while_tasks_run(hosts: dict[str, Host]) -> None:
    """Open connections survive the end of a certificate. New ones need a new certificate on both ends."""
    began_s = time.monotonic()
    client = "raftctl --join-file anna.join"
    task = hosts["w1"].run(f"{client} submit -q --require at=w1 sleep {CERTIFICATE_S + 5}").strip()
    wait_until(lambda: time.monotonic() > began_s + CERTIFICATE_S, 60, "the first certificates have ended")
    for host in hosts.values():
        host.run(CUT)
    on_worker(hosts["w1"], client, "after-the-cut")
    hosts["w1"].run(f"{client} cluster wait --for healthy")
    assert "succeeded" in hosts["w1"].run(f"{client} task wait {task}")
