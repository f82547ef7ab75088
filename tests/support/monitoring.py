"""What the tests of ``docs/monitoring.md`` read: its files, and the metrics of a cluster."""

import json
import re
import urllib.request
from typing import Any

from tests.support import ROOT
from tests.support.process_cluster import ProcessCluster

PAGE = ROOT / "docs" / "monitoring.md"
ALERTS = ROOT / "docs" / "monitoring" / "alerts.yml"
DASHBOARD = ROOT / "docs" / "monitoring" / "dashboard.json"


def read_url(url: str) -> str:
    """Return what a local server answers."""
    with urllib.request.urlopen(url, timeout=30) as answer:
        return str(answer.read().decode())


def metrics_urls(cluster: ProcessCluster) -> dict[str, str]:
    """Return the address of each node's metrics."""
    return {node["id"]: node["metrics"] for node in cluster.json("cluster", "info")["nodes"]}


def dashboard_queries() -> list[str]:
    """Return all queries of the dashboard."""
    panels: list[dict[str, Any]] = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel["targets"]]


def named_metrics() -> set[str]:
    """Return all metrics that the page, the alerts and the dashboard name."""
    text = "\n".join(path.read_text() for path in (PAGE, ALERTS, DASHBOARD))
    return set(re.findall(r"\b(?:raftd|process)_\w+", text))
