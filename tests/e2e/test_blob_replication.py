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
from raftd.errors import ExitCode, Unavailable
from tests.support.deployment_guide import INITIAL_MEMBERS, PAGE, documented_commands, replay_commands
from tests.support.hosts import network
from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.waiting import wait_until

SIZE_BYTES = 1_100_000  # too large for a pack


def find_replicas(cluster: ProcessCluster, digest: str) -> dict[str, Path]:
    """Return a blob's intact pinned replicas by node name."""
    replicas = {}
    for node in cluster.directory.glob("n[0-9]"):
        for path in node.glob(f"*/blobs/pinned/{digest}"):
            if digest_of(path.read_bytes()) == digest:
                replicas[node.name] = path
    return replicas


@contextmanager
def background_uploads(cluster: ProcessCluster) -> Iterator[list[str]]:
    """Upload blobs continuously during the block. Yield the acknowledged digests."""
    digests: list[str] = []
    stop = threading.Event()

    def upload() -> None:
        with Client(cluster.endpoints()) as client:
            while not stop.wait(0.1):
                with suppress(Unavailable):
                    digests.append(client.blobs.put(os.urandom(SIZE_BYTES)).digest)

    with ThreadPoolExecutor(max_workers=1) as pool:
        uploader = pool.submit(upload)
        try:
            wait_until(lambda: len(digests) >= 6 or uploader.done(), timeout_s=60, what="the first blobs")
            yield digests
        finally:
            stop.set()
        uploader.result()


def test_membership_changes_under_load_keep_blobs_replicated(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(3)
    digests = []
    for command in ("remove n1", "replace n2 n4", "remove n3", "replace n4 n5"):
        with background_uploads(cluster) as uploaded:
            digests += uploaded  # those acknowledged before the change
            membership = cluster.json("node", *command.split())
            assert membership["data_dir"] is None  # the old member's files are deleted

            # At most two voters remain, so a majority means all of them.
            for digest in digests:
                assert find_replicas(cluster, digest).keys() == set(membership["voters"])
        digests += uploaded  # also those acknowledged during the change
    assert all(find_replicas(cluster, digest) for digest in digests)


def test_large_values_survive_corruption_partition_and_leader_crash(
    make_cluster: ClusterFactory, passes_files: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (config := tmp_path / "raftd.toml").write_text('log_level = "debug"')
    cluster = make_cluster(3, "--config", str(config))
    monkeypatch.setenv("XDG_STATE_HOME", str(cluster.home))
    with Client(cluster.name, timeout=60) as client:
        ref = client.blobs.put(data := os.urandom(SIZE_BYTES))
        min(find_replicas(cluster, ref.digest).values()).write_bytes(bytes(SIZE_BYTES))
        for node in cluster.nodes().values():
            with Client(cluster.name, address=node["address"], timeout=60) as reader:
                assert reader.blobs.get(ref.digest) == data

        (source := tmp_path / "in").write_bytes(data := os.urandom(SIZE_BYTES))
        cluster.run("run", "--in", str(source), "--out", "out", "--into", str(tmp_path), "cp in out")
        assert (tmp_path / "out").read_bytes() == source.read_bytes() == data

        for fault in (("partition", "--add"), ("node", "kill")):
            leader = cluster.leader()
            values = [os.urandom(SIZE_BYTES) for _ in range(12)]
            futures = [client.call(bytes.upper, value) for value in values[:9]]
            cluster.run(*fault, leader)
            futures += [client.call(bytes.upper, value) for value in values[9:]]
            assert client.gather(futures, timeout=120) == [value.upper() for value in values]
            cluster.run("heal")

    logs = "".join(path.read_text() for path in cluster.directory.glob("*/raftd.log"))
    assert ".result as blob" in logs
    assert ("adopted spool-" in logs) == ("copied the file" in logs) == passes_files


def test_member_with_only_intact_replica_cannot_be_removed(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(3)

    def store_with_single_intact_replica() -> tuple[str, str]:
        """Store a blob and corrupt all replicas except a stopped follower's. Return the digest and that follower."""
        with Client(cluster.endpoints()) as client:
            digest = client.blobs.put(os.urandom(SIZE_BYTES)).digest
        replicas = find_replicas(cluster, digest)
        intact_node = min(replicas.keys() - {cluster.leader()})
        cluster.run("node", "stop", intact_node)  # otherwise the others might repair their replicas
        for name in replicas.keys() - {intact_node}:
            replicas[name].write_bytes(bytes(SIZE_BYTES))
        return digest, intact_node

    # The replacement is rejected until the blob has been repaired.
    digest, stopped_node = store_with_single_intact_replica()
    result = cluster.run("node", "replace", stopped_node, "n4", code=ExitCode.REJECTED)
    assert digest[:12] in result.stderr
    cluster.run("node", "start", stopped_node, code=None)  # it may be removed before it is ready
    wait_until(lambda: len(find_replicas(cluster, digest)) > 1, timeout_s=60, what="a second replica")
    cluster.run("node", "replace", stopped_node, "n4")
    assert len(find_replicas(cluster, digest).keys() - {stopped_node}) >= 2

    # If that replica is permanently lost, only --force removes the member.
    digest, dead_node = store_with_single_intact_replica()
    shutil.rmtree(cluster.directory / dead_node / "data")
    cluster.run("node", "remove", dead_node, code=ExitCode.REJECTED)
    # The lost blob does not block the replacement of another member. New blobs reach both live voters.
    with background_uploads(cluster) as uploaded:
        digests = list(uploaded)
        cluster.run("node", "replace", "leader", "n5")
        assert all(len(find_replicas(cluster, upload)) == 2 for upload in digests)
    cluster.run("node", "replace", dead_node, "n6", "--force")
    assert cluster.json("blob", "list", digest)[0]["locations"] == []


@pytest.mark.hosts
@pytest.mark.long
@pytest.mark.parametrize(("rate", "size_bytes"), [("2mbit", 4_000_000), ("100mbit", 200_000_000)])
def test_slow_link_carries_each_replica_once(tmp_path: Path, rate: str, size_bytes: int) -> None:
    with network(*INITIAL_MEMBERS, "w1", directory=tmp_path) as hosts:
        shell_setup, _ = replay_commands(hosts, documented_commands(PAGE, "Manual deployment"))
        m1 = hosts["m1"]
        w1 = hosts["w1"]
        m1.run(f"{shell_setup}; raftctl cluster invite workers --role worker; scp workers.join m1.join w1:")
        m1.run(f"{shell_setup}; for name in m1 m2 m3; do raftctl node cordon $name; done")

        limit = f"tc qdisc add dev eth0 root tbf rate {rate} burst 64kb latency 100ms"
        w1.run(limit)
        w1.start("exec raftd run --join-file workers.join --slots 2")

        # Five replicas cross the link: two (a majority) for each of two task outputs, and one from `blob put`.
        m1.run(
            f"{shell_setup}; raftctl run -d --array 1-2 --out 'o{{}}' 'head -c {size_bytes} /dev/urandom >o{{}}'"
        )
        m1.run(f"{shell_setup}; raftctl wait last", timeout_s=200)
        w1.run(f"{shell_setup}; head -c {size_bytes} /dev/urandom >in; raftctl blob put in", timeout_s=200)
        _, _, counters = w1.run("tc -s qdisc show dev eth0").partition("Sent ")
        sent_bytes = int(counters.split()[0])
        print(f"sent {sent_bytes / size_bytes:.2f} times the size of a file, for five replicas")
        assert 5 * size_bytes < sent_bytes < 6.5 * size_bytes, "headers and lost packets count, too"

        # Transfers also complete when every link is slow.
        for name in INITIAL_MEMBERS:
            hosts[name].run(limit)
        w1.run(f"{shell_setup}; raftctl run --in in --out copy 'cp in copy' && cmp in copy", timeout_s=200)


@pytest.mark.hosts
@pytest.mark.long
def test_full_disk_reserves_log_space_and_recovers(tmp_path: Path) -> None:
    with network("m1", directory=tmp_path) as hosts:
        run = hosts["m1"].run
        run("mkdir disk && mount -t tmpfs -o size=300m none disk && raftctl cluster prepare test m1:7411")
        hosts["m1"].start("exec raftd run --join-file m1.join --data-dir disk/data")
        raftctl = "raftctl --join-file m1.join"
        run(f"{raftctl} cluster wait --for healthy")

        # Upload until the node rejects a blob, and says how to find those to remove.
        put = f"head -c 20000000 /dev/urandom | {raftctl} blob put -"
        assert "blob list" in run(f"for name in $(seq 15); do {put} --name b$name 2>&1 || break; done")

        def free_bytes() -> int:
            return int(run("df -B1 --output=avail disk").split()[-1])

        free_before = free_bytes()
        assert free_before > 60_000_000  # reserved for the log

        # Removing one blob makes space for another.
        run(f"{raftctl} blob remove b1")
        wait_until(lambda: free_bytes() > free_before + 19_000_000, timeout_s=100, what="free space")
        run(put)
