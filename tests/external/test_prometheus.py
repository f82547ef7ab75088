"""The alerts of ``docs/deployment/monitoring.md`` in a real Prometheus, while a leader is killed and a disk is full.

Only ``scripts/nightly`` runs this file, because it needs root and Debian's package ``prometheus``.
"""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from tests.support.monitoring import ALERTS, PAGE, dashboard_queries, metrics_urls, read_url
from tests.support.ports import free_port
from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("prometheus"), pytest.mark.root, pytest.mark.requires("prometheus")]

SMALL_SEGMENTS = "segment_bytes = 65536\n"
"""Small segments make a node allocate disk space soon."""

FULL_NODE = "n2"


@contextmanager
def small_disk(path: Path) -> Iterator[None]:
    """Mount an 8 MB file system during the block."""
    path.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


class Prometheus:
    """A Prometheus server configured as documented, but with a one-second scrape interval.

    Args:
        directory: holds its files.
        targets: node addresses to scrape.
    """

    def __init__(self, directory: Path, targets: list[str]) -> None:
        page = PAGE.read_text()
        (config,) = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
        config = re.sub(r"targets: .*", f"targets: {json.dumps(targets)}", config).replace("15s", "1s")
        (directory / "prometheus.yml").write_text(config)
        (directory / "alerts.yml").write_text(ALERTS.read_text())

        # The page has a sed command that makes alerts fire immediately.
        (remove_alert_delays,) = re.findall(r"^sed .*", page, re.MULTILINE)
        for command in (
            "promtool check rules alerts.yml",
            remove_alert_delays,
            "promtool check config prometheus.yml",
        ):
            subprocess.run(["sh", "-c", command], check=True, cwd=directory)

        self.address = f"127.0.0.1:{free_port()}"
        with (directory / "prometheus.log").open("w") as log:
            self.process = subprocess.Popen(
                ["prometheus", "--config.file=prometheus.yml", f"--web.listen-address={self.address}"],
                cwd=directory,
                stderr=log,
            )

    def call_api(self, path: str, **query: str) -> Any:
        """Call the Prometheus HTTP API."""
        response = json.loads(read_url(f"http://{self.address}/api/v1/{path}?{urlencode(query)}"))
        assert response["status"] == "success", response
        return response["data"]

    def firing(self) -> set[tuple[str, str]]:
        """Return the firing alerts, each with its node's address."""
        alerts = self.call_api("alerts")["alerts"]
        return {
            (alert["labels"]["alertname"], alert["labels"].get("instance", ""))
            for alert in alerts
            if alert["state"] == "firing"
        }

    def is_ready(self) -> bool:
        """Return whether every node has been scraped."""
        assert self.process.poll() is None, "Prometheus exited; see prometheus.log"
        try:
            return all(target["health"] == "up" for target in self.call_api("targets")["activeTargets"])
        except OSError:
            return False


@contextmanager
def run_prometheus(cluster: ProcessCluster, directory: Path) -> Iterator[Prometheus]:
    """Run a Prometheus for this cluster."""
    addresses = [urlsplit(url).netloc for url in metrics_urls(cluster).values()]
    prometheus = Prometheus(directory, addresses)
    try:
        wait_until(prometheus.is_ready, timeout_s=60, what="Prometheus has scraped all nodes")
        yield prometheus
    finally:
        prometheus.process.terminate()
        prometheus.process.wait(timeout=30)


def fill_disk(disk: Path) -> Path:
    """Write a file until the disk is full. Return its path."""
    path = disk / "filler"

    def write() -> None:
        with path.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))

    with pytest.raises(OSError, match="No space left"):
        write()
    return path


@pytest.mark.timeout(600)
def test_alerts_fire_and_resolve(make_cluster: ClusterFactory, home: Path, tmp_path: Path) -> None:
    (tmp_path / "small.toml").write_text(SMALL_SEGMENTS)
    cluster = make_cluster(size=0)  # not started yet
    with small_disk(cluster.directory / FULL_NODE / "data"):
        try:
            cluster.up(5, "--metrics", "--config", str(tmp_path / "small.toml"))
            with run_prometheus(cluster, tmp_path) as prometheus:
                check_alerts(cluster, prometheus)
                check_dashboard(prometheus)
        finally:
            cluster.run("cluster", "down", "--yes")


def check_dashboard(prometheus: Prometheus) -> None:
    """Assert that every dashboard query returns data."""
    for query in dashboard_queries():
        response = prometheus.call_api(
            "query", query=query.replace("$job", "raftd").replace("$__rate_interval", "1m")
        )
        # Local clusters have no certificates.
        assert response["result"] or "certificate" in query, f"no data for {query}"


def check_alerts(cluster: ProcessCluster, prometheus: Prometheus) -> None:
    """Fill a disk and kill the leader. Both alerts must fire, then resolve after recovery."""
    addresses = {name: urlsplit(url).netloc for name, url in metrics_urls(cluster).items()}
    disk_full = ("RaftdDiskFull", addresses[FULL_NODE])

    def submit_and_check_alert() -> bool:
        cluster.run("submit", "noop", "--array", "0-99", code=None)  # eventually needs a new segment
        return disk_full in prometheus.firing()

    assert disk_full not in prometheus.firing()
    filler = fill_disk(cluster.directory / FULL_NODE / "data")
    wait_until(submit_and_check_alert, timeout_s=120, what="the alert for the full disk")

    leader = cluster.leader()
    assert leader != FULL_NODE, "a leader whose disk is full transfers its leadership"
    node_down = ("RaftdNodeDown", addresses[leader])
    os.kill(cluster.pid(leader), signal.SIGKILL)
    wait_until(lambda: {disk_full, node_down} <= prometheus.firing(), timeout_s=60, what="both alerts")

    filler.unlink()
    cluster.run("node", "start", leader)
    wait_until(
        lambda: not {disk_full, node_down} & prometheus.firing(), timeout_s=60, what="both alerts resolve"
    )
