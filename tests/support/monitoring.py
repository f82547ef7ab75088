"""Reads ``docs/deployment/monitoring.md``, its alert and dashboard files, and a cluster's metrics."""

import json
import re
import urllib.request
from typing import Any

from tests.support import ROOT
from tests.support.process_cluster import ProcessCluster

PAGE = ROOT / "docs/deployment/monitoring.md"
ALERTS = ROOT / "docs" / "monitoring" / "alerts.yml"
DASHBOARD = ROOT / "docs" / "monitoring" / "dashboard.json"


def read_url(url: str) -> str:
    """Fetch a URL and return the response body."""
    with urllib.request.urlopen(url, timeout=30) as response:
        return str(response.read().decode())


def metrics_urls(cluster: ProcessCluster) -> dict[str, str]:
    """Return each node's metrics URL."""
    return {node["id"]: node["metrics"] for node in cluster.json("cluster", "info")["nodes"]}


def dashboard_queries() -> list[str]:
    """Return all queries of the dashboard."""
    panels: list[dict[str, Any]] = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel["targets"]]


def referenced_metrics() -> set[str]:
    """Return every metric referenced by the guide, the alerts or the dashboard."""
    text = "\n".join(path.read_text() for path in (PAGE, ALERTS, DASHBOARD))
    return set(re.findall(r"\b(?:raftd|process)_\w+", text))
