"""The systemd units and the Helm chart in ``contrib``."""

import re
from pathlib import Path

import pytest

CONTRIB = Path(__file__).parents[2] / "contrib"
SYSTEMD_HARD_LIMIT = 524_288


@pytest.mark.parametrize("unit", ["raftd.service", "raft-pool.service"])
def test_unit_raises_the_soft_file_limit_and_keeps_the_hard_one(unit: str) -> None:
    """Tasks get the soft limit, and the node uses the hard one. Slurm passes a pool's limit on to its workers."""
    text = (CONTRIB / "systemd" / unit).read_text(encoding="utf-8")
    [(soft, hard)] = re.findall(r"(?m)^LimitNOFILE=(\d+):(\d+)$", text)
    assert 1024 < int(soft) <= SYSTEMD_HARD_LIMIT <= int(hard)


@pytest.mark.parametrize("template", ["members.yaml", "workers.yaml"])
def test_pod_raises_the_soft_file_limit_before_starting_its_node(template: str) -> None:
    text = (CONTRIB / "chart" / "templates" / template).read_text(encoding="utf-8")
    assert "ulimit -Sn" in text.partition("exec raftd")[0]
