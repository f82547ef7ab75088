"""A restarting node loads many similar pending tasks cheaply and reaches the same state."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest
from msgspec import structs

from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.state import tables
from raftd.scheduler.state.commands import Batch, Header
from raftd.scheduler.state.model import Task, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.spec.arrays import ArrayRange, Parameter
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.world import SchedulerWorld, submission
from tests.support.profiling import count_calls


@pytest.fixture(autouse=True)
def pack_all_pending_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Store pending tasks encoded (packed), as a node otherwise does only in a long queue."""
    monkeypatch.setattr(tables, "_MAX_DECODED_PENDING", 0)


def snapshot_chunks(state: State) -> list[bytes]:
    return list(encode_snapshot(state.freeze()))


def test_restore_rebuilds_indexes_for_varied_tasks() -> None:
    world = SchedulerWorld(["n1"])
    # One array whose tasks differ in size, and one with a queue timeout and a concurrency limit.
    parameters = (Parameter(name="", values=tuple("x" * size for size in range(300))),)
    world.accept(submission("a", TaskSpec("noop", client="c"), ArrayRange(0, 299, parameters=parameters)))
    world.accept(submission("b", TaskSpec("noop", queue_timeout_ms=9), ArrayRange(0, 9, max_running=4)))

    # Single tasks whose size, priority and delay change at different points in the sequence.
    specs = []
    for number in range(18):
        priority = number // 3 % 2  # alternates every three tasks
        delay_ms = 0 if number < 9 else 1
        specs.append(TaskSpec("noop", args=("x" * number,), priority=priority, delay_ms=delay_ms))
    world.apply(*[submission(f"r{number}", spec) for number, spec in enumerate(specs)])

    # Interrupt the first array's run of pending tasks at arbitrary points.
    world.occupy(7)
    world.cancel(20)
    world.cancel(21)

    restored = decode_snapshot(snapshot_chunks(world.state))
    # The invariants compare the indexes with the task records.
    invariants.check(restored)
    invariants.check_entry(restored, (), last_token=world.attempt(7).token)
    assert len(restored.tasks) == 300 + 10 + len(specs)  # both arrays and the single tasks
    assert snapshot_chunks(restored) == snapshot_chunks(world.state)


def test_tasks_packed_by_older_version_are_repacked() -> None:
    """Stale encodings would differ from those of a node that replayed the log, and fail the consistency check."""
    world = SchedulerWorld(["n1"])
    for _ in range(3):
        world.submit_array(3)

    def without_last_field(packed: object) -> Task | tables.PackedTask:
        assert isinstance(packed, tables.SharedSpecTask)
        fields = msgspec.msgpack.decode(packed.data)
        return structs.replace(packed, data=msgspec.msgpack.encode(fields[:-1]))

    frozen = world.state.freeze()
    old_chunks = []
    for chunk in frozen.tasks:
        old_chunk = {key: without_last_field(task) for key, task in chunk.items()}
        old_chunks.append(old_chunk)

    restored = State.thaw(replace(frozen, tasks=tuple(old_chunks)))

    assert snapshot_chunks(restored) == snapshot_chunks(world.state)


def test_loading_array_tasks_from_log_or_snapshot_is_cheap() -> None:
    world = SchedulerWorld(["n1"])
    count = 2_000

    def apply_arrays() -> None:
        for number in range(4):
            array = submission(f"r{number}", TaskSpec("noop"), ArrayRange(1, count // 4))
            # Bypass world.apply(), whose invariant checks would be counted too.
            world.machine.apply(
                world.state.applied_index + 1, Batch(Header(world.now_ms, random_u64=0), (array,))
            )

    # The budgets are function calls per task which, unlike timings, do not depend on the machine.
    assert count_calls(apply_arrays) < 15 * count
    snapshot = snapshot_chunks(world.state)
    assert count_calls(lambda: decode_snapshot(snapshot)) < 22 * count
