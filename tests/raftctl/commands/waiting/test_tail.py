"""``--tail`` for task output and events."""

from __future__ import annotations

import pytest

from raftctl.client.models import LogChunk, OutputStream
from raftctl.commands.waiting.task_output import last_lines
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


@pytest.mark.parametrize(
    ("pieces", "count", "left"),
    [
        ([b"a\nb\nc\n"], 2, b"b\nc\n"),
        ([b"a\nb\nc"], 2, b"b\nc"),
        ([b"a\nbe", b"tter\nc", b"\n"], 2, b"better\nc\n"),
        ([b"a\n", b"b\n"], 5, b"a\nb\n"),
        ([b"a\n", b"b\n"], 0, b""),
        ([b"a\n", b"b\n"], None, b"a\nb\n"),
        ([], 3, b""),
    ],
)
def test_the_last_lines_of_an_output(pieces: list[bytes], count: int | None, left: bytes) -> None:
    chunks = [LogChunk(OutputStream.STDOUT, data, "n1", 1, 0) for data in pieces]
    assert b"".join(chunk.data for chunk in last_lines(chunks, count)) == left


@pytest.mark.parametrize("words", [(), ("-f",)])
def test_logs_and_events_begin_near_the_end(
    words: tuple[str, ...], shell: Shell, cluster: ThreadedCluster
) -> None:
    cluster.submit()
    cluster.write("t1", b"one\ntwo\n", b"three\n")
    cluster.end("t1")
    ran = shell("logs", *words, "--tail", "2", "t1")
    assert (ran.code, ran.out, ran.err) == (0, "two\n", "three\n")


def test_the_last_changes(shell: Shell, cluster: ThreadedCluster) -> None:
    for _ in range(3):
        shell("submit", "noop")
    everything = shell("events").out.splitlines()
    assert len(everything) >= 3
    assert shell("events", "--tail", "2").out.splitlines() == everything[-2:]
