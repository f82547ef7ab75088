"""Metrics and JSON logs."""

import json
import re

from tests.support.monitoring import metrics_urls, read_url, referenced_metrics
from tests.support.process_cluster import ClusterFactory


def test_a_cluster_serves_metrics_and_writes_its_logs_as_json(cluster: ClusterFactory) -> None:
    made = cluster(1, "--workers", "1", "--metrics", "--log-format", "json")
    made.run("submit", "noop", "--wait")
    urls = metrics_urls(made)
    member, worker = read_url(urls["n1"]), read_url(urls["w1"])
    assert 'raftd_tasks_finished_total{kind="noop",state="succeeded"} 1.0' in member
    assert "raftd_task_start_delay_seconds_count 1.0" in member
    assert 'raftd_node_info{node="w1",role="worker"' in worker
    assert 'raftd_degraded_blobs{state="lost"} 0.0' in member
    # Each histogram has the metrics `_bucket`, `_count` and `_sum`.
    known = {name for _, name, _ in re.findall(r"^(# TYPE )(\S+) (.*)", member, re.MULTILINE)}
    named = {re.sub("_(bucket|count|sum)$", "", name) for name in referenced_metrics()}
    assert len(named) > 20
    assert named <= known
    lines = [json.loads(line) for line in (made.directory / "n1" / "raftd.log").read_text().splitlines()]
    assert {(*line,) for line in lines} == {("time", "level", "node", "logger", "message", "traceback")}
    assert {line["node"] for line in lines} == {"n1"}
