"""State transitions preserve the fields that they are not meant to change.

A transition that rebuilds a record could reset a field to its default unnoticed. So the test plants a distinctive value
in one field, runs a task through its lifecycle, and checks that the value is still there. A new field is tested
automatically, unless it is listed in `MUTABLE_FIELDS`.
"""

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec import Struct
from msgspec.structs import replace

from raftd.scheduler.state import model
from raftd.scheduler.state.model import Attempt, AttemptOutcome, Dependency, Job, StopReason, Task, TaskState
from raftd.scheduler.state.replicated import State
from tests.raftd.scheduler.world import SchedulerWorld
from tests.verification.sample_records import field_names, with_changed_field

# Fields that may change after a record was created, or that refer to other records.
MUTABLE_FIELDS: dict[type[Struct], str] = {
    Task: "id job_id state not_before_ms attempts failures "
    "crashes lease_expiries uncharged_attempts result reason finished_at_ms changed_index "
    "after output_files pinned_blobs schedule upstream_failed attempts_before_retry input_waits oom_limits "
    "checkpoint first_checkpoint_attempt released stored_stdout partial_files pinned_bytes",
    Attempt: "number node slot incarnation token occupied_at_ms started_at_ms finished_at_ms outcome reason stopping "
    "extra_slots token_verifier gpus stats",
    Job: "id first_task_id total pending running succeeded failed cancelled evicted_count stopping finished_at_ms "
    "unmaterialized retained_files usage unmaterialized_cancelled retried",
    model.Node: "name store_id incarnation role health eligibility executing prefetched "
    "waiting added_slots finished_at_ms invitation revocation stopped evict_at_ms down_at_ms",
}


def immutable_fields() -> Iterator[Any]:
    for record, mutable in MUTABLE_FIELDS.items():
        for name in field_names(record):
            if name not in mutable.split():
                yield pytest.param(record, name, id=f"{record.__name__}-{name}")


@pytest.mark.parametrize(("record", "name"), list(immutable_fields()))
def test_state_transitions_preserve_immutable_field(record: type[Struct], name: str) -> None:
    """Run a task through its lifecycle, and check a field of the task, its attempt, its job or its node."""
    world = SchedulerWorld(["n1"], slots=1)
    upstream_id = world.submit()
    array = world.submit_after(Dependency(upstream_id), count=1)  # an array, so that the task has a job
    task_id = array.first_task_id

    def get_records() -> dict[type, Any]:
        task = world.task(task_id)
        assert task.job_id is not None
        return {
            Task: task,
            Job: world.state.jobs[task.job_id],
            model.Node: world.state.nodes["n1"],
            Attempt: task.attempts[-1] if task.attempts else None,
        }

    def plant_value() -> object:
        """Write a different value for the field directly into the state, and return it."""
        changed = with_changed_field(get_records()[record], name)
        task = world.task(task_id)
        match changed:
            case Task():
                world.state.replace_task(task, changed)
            case Attempt():
                world.state.replace_task(task, replace(task, attempts=(changed,)))
            case Job():
                world.state.put_job(changed)
            case model.Node():
                world.state.put_node(changed)
        # Rebuild the indexes, which do not expect a field such as a name to change.
        world.machine.state = State.thaw(world.state.freeze())
        return getattr(changed, name)

    # An attempt does not exist until the task is prefetched, so its field is set later.
    expected = None if record is Attempt else plant_value()
    world.run(upstream_id)  # unblocks the task
    blocker_id = world.submit()
    world.occupy(blocker_id)
    world.prefetch(task_id)  # queues the task on the slot that the blocker occupies
    if record is Attempt:
        expected = plant_value()

    world.vacate(blocker_id)  # frees the slot, so the prefetched task starts
    world.stop(task_id, StopReason.DRAINED)
    world.vacate(task_id, AttemptOutcome.CANCELLED)  # requeues the task
    world.cancel(task_id)

    assert get_records()[Task].state is TaskState.CANCELLED
    assert getattr(get_records()[record], name) == expected, (
        f"a state transition lost {record.__name__}.{name}"
    )
