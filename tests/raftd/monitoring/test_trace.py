"""Tests for the trace: size-limited JSON Lines files whose writer never blocks or stops the node."""

import json
import logging
import resource
import time
from pathlib import Path
from typing import Any

import pytest

from raftd.monitoring.trace import TraceWriter
from raftd.raft.messages import RequestVote
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Transition
from raftd.raft.types import Config, Configuration, Event, HardState, Role
from tests.raftd.raft.memory_log import MemoryLog

NAMES = {1: "n1", 2: "n2"}
"""Store 3 has no name, so the trace shows its id as 16 hex digits."""


def make_transition(event: Event = Event.ELECTION_STARTED, **fields: Any) -> Transition:
    defaults = {
        "node": 1, "role": Role.CANDIDATE, "term": 5, "vote": 1, "leader": 0, "last_index": 7, "commit": 6,
        "configuration": Configuration(voters=(1, 2, 3)),
    }  # fmt: skip
    return Transition(event=event, **{**defaults, **fields})


def make_writer(file: Path) -> TraceWriter:
    return TraceWriter(file, lambda store_id: NAMES.get(store_id, ""))


def read_lines(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def read_terms(file: Path) -> list[int]:
    return [line["term"] for line in read_lines(file)]


def test_line_contains_event_and_node_state(tmp_path: Path) -> None:
    start_ms = time.time_ns() // 1_000_000
    trace = make_writer(tmp_path / "trace")
    trace.on_transition(make_transition())
    trace.on_transition(
        make_transition(
            Event.VOTE_GRANTED,
            vote=2,
            message=RequestVote(sender=3, receiver=1, term=5, last_log_index=7, last_log_term=4),
        )
    )
    trace.on_transition(
        make_transition(
            Event.CONFIGURATION_CHANGED,
            configuration=Configuration(voters=(1, 2), learners=(3,), outgoing=(1, 3)),
        )
    )
    trace.on_transition(make_transition(Event.TRANSFER_STARTED, transfer_target=2))
    trace.close()

    first, vote, reconfiguration, transfer = read_lines(tmp_path / "trace")
    assert start_ms <= first.pop("time_ms") <= time.time_ns() // 1_000_000
    assert first == {
        "node": "n1",
        "event": "starts an election",
        "role": "candidate",
        "term": 5,
        "vote": "n1",
        "leader": "",
        "last_index": 7,
        "commit_index": 6,
        "message": "",
        "voters": ["n1", "n2", "0000000000000003"],
    }
    assert vote["message"] == "RequestVote of term 5 from 0000000000000003"
    assert reconfiguration["voters"] == ["n1", "n2"]
    assert reconfiguration["learners"] == ["0000000000000003"]
    assert reconfiguration["outgoing"] == ["n1", "0000000000000003"]
    assert transfer["transfer_target"] == "n2"


def test_raw_node_transitions_are_traced_with_their_trigger(tmp_path: Path) -> None:
    trace = make_writer(tmp_path / "trace")
    config = Config(id=1, jitter=lambda n: 0)
    raw = RawNode(
        config,
        Configuration(voters=(1, 2)),
        HardState(term=4, vote=0, commit=0),
        MemoryLog(),
        on_transition=trace.on_transition,
    )
    raw.step(RequestVote(sender=2, receiver=1, term=5, last_log_index=0, last_log_term=0))

    lines = read_lines(tmp_path / "trace")
    request = "RequestVote of term 5 from n2"
    assert [(line["event"], line["term"], line["vote"], line["message"]) for line in lines] == [
        ("started", 4, "", ""),
        ("heard a later term", 5, "", request),
        ("gave a vote", 5, "n2", request),
    ]
    trace.close()


def test_file_is_rotated_at_size_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.monitoring.trace.MAX_BYTES", 1000)
    trace = make_writer(tmp_path / "trace")
    for term in range(100):
        trace.on_transition(make_transition(term=term))
    trace.close()

    sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
    assert sizes.keys() == {"trace", "trace.1"}
    assert max(sizes.values()) <= 1000
    assert read_terms(tmp_path / "trace")[-1] == 99


def test_existing_file_is_appended_to(tmp_path: Path) -> None:
    for term in (1, 2):
        trace = make_writer(tmp_path / "trace")
        trace.on_transition(make_transition(term=term))
        trace.close()
    assert read_terms(tmp_path / "trace") == [1, 2]


def test_full_disk_drops_whole_lines_and_warns_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    file = tmp_path / "trace"
    trace = make_writer(file)
    trace.on_transition(make_transition(term=1))

    # Simulate a full disk: only the first 10 bytes of the next line fit.
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (file.stat().st_size + 10, limits[1]))
    try:
        for _ in range(100):
            trace.on_transition(make_transition(term=2))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    trace.on_transition(make_transition(term=3))
    trace.close()

    terms = read_terms(file)
    assert terms[0] == 1
    assert terms[-1] == 3
    assert [record.getMessage().partition(":")[0] for record in caplog.records] == [
        f"failed to write trace file {file}, dropping lines",
        f"trace file {file} is writable again; up to 100 lines are missing",
    ]
