"""The sample sheet of docs/guide/recipes.md. Needs bwa and samtools.

The recipe runs the jobs map, sort and count over the samples a, b and c, whose reads it expects in a.fq, b.fq and c.fq.
Its task "alarm" sends mail if a sample fails.
"""

import os
import subprocess
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from tests.support.doc_examples import Command, recipe, replay_steps
from tests.support.process_cluster import ClusterFactory

pytestmark = [pytest.mark.check("pipeline"), pytest.mark.requires("bwa", "samtools")]

READS = {"a.fq": 10, "b.fastq": 20, "c.fq": 30}
"""The number of reads in each file. Sample b's file is deliberately misnamed."""

READ_LENGTH = 100


def fastq_record(genome: str, index: int) -> str:
    """Return a read that matches the genome exactly, so that the pipeline counts it."""
    start = index * READ_LENGTH
    bases = genome[start : start + READ_LENGTH]
    qualities = "I" * READ_LENGTH
    return f"@{index}\n{bases}\n+\n{qualities}\n"


def test_retry_completes_sample_with_missing_reads(
    make_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    genome = "".join(Random(1).choices("ACGT", k=5000))
    (tmp_path / "ref.fa").write_text(f">genome\n{genome}\n")
    subprocess.run(["bwa", "index", "ref.fa"], cwd=tmp_path, check=True)
    for name, count in READS.items():
        (tmp_path / name).write_text("".join(fastq_record(genome, index) for index in range(count)))

    # A fake mail program records each alarm.
    (tmp_path / "mail").write_text("#!/bin/sh\necho sent >> mails\n")
    (tmp_path / "mail").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    cluster = make_cluster(size=1, name="default")

    *submit, wait, repair, retry, wait_again = recipe("Sample sheet pipeline")
    replay_steps(submit, cluster.home, tmp_path)
    # Two more stages show that --in takes a file from the retry.
    keep = ("--after=count:each", "--out={s}.txt", "cp", f"{tmp_path}/{{s}}.txt", ".")
    cluster.run("run", "-d", "--name=keep", "--each=s=a,b,c", *keep)
    cluster.run("run", "-d", "--name=merge", "--in=keep:*.txt", "cat a.txt b.txt c.txt")

    # Sample b fails, because its file has the wrong extension.
    replay_steps([wait], cluster.home, tmp_path)
    assert sorted(path.name for path in tmp_path.glob("*.txt")) == ["a.txt", "c.txt"]
    assert "b.fq" in (tmp_path / "logs/b.log").read_text()

    # After the fix, a retry completes every stage, including the two that the recipe's output lacks.
    assert isinstance(retry, Command)
    retry = replace(retry, output="j1: 5 tasks queued (j1 j2 j3 j4 t14)\n")
    replay_steps([repair, retry, wait_again], cluster.home, tmp_path)
    cluster.run("wait", "count", "alarm", "merge")
    assert cluster.run("logs", "merge").stdout.split() == ["10", "20", "30"]
    assert (tmp_path / "mails").read_text() == "sent\n"
