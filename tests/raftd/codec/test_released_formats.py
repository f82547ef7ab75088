"""Released formats stay readable, and a newer format is used only once every node supports it.

``previous_format()`` fakes a released format, ``OLD_FORMAT``, that lacks the command ``UseFormat`` and the field
``Cancel.by``. ``describe()`` returns the schema of the current code.
"""

from __future__ import annotations

import json
import re
from enum import IntEnum
from itertools import product

import pytest
from hypothesis import given
from msgspec import msgpack
from msgspec.structs import replace

from raftd.base.formats import BASE_FORMAT, FORMAT
from raftd.codec.entries import encode_batch
from raftd.errors import IncompatibleVersion
from raftd.scheduler.rules.request_ids import request_digest
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import Batch, Cancel, Header, SetSettings, UseFormat, Vacate
from raftd.scheduler.state.model import Attempt, AttemptOutcome, Condition, Dependency, TaskSpec
from raftd.scheduler.state.released_formats import (
    canonical_bytes,
    newer_features,
    reset_newer_fields,
    task_sizer,
)
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.tables import as_task
from raftd.spec.attempt_stats import AttemptStats, Usage
from raftd.spec.encoding import encode, encoded_bytes
from raftd.spec.records import Backoff, FencingToken
from tests.raftd.codec.formats import SCHEMA_DIR, describe, previous_format
from tests.raftd.codec.golden_files import IS_FREEZING, IS_RELEASE
from tests.raftd.scheduler.histories import SMALL_LIMITS, HistoryGenerator, apply_entry, lengths, seeds
from tests.raftd.scheduler.world import BOOTSTRAP
from tests.verification.sample_records import ATTEMPT, TASK

OLD_FORMAT = FORMAT - 1
TOKEN = FencingToken(1, 1)


@previous_format()
def test_newer_features_detects_records_fields_and_enum_values() -> None:
    # Enums are looked up by name, so this stands for a future version of the real ``Condition``.
    class Condition(IntEnum):
        OK = 1
        LATER = 9

    assert list(newer_features((Cancel(task_id=1), Condition.OK), OLD_FORMAT)) == []
    newer = (UseFormat(FORMAT), Cancel(task_id=1, by="ada"), Condition.LATER)
    assert list(newer_features(newer, OLD_FORMAT)) == ["UseFormat", "Cancel.by", "Condition.LATER"]


@previous_format()
def test_newer_features_detects_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    # Pretend that this version has added the setting "later". No version has the setting "unknown".
    monkeypatch.setattr("raftd.scheduler.state.released_formats._SETTING_NAMES", ("max_queue", "later"))
    changes = SetSettings((("max_queue", 5), ("later", 1), ("unknown", 1)))
    assert list(newer_features(changes, OLD_FORMAT)) == ["the setting later"]


@previous_format("SetSettings.by", "Placement.BINPACK")
def test_newer_features_detects_fields_and_enum_values_of_a_settings_change() -> None:
    assert list(newer_features(SetSettings((("placement", 1),)), OLD_FORMAT)) == []
    change = SetSettings((("placement", 2),), by="ada")
    assert list(newer_features(change, OLD_FORMAT)) == ["SetSettings.by", "Placement.BINPACK"]


@previous_format()
def test_newer_command_is_not_encoded_in_old_format() -> None:
    header = Header(cluster_time_ms=1, random_u64=1, format=OLD_FORMAT)
    assert encode_batch(Batch(header, (Cancel(task_id=1),)))
    with pytest.raises(IncompatibleVersion, match=f"UseFormat is not available .* format {OLD_FORMAT}"):
        encode_batch(Batch(header, (Cancel(task_id=1), UseFormat(FORMAT))))


@previous_format("AttemptStats.usage", "Attempt.started_at_ms")
def test_newer_field_counts_towards_size_only_if_set() -> None:
    attempt = Attempt(1, "n1", 0, 1, TOKEN, 5)
    old_bytes = encoded_bytes((1, "n1", 0, 1, TOKEN, 5))
    assert canonical_bytes(attempt) == old_bytes
    assert canonical_bytes(replace(attempt, gpus=("x" * 100,))) > old_bytes + 100


@pytest.mark.parametrize("newer", [(), ("Usage.cpu_ms",), ("Backoff.max_ms",), ("Attempt.gpus",)])
def test_task_sizer_agrees_with_canonical_size(newer: tuple[str, ...]) -> None:
    variants = [AttemptStats(usage=Usage(1, ms or 0), staging_ms=ms) for ms in (None, 0, 7, 2**40)]
    attempts = [
        replace(ATTEMPT, stats=stats)
        for stats in (AttemptStats(), AttemptStats(usage=Usage(1, 9)), *variants)
    ]
    histories = [(), *product(attempts), *product(attempts, repeat=2)]
    specs = [TaskSpec("noop", backoff=backoff) for backoff in (None, Backoff(max_ms=7))]
    with previous_format("AttemptStats.staging_ms", "Task.lease_expiries", *newer):
        for history, spec, count in product(histories, specs, (0, 1)):
            task = replace(TASK, attempts=history, spec=spec, lease_expiries=count)
            assert task_sizer()(task) == canonical_bytes(task)


@previous_format()
def test_canonical_form_keeps_the_tag() -> None:
    old_bytes = encoded_bytes((Cancel.__struct_config__.tag, 1, None, None))
    assert canonical_bytes(Cancel(task_id=1)) == old_bytes


@previous_format("Backoff.max_ms")
def test_newer_field_inside_sparse_record_counts_only_if_set() -> None:
    spec = TaskSpec("noop", backoff=Backoff(first_ms=7))
    assert canonical_bytes(spec) == encoded_bytes(replace(spec, backoff=(7,)))


@pytest.mark.parametrize("name", TaskSpec.__struct_fields__[1:])
def test_task_spec_omits_a_value_that_equals_its_default(name: str) -> None:
    """Otherwise a new version would count the field towards sizes and digests, and an old one would not."""
    spec = TaskSpec("noop")
    default = getattr(spec, name)
    decoded = replace(spec, **{name: msgpack.decode(encode(default), type=type(default))})
    assert canonical_bytes(decoded) == canonical_bytes(spec), (
        f"msgspec detects defaults by identity: give TaskSpec.{name} the default None, False, 0, '' or ()"
    )


@previous_format("Dependency.job")
def test_request_digest_distinguishes_newer_fields() -> None:
    variants = (Dependency(1), Dependency(1, job=True), Dependency(1, condition=Condition.ANY))
    assert len({request_digest(TaskSpec("noop"), after=[variant]) for variant in variants}) == len(variants)


@previous_format("AttemptStats.stdout_bytes")
def test_reset_keeps_released_fields_and_makes_a_report_encodable() -> None:
    vacate = Vacate(1, 1, TOKEN, AttemptOutcome.FAILED, stats=AttemptStats(exit_status=3, stdout_bytes=9))
    assert reset_newer_fields((vacate,), OLD_FORMAT) == (replace(vacate, stats=AttemptStats(exit_status=3)),)
    assert reset_newer_fields((vacate,), FORMAT) == (vacate,)


def restrict_to_format(batch: Batch, number: int) -> Batch:
    """Drop the commands that need a newer format or would switch to one."""
    commands = tuple(
        command
        for command in batch.commands
        if not isinstance(command, UseFormat) and not any(newer_features(command, number))
    )
    return Batch(batch.header, commands)


@given(seeds, lengths)
def test_state_uses_only_features_of_active_format(seed: int, length: int) -> None:
    """An older node would drop a newer field, and its state would diverge.

    If this test fails, gate the new rule on ``State.format``.
    """
    for number in range(BASE_FORMAT, FORMAT):
        machine = StateMachine(State(SMALL_LIMITS))
        history_generator = HistoryGenerator(seed)
        machine.apply_bootstrap(index=1, bootstrap=BOOTSTRAP)
        machine.state.format = number
        for index in range(2, length + 2):
            entry = history_generator.entry(machine.state)
            if isinstance(entry, Batch):
                entry = restrict_to_format(entry, number)
            apply_entry(machine, index, entry)

        frozen = machine.state.freeze()
        tasks = tuple(as_task(task) for chunk in frozen.tasks for task in chunk.values())
        jobs = tuple(job for chunk in frozen.jobs for job in chunk.values())
        blobs = tuple(blob for chunk in frozen.blobs for blob in chunk.values())
        state = (frozen.head, frozen.nodes, jobs, tasks, blobs, frozen.blob_names, frozen.arrays)
        assert list(newer_features(state, number)) == []


def breaking_changes(released: dict[str, list[str]], current: dict[str, list[str]]) -> list[str]:
    """Return the breaking changes: anything but new records and appended fields or enum values."""
    return [
        f"{name}: {text}"
        for name, parts in released.items()
        for position, text in enumerate(parts)
        if position >= len(current.get(name, ())) or not is_compatible(text, current[name][position])
    ]


def is_compatible(released: str, current: str) -> bool:
    """Return whether a field keeps its name and default, and still accepts all its types."""
    old_field, _, old_default = released.partition(" = ")
    new_field, _, new_default = current.partition(" = ")
    keeps_name = old_field.split()[0] == new_field.split()[0]
    keeps_types = set(re.findall(r"\w+", old_field)) <= set(re.findall(r"\w+", new_field))
    return keeps_name and keeps_types and old_default == new_default


# A schema lists each record's fields in order, as "name type" or "name type = default".
SAMPLE_SCHEMA = {"A": ["one int", "two B | C = ''"], "tag of A": ["1"]}


def test_schema_additions_are_compatible() -> None:
    extended = {"A": ["one int", "two B | D | C = ''", "three int = 0"], "tag of A": ["1"], "D": []}
    assert breaking_changes(SAMPLE_SCHEMA, extended) == []


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"A": ["one int"]}, id="field removed"),
        pytest.param({"A": ["two B | C = ''", "one int"]}, id="fields reordered"),
        pytest.param({"A": ["one str", "two B | C = ''"]}, id="type changed"),
        pytest.param({"A": ["one int", "two B | C = 'x'"]}, id="default changed"),
        pytest.param({"A": ["one int", "two B = ''"]}, id="union narrowed"),
        pytest.param({"tag of A": ["2"]}, id="tag changed"),
    ],
)
def test_breaking_schema_changes_are_detected(change: dict[str, list[str]]) -> None:
    assert breaking_changes(SAMPLE_SCHEMA, SAMPLE_SCHEMA | change)


@pytest.mark.parametrize("number", range(BASE_FORMAT, FORMAT + 1))
def test_schema_is_compatible_with_released_formats(number: int) -> None:
    file = SCHEMA_DIR / f"{number}.json"
    if IS_FREEZING and not file.exists():
        SCHEMA_DIR.mkdir(exist_ok=True)
        file.write_text(json.dumps(describe(), indent=1) + "\n", encoding="utf-8")

    # Only a development version may use a format whose schema is not recorded yet.
    if number == FORMAT and not file.exists():
        assert not IS_RELEASE, (
            f"format {FORMAT} is under development, so set a version such as X.Y.0.dev0 (docs/internals/formats.md). "
            "Only a release freezes it: see docs/CONTRIBUTING.md#releasing"
        )
        return

    released = json.loads(file.read_text(encoding="utf-8"))
    current = describe()
    assert breaking_changes(released, current) == [], (
        "never change or remove a released field; see docs/internals/formats.md"
    )
    if number == FORMAT:
        assert current == released, (
            "this format was released: raise FORMAT in raftd/base/formats.py (docs/internals/formats.md)"
        )
