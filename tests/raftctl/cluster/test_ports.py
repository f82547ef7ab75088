"""Port allocation for local clusters. Candidates come from ``ports.PORTS``, minus the ephemeral range.

A node needs three ports: `node_ports` returns its client port and the derived peer and metrics ports.
"""

import os
import socket
from pathlib import Path

import pytest

from raftctl.cluster import ports
from raftctl.discovery.cluster_record import ClusterRecord
from raftd.errors import RaftdError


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


def test_port_search_fails_without_loopback_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """On an IPv6-only machine, no port will ever become available."""
    monkeypatch.setattr(ports, "HOST", "192.0.2.1")  # reserved for documentation, so no machine has it
    with pytest.raises(RaftdError, match=r"cannot bind 192\.0\.2\.1"):
        ports.find_free_ports(1)
    with pytest.raises(RaftdError, match="cannot bind"):
        ports.find_port_conflict(21_000)


@pytest.mark.parametrize("port_index", [1, 2], ids=["peer", "metrics"])
def test_port_is_skipped_if_derived_port_is_taken(monkeypatch: pytest.MonkeyPatch, port_index: int) -> None:
    first, second, third = ports.find_free_ports(3)
    busy_port = ports.node_ports(first)[port_index]
    with socket.create_server(("127.0.0.1", busy_port)):
        assert ports.find_port_conflict(first) == busy_port
        assert ports.find_port_conflict(second) is None

        # The first candidate's derived port is bound, and the second one's is reserved.
        monkeypatch.setattr(ports, "_candidates", lambda: iter([first, second, third]))
        assert ports.find_free_ports(1, reserved={ports.node_ports(second)[port_index]}) == (third,)


def test_port_search_fails_when_range_is_exhausted(monkeypatch: pytest.MonkeyPatch) -> None:
    candidates = range(21_000, 21_040)
    # Ignore this machine's ephemeral range.
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", Path(os.devnull, "none"))
    monkeypatch.setattr(ports, "PORTS", candidates)
    monkeypatch.setattr(ports, "FALLBACK_ATTEMPTS", 0)  # do not ask the OS for other ports
    with pytest.raises(RaftdError, match="not enough free ports"):
        ports.find_free_ports(len(candidates) + 1)
