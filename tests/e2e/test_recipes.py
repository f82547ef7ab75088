"""The recipes of docs/recipes.md. ``pipeline.py`` runs the sample sheet, and ``plugins.py`` runs Snakemake."""

import gzip
from dataclasses import replace
from pathlib import Path

import pytest

from tests.e2e.conftest import ClusterFactory, ProcessCluster
from tests.e2e.test_documents import Command, follow, recipe
from tests.support import wait_until


def test_make_runs_each_rule_as_a_task(cluster: ClusterFactory, tmp_path: Path) -> None:
    one = cluster(1, name="default")
    for sample in "abc":
        (tmp_path / f"{sample}.fq").write_text(sample)
    follow(recipe("make"), one.home, tmp_path)
    assert [gzip.decompress(path.read_bytes()) for path in sorted(tmp_path.glob("*.gz"))] == [
        b"a",
        b"b",
        b"c",
    ]
    assert [task["state"] for task in one.tasks()] == ["succeeded"] * 3


def test_a_nightly_job_has_a_lock_and_runs_by_hand_once_a_day(
    cluster: ClusterFactory, tmp_path: Path
) -> None:
    one = cluster(1, "--slots", "2", name="default")
    (tmp_path / "backup.sh").write_text(
        "#!/bin/sh\nmkdir lock || touch overlap\nsleep 1; rmdir lock\n"
        'if [ -n "$RAFTD_SCHEDULED_AT" ]; then echo the disk is full >&2; exit 1; fi\necho once >> by_hand\n'
    )
    (tmp_path / "backup.sh").chmod(0o755)
    # Run every second, and let the day not change between two commands.
    schedule, by_hand, runs, logs = (
        replace(step, line=step.line.replace("30 2 * * *", "* * * * * *").replace("%F", "today"))
        for step in recipe("A nightly job")
        if isinstance(step, Command)
    )
    follow([schedule, by_hand, by_hand], one.home, tmp_path)
    failed = wait_until(lambda: one.tasks("--name", "backup", "--state", "failed"), 60, "a run has failed")
    assert "the disk is full" in failed[0]["reason"]
    one.run("cancel", "backup")
    one.run("cluster", "wait", "--for", "idle")
    follow([runs, replace(logs, output="the disk is full\n")], one.home, tmp_path)
    assert (tmp_path / "by_hand").read_text() == "once\n"
    assert not (tmp_path / "overlap").exists()


def test_a_colleague_gets_one_gpu_for_each_task(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    (tmp_path / "train.py").write_text(
        "import os, sys\nprint(os.environ['CUDA_VISIBLE_DEVICES'], file=open(sys.argv[2] + '.gpu', 'w'))"
    )
    follow(recipe("A shared machine with GPUs"), home, tmp_path)
    assert {(tmp_path / f"{rate}.gpu").read_text() for rate in (0.1, 0.01)} <= {"4\n", "5\n"}
    assert [task["owner"] for task in ProcessCluster("default", home).tasks()] == ["anna", "anna"]
