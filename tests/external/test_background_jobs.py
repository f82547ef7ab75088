"""The background jobs guide with production servers and a real model. Only ``scripts/nightly jobs`` runs this file."""

import json
from pathlib import Path

import pytest

from tests.support.doc_examples import parse_steps, replay_steps
from tests.support.process_cluster import ClusterFactory
from tests.support.report_service import GUIDE, SERVER_OPTIONS, audit_service

pytestmark = [pytest.mark.check("jobs"), pytest.mark.timeout(900)]


@pytest.mark.parametrize("server", SERVER_OPTIONS)
def test_service_loses_and_duplicates_no_task(
    make_cluster: ClusterFactory, tmp_path: Path, server: str
) -> None:
    audit_service(make_cluster(3, default_timers=True), tmp_path, server, 1000)


def test_batch_inference(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(3, name="default")
    replay_steps(parse_steps(GUIDE, "Batch inference"), cluster.home, tmp_path)

    rows = [json.loads(line) for line in (tmp_path / "embeddings.jsonl").read_text().splitlines()]
    assert [row["row"] for row in rows] == [number for number in range(300) if number != 117]
    assert {len(row["embedding"]) for row in rows} == {384}
    assert len({tuple(row["embedding"]) for row in rows}) == len(rows)
