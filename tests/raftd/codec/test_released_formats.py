"""Released formats stay readable, and a newer format is used only once every node supports it."""

from __future__ import annotations

import json
import os
import re
from enum import IntEnum

import pytest
from hypothesis import given

from raftd import __version__
from raftd.base.formats import BASE_FORMAT, FORMAT
from raftd.codec.entries import encode_batch
from raftd.codec.released_formats import SCHEMA_DIR, newer_features
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import Batch, Cancel, Header, SetSettings, UseFormat
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.tables import as_task
from tests.raftd.codec.formats import describe, previous_format
from tests.raftd.scheduler.histories import SMALL, Historian, lengths, play, seeds
from tests.raftd.scheduler.world import BOOTSTRAP

OLD = FORMAT - 1


@previous_format()
def test_what_is_newer_than_a_format_is_found() -> None:
    class Condition(IntEnum):
        OK = 1
        LATER = 9

    assert list(newer_features((Cancel(1), Condition.OK), OLD)) == []
    later = (UseFormat(FORMAT), Cancel(1, by="ada"), Condition.LATER)
    assert list(newer_features(later, OLD)) == ["UseFormat", "Cancel.by", "Condition.LATER"]


@previous_format()
def test_new_settings_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.codec.released_formats._SETTING_NAMES", ("max_queue", "later"))
    changes = SetSettings((("max_queue", 5), ("later", 1), ("of no version", 1)))
    assert list(newer_features(changes, OLD)) == ["the setting later"]


@previous_format()
def test_commands_that_old_nodes_do_not_know_are_not_written() -> None:
    header = Header(1, 1, format=OLD)
    assert encode_batch(Batch(header, (Cancel(1),)))
    with pytest.raises(ValueError, match=f"UseFormat is newer than format {OLD}"):
        encode_batch(Batch(header, (Cancel(1), UseFormat(FORMAT))))


@given(seeds, lengths)
def test_the_state_contains_nothing_that_old_nodes_do_not_know(seed: int, length: int) -> None:
    """A node with an old version would lose it, and then have another state than the others.

    If this fails, a new rule must begin with a new format: look at ``State.format``.
    """
    for number in range(BASE_FORMAT, FORMAT):
        machine, historian = StateMachine(State(SMALL)), Historian(seed)
        machine.apply_bootstrap(1, BOOTSTRAP)
        machine.state.format = number
        for index in range(2, length + 2):
            entry = historian.entry(machine.state)
            if isinstance(entry, Batch):
                known = tuple(one for one in entry.commands if not any(newer_features(one, number)))
                entry = Batch(entry.header, tuple(one for one in known if not isinstance(one, UseFormat)))
            play(machine, index, entry)
        frozen = machine.state.freeze()
        tasks = tuple(as_task(task) for chunk in frozen.tasks for task in chunk.values())
        jobs = tuple(job for chunk in frozen.jobs for job in chunk.values())
        blobs = tuple(blob for chunk in frozen.blobs for blob in chunk.values())
        state = (frozen.head, frozen.nodes, jobs, tasks, blobs, frozen.blob_names, frozen.arrays)
        assert list(newer_features(state, number)) == []


def breaking_changes(before: dict[str, list[str]], now: dict[str, list[str]]) -> list[str]:
    """Return the breaking changes: anything but new records and appended fields or enum values."""
    return [
        f"{name}: {text}"
        for name, parts in before.items()
        for position, text in enumerate(parts)
        if position >= len(now.get(name, ())) or not is_compatible(text, now[name][position])
    ]


def is_compatible(before: str, now: str) -> bool:
    """Return whether a field keeps its name and default, and still accepts all its types."""
    (kind, _, default), (kind_now, _, default_now) = before.partition(" = "), now.partition(" = ")
    has_types = set(re.findall(r"\w+", kind)) <= set(re.findall(r"\w+", kind_now))
    return kind.split()[0] == kind_now.split()[0] and default == default_now and has_types


def test_changes_of_released_fields_are_found() -> None:
    before = {"A": ["one int", "two B | C = ''"], "tag of A": ["1"]}
    assert (
        breaking_changes(
            before, {"A": ["one int", "two B | D | C = ''", "three int = 0"], "tag of A": ["1"], "D": []}
        )
        == []
    )
    for broken in (
        {"A": ["one int"]},
        {"A": ["two B | C = ''", "one int"]},
        {"A": ["one str", "two B | C = ''"]},
        {"A": ["one int", "two B | C = 'x'"]},
        {"A": ["one int", "two B = ''"]},
        {"tag of A": ["2"]},
    ):
        assert breaking_changes(before, before | broken)


@pytest.mark.parametrize("number", range(BASE_FORMAT, FORMAT + 1))
def test_later_versions_still_read_every_released_format(number: int) -> None:
    file = SCHEMA_DIR / f"{number}.json"
    if "UPDATE_GOLDEN" in os.environ and not file.exists():
        SCHEMA_DIR.mkdir(exist_ok=True)
        file.write_text(json.dumps(describe(), indent=1) + "\n", encoding="utf-8")
    if number == FORMAT and not file.exists():
        assert "dev" in __version__, "before a release: UPDATE_GOLDEN=1 scripts/test tests/raftd/codec"
        return
    before, now = json.loads(file.read_text(encoding="utf-8")), describe()
    assert breaking_changes(before, now) == [], (
        "never change or remove a released field; docs/internals/formats.md says what to do"
    )
    if number == FORMAT:
        assert now == before, (
            "this format was released: raise FORMAT in raftd/base/formats.py (docs/internals/formats.md)"
        )
