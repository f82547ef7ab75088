"""Recovery after all members were down: expired worker certificates and changed addresses."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from raftd.security.certificates import read_validity
from raftd.storage.key_files import read_certificate
from tests.support.ports import free_ports
from tests.support.process_cluster import ClusterFactory, ProcessCluster, wait_for_log
from tests.support.waiting import wait_until


def test_worker_rejoins_after_certificate_expiry(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    (tmp_path / "short.toml").write_text("certificate_ttl = 10\n")
    cluster = make_cluster(1, "--workers", "1", "--config", str(tmp_path / "short.toml"))
    cluster.run("node", "cordon", "n1")  # only the worker runs tasks

    # Without a member, the worker cannot renew its certificate.
    cluster.run("kill", "n1")
    data = str(cluster.directory / "w1" / "data")
    wait_until(
        lambda: read_validity(read_certificate(data)).expires < datetime.now(UTC), timeout_s=30, what="expiry"
    )

    cluster.run("node", "start", "n1")
    task = cluster.submit("noop")
    cluster.run("task", "wait", task, "--timeout", "40s")
    assert cluster.task(task)["attempts"][-1]["node"] == "w1"


@contextmanager
def run_member(cluster: ProcessCluster, name: str, *options: str) -> Iterator[Path]:
    """Run a member from its join file, and yield the path of its log."""
    log = cluster.home / f"{name}.log"
    argv = [sys.executable, "-m", "raftd", "run", f"--join-file={name}.join", f"--data-dir={name}", *options]
    with (
        log.open("w") as output,
        subprocess.Popen(argv, stderr=output, cwd=cluster.home, env=cluster.environment) as process,
    ):
        try:
            yield log
        finally:
            process.terminate()


def test_members_at_new_addresses_recover_with_suggested_peer_option(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(size=0)  # not started yet
    old1, old2, new1, new2 = (f"127.0.0.1:{port}" for port in free_ports(4))
    run_task = ("--join-file", "n1.join", "submit", "noop", "--wait", "--timeout", "60s")
    wait = ("--join-file", "n1.join", "cluster", "wait", "--for", "healthy", "--timeout", "60s")

    # Bootstrap at the old addresses, then change all of them.
    cluster.run("cluster", "prepare", "test", old1, old2)
    with run_member(cluster, "n1"), run_member(cluster, "n2"):
        cluster.run(*wait)
    for file in cluster.home.glob("*.join"):
        file.write_text(file.read_text().replace(old1, new1).replace(old2, new2))

    # n1 cannot find n2, and logs the option that fixes this.
    with run_member(cluster, "n2"):
        with run_member(cluster, "n1") as log:
            wait_for_log(log, "@HOST:PORT")
        peer = re.findall(r"--peer (\S+)", log.read_text())[0].replace("HOST:PORT", new2)
        with run_member(cluster, "n1", "--peer", peer):
            cluster.run(*wait)
            cluster.run(*run_task)
