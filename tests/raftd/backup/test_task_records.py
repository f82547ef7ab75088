"""Backups in which the data race of version 0.4.0 overwrote task records."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from random import Random

import pytest
from hypothesis import assume, given, settings

from raftd.app import bootstrap
from raftd.backup.archive import RestoreSource, read_checksum
from raftd.backup.restore import check_restorable
from raftd.backup.task_records import load_intact
from raftd.errors import StorageError
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.model import Dependency, TaskState, encode
from raftd.scheduler.state.replicated import State
from tests.raftd.scheduler import invariants
from tests.raftd.scheduler.histories import SMALL, Historian, lengths, play, seeds
from tests.raftd.scheduler.world import GENESIS, SchedulerWorld
from tests.support import EFFORT
from tests.support.backups import backup_with_duplicate_task, with_overwritten_task


def random_state(seed: int, length: int) -> State:
    machine, historian = StateMachine(State(SMALL)), Historian(seed)
    machine.apply_genesis(1, GENESIS)
    for index in range(2, length + 2):
        play(machine, index, historian.entry(machine.state))
    return machine.state


def check_consistency(state: State) -> None:
    """Check the invariants that scheduling relies on. A lost task's request id and payload may be left behind."""
    tasks = {task.id: task for task in state.tasks.values()}
    invariants.tables_partition(state, tasks)
    invariants.jobs_count(state, tasks)
    invariants.jobs_limited(state, tasks)
    invariants.dependencies_unmet(state, tasks)
    invariants.retries_counted(state, tasks)
    invariants.indexes_derived(state, tasks)


def test_duplicate_task_id_is_rejected_unless_the_loss_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    path.write_bytes(backup_with_duplicate_task())
    with pytest.raises(StorageError) as raised:
        check_restorable(path)
    assert "--accept-loss" in raised.value.hint
    assert check_restorable(path, accept_loss=True).lost_task_count == 1


def test_member_restores_a_corrupt_backup_only_if_its_join_file_accepts_the_loss(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    path.write_bytes(backup_with_duplicate_task())

    def restore(*, accept_loss: bool) -> None:
        source = RestoreSource.parse(str(RestoreSource(1, read_checksum(path), path, accept_loss)), tmp_path)
        bootstrap.create_bootstrap_dir(
            tmp_path / "data", "n1", "c2", ("n1=b1@127.0.0.1:7001",), 1 << 18, source
        )

    with pytest.raises(StorageError):
        restore(accept_loss=False)
    restore(accept_loss=True)


@pytest.mark.parametrize("other_id", [1, 4, 6, 9, 10])
def test_original_record_wins_over_its_duplicate(other_id: int) -> None:
    world = SchedulerWorld(["n1"])
    task_ids = [world.submit() for _ in range(9)]
    frozen, expected = world.state.freeze(), [world.task(task_id) for task_id in task_ids if task_id != 5]
    world.submit()  # the cluster keeps working during the backup
    for task_id in (1, 6, 9):
        world.cancel(task_id)
    state, lost_count = load_intact(with_overwritten_task(frozen, 5, encode(world.task(other_id))))
    assert (list(state.tasks.values()), lost_count) == (expected, 1)


def test_job_with_a_lost_pending_task_finishes_without_success() -> None:
    """After a restart, a corrupted node has no duplicate any more: the record is simply missing."""
    world = SchedulerWorld(["n1"])
    world.submit_array(2)
    dependent = world.submit_after(Dependency(1, job=True)).first_task_id
    world.run(1)
    frozen = dataclasses.replace(world.state.freeze(), tasks=({1: world.task(1), 3: world.task(dependent)},))
    state, lost_count = load_intact(frozen)
    assert lost_count == 1
    assert (state.jobs[1].succeeded, state.jobs[1].cancelled, state.jobs[1].is_unfinished) == (1, 1, False)
    assert state.tasks[dependent].state is TaskState.CANCELLED


@given(seeds, lengths)
@settings(max_examples=25 * EFFORT)
def test_intact_state_is_loaded_unchanged(seed: int, length: int) -> None:
    original = random_state(seed, length)
    state, lost_count = load_intact(original.freeze())
    assert (invariants.state_hash(state), lost_count) == (invariants.state_hash(original), 0)


@given(seeds, lengths)
@settings(max_examples=25 * EFFORT)
def test_state_is_consistent_after_losing_any_encoded_task(seed: int, length: int) -> None:
    original = random_state(seed, length)
    tasks = list(original.tasks.values())
    assume(len(tasks) > 1)
    for lost in tasks:
        if lost.current is None:  # a task with a current attempt is not stored encoded
            other = Random(seed).choice([*(task for task in tasks if task is not lost), None])
            state, lost_count = load_intact(with_overwritten_task(original.freeze(), lost.id, encode(other)))
            assert lost_count == 1
            assert lost.id not in state.tasks
            check_consistency(state)
