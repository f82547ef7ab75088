"""Blobs survive membership changes, corrupt replicas, full disks and slow connections."""

import os
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from raftctl import Client
from raftd.base.digests import digest_of
from raftd.errors import Unavailable
from tests.support.deployment_guide import INITIAL_MEMBERS, PAGE, documented_commands, replay_commands
from tests.support.hosts import network
from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.waiting import wait_until

SIZE_BYTES = 1_100_000  # too large for a pack


def find_replicas(made: ProcessCluster, digest: str) -> dict[str, Path]:
    """Return a blob's intact pinned replicas by node name."""
    paths = [path for node in made.directory.glob("n[0-9]") for path in node.glob(f"*/blobs/pinned/{digest}")]
    return {path.parents[3].name: path for path in paths if digest_of(path.read_bytes()) == digest}


@contextmanager
def background_uploads(made: ProcessCluster) -> Iterator[list[str]]:
    """Upload blobs continuously during the block. Yield the acknowledged digests."""
    digests: list[str] = []
    stop = threading.Event()

    def store() -> None:
        with Client(made.endpoints()) as client:
            while not stop.wait(0.02):
                with suppress(Unavailable):
                    digests.append(client.blobs.put(os.urandom(SIZE_BYTES)).digest)

    with ThreadPoolExecutor(1) as pool:
        stored = pool.submit(store)
        try:
            wait_until(lambda: len(digests) >= 6 or stored.done(), 60, "the first blobs")
            yield digests
        finally:
            stop.set()
        stored.result()


def test_each_change_under_load_leaves_copies_on_a_majority(
    cluster: ClusterFactory, patient: tuple[str, str]
) -> None:
    made, digests = cluster(3, *patient), []
    for command in ("remove n1", "replace n2 n4", "remove n3", "replace n4 n5"):
        with background_uploads(made) as new:
            digests += new
            changed = made.json("node", *command.split())
            assert changed["data_dir"] is None
            assert all(find_replicas(made, digest).keys() == set(changed["voters"]) for digest in digests)
        digests += new
    assert all(find_replicas(made, digest) for digest in digests)


def test_no_member_leaves_with_the_only_good_copy(cluster: ClusterFactory, patient: tuple[str, str]) -> None:
    made = cluster(3, *patient)

    def only_good_copy() -> tuple[str, str]:
        """Store a blob, and damage all its copies but one. Return its digest, and the follower that still has it."""
        with Client(made.endpoints()) as client:
            digest = client.blobs.put(os.urandom(SIZE_BYTES)).digest
        copies = find_replicas(made, digest)
        good = min(copies.keys() - {made.leader()})
        made.run("node", "stop", good)  # otherwise the others might repair their copies
        for name in copies.keys() - {good}:
            copies[name].write_bytes(bytes(SIZE_BYTES))
        return digest, good

    digest, old = only_good_copy()
    assert digest[:12] in made.run("node", "replace", old, "n4", code=6).stderr
    made.run("node", "start", old, code=None)  # it may be removed before it is ready
    wait_until(lambda: len(find_replicas(made, digest)) > 1, 60, "a second copy")
    made.run("node", "replace", old, "n4")
    assert len(find_replicas(made, digest).keys() - {old}) >= 2

    digest, dead = only_good_copy()
    shutil.rmtree(made.directory / dead / "data")
    made.run("node", "remove", dead, code=6)
    with background_uploads(made) as new:
        digests = list(new)
        made.run("node", "replace", "leader", "n5")
        assert all(len(find_replicas(made, one)) == 2 for one in digests)
    made.run("node", "replace", dead, "n6", "--force")
    assert made.json("blob", "list", digest)[0]["locations"] == []


@pytest.mark.hosts
@pytest.mark.nightly
@pytest.mark.parametrize(("rate", "size_bytes"), [("2mbit", 4_000_000), ("100mbit", 200_000_000)])
def test_files_cross_a_slow_link_once_for_each_copy(tmp_path: Path, rate: str, size_bytes: int) -> None:
    with network(*INITIAL_MEMBERS, "w1", directory=tmp_path) as hosts:
        settings, _ = replay_commands(hosts, documented_commands(PAGE, "Manual deployment"))
        m1, w1 = hosts["m1"], hosts["w1"]
        m1.run(f"{settings}; raftctl cluster invite workers --role worker; scp workers.join m1.join w1:")
        m1.run(f"{settings}; for name in m1 m2 m3; do raftctl node cordon $name; done")
        limit = f"tc qdisc add dev eth0 root tbf rate {rate} burst 64kb latency 100ms"
        w1.run(limit)
        w1.start("exec raftd run --join-file workers.join --slots 2")
        m1.run(
            f"{settings}; raftctl run -d --array 1-2 --out 'o{{}}' 'head -c {size_bytes} /dev/urandom >o{{}}'"
        )
        m1.run(f"{settings}; raftctl wait last", timeout_s=200)
        w1.run(f"{settings}; head -c {size_bytes} /dev/urandom >in; raftctl blob put in", timeout_s=200)
        sent_bytes = int(w1.run("tc -s qdisc show dev eth0").split("Sent ")[1].split()[0])
        print(f"sent {sent_bytes / size_bytes:.2f} times the size of a file, for five copies")
        assert 5 * size_bytes < sent_bytes < 6.5 * size_bytes, "headers and lost packets count, too"

        for name in INITIAL_MEMBERS:
            hosts[name].run(limit)
        w1.run(f"{settings}; raftctl run --in in --out copy 'cp in copy' && cmp in copy", timeout_s=200)


@pytest.mark.hosts
@pytest.mark.nightly
def test_a_full_disk_keeps_room_for_the_log_and_a_removed_blob_frees_it(tmp_path: Path) -> None:
    with network("m1", directory=tmp_path) as hosts:
        run = hosts["m1"].run
        run("mkdir disk && mount -t tmpfs -o size=300m none disk && raftctl cluster prepare farm m1:7411")
        hosts["m1"].start("exec raftd run --join-file m1.join --data-dir disk/data")
        raftctl = "raftctl --join-file m1.join"
        run(f"{raftctl} cluster wait --for healthy")
        put = f"head -c 20000000 /dev/urandom | {raftctl} blob put -"
        assert "blob remove" in run(f"for name in $(seq 15); do {put} --name b$name 2>&1 || break; done")

        def free_bytes() -> int:
            return int(run("df -B1 --output=avail disk").split()[-1])

        before = free_bytes()
        assert before > 60_000_000
        run(f"{raftctl} blob remove b1")
        wait_until(lambda: free_bytes() > before + 19_000_000, 100, "free space")
        run(put)
