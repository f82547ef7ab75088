"""Port allocation for local clusters. Candidates come from ``ports.PORTS``, minus the ephemeral range."""

from pathlib import Path

import pytest

from raftctl.cluster import ports
from raftctl.discovery.cluster_record import ClusterRecord


def test_port_allocation_avoids_ephemeral_ports(
    stopped_cluster: ClusterRecord, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    first_ephemeral = 10_500
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", tmp_path / "range")
    (tmp_path / "range").write_text(f"{first_ephemeral}\t65535\n")

    assert all(ports.PORTS.start <= port < first_ephemeral for port in ports.find_free_ports(9))


def test_port_allocation_avoids_ports_of_stopped_clusters(
    stopped_cluster: ClusterRecord, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", tmp_path / "range")
    (tmp_path / "range").write_text("1\t2\n")  # excludes no candidate
    monkeypatch.setattr(ports, "PORTS", [node.port for node in stopped_cluster.nodes])

    # Every candidate belongs to the stopped cluster, so the OS must assign a port.
    with ports.reserve_ports(count=1, timeout_s=1.0) as (port,):
        assert port not in ports.PORTS
