"""``--tail`` for task output and events."""

from __future__ import annotations

import pytest

from raftctl.client.models import LogChunk, OutputStream
from raftctl.commands.waiting.task_output import last_lines
from tests.raftctl.harness.cli_runner import CliRunner
from tests.raftctl.harness.cluster import ThreadedCluster


@pytest.mark.parametrize(
    ("payloads", "count", "expected"),
    [
        pytest.param([b"a\nb\nc\n"], 2, b"b\nc\n", id="one-chunk"),
        pytest.param([b"a\nb\nc"], 2, b"b\nc", id="no-final-newline"),
        pytest.param([b"a\nbe", b"tter\nc", b"\n"], 2, b"better\nc\n", id="line-spans-chunks"),
        pytest.param([b"a\n", b"b\n"], 5, b"a\nb\n", id="fewer-lines"),
        pytest.param([b"a\n", b"b\n"], 0, b"", id="zero"),
        pytest.param([b"a\n", b"b\n"], None, b"a\nb\n", id="unlimited"),
        pytest.param([], 3, b"", id="no-output"),
    ],
)
def test_last_lines_spans_chunk_boundaries(payloads: list[bytes], count: int | None, expected: bytes) -> None:
    chunks = [LogChunk(OutputStream.STDOUT, data, "n1", attempt=1, offset=0) for data in payloads]
    assert b"".join(chunk.data for chunk in last_lines(chunks, count)) == expected


@pytest.mark.parametrize("flags", [(), ("-f",)])
def test_logs_tail_counts_lines_of_both_streams(
    flags: tuple[str, ...], cli: CliRunner, cluster: ThreadedCluster
) -> None:
    cluster.submit()
    cluster.write_output("t1", b"one\ntwo\n", stderr=b"three\n")
    cluster.finish_task("t1")

    result = cli("logs", *flags, "--tail", "2", "t1")
    assert result.code == 0
    assert result.out == "two\n"
    assert result.err == "three\n"


def test_events_tail_prints_latest_events(cli: CliRunner, cluster: ThreadedCluster) -> None:
    for _ in range(3):
        cli("submit", "noop")
    all_events = cli("events").out.splitlines()
    assert len(all_events) >= 3
    assert cli("events", "--tail", "2").out.splitlines() == all_events[-2:]
