"""Helpers for tasks that produce and consume files."""

from collections.abc import Iterable

from msgspec.structs import replace

from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.reads.queries import build_assignment
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.model import AttemptOutcome, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Vacated
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from tests.raftd.scheduler.world import SchedulerWorld, submission


def digest(number: int) -> str:
    return f"{number:064x}"


def run_with_outputs(
    world: SchedulerWorld, task_id: int, *names: str, first_digest: int | None = None
) -> None:
    """Run a task that outputs files. Their digests count up from ``first_digest``, by default the task id."""
    if first_digest is None:
        first_digest = task_id
    refs = [BlobRef(digest(first_digest + offset), size_bytes=7) for offset in range(len(names))]
    for ref in refs:
        world.propose(RecordBlob(ref, locations=("n1",)))
    world.occupy(task_id)
    reply = world.vacate(task_id, output_files=tuple(sorted(zip(names, refs, strict=True))))
    assert reply == Vacated(task_id, TaskState.SUCCEEDED)


def submit(
    world: SchedulerWorld,
    *inputs: str,
    indexes: Iterable[int] = (),
    after: tuple[Dependency, ...] = (),
    **spec: object,
) -> Accepted:
    """Submit a task with these input files, or an array if indexes are given."""
    indexes = tuple(indexes)
    array = ArrayRange.of(indexes) if indexes else None
    task_spec = replace(TaskSpec("noop", inputs=inputs), **spec)
    return world.accept(submission(world.new_request_id(), task_spec, array, after))


def received_files(world: SchedulerWorld, task_id: int) -> dict[str, int]:
    """Return a pending task's input files as blob numbers."""
    # Only a started task has an assignment. Retracting the attempt makes the task pending again.
    world.occupy(task_id)
    numbers = {
        name: int(file_digest, 16)
        for name, file_digest in build_assignment(world.task(task_id)).files.items()
    }
    world.vacate(task_id, AttemptOutcome.RETRACTED)
    return numbers


def reload_state(world: SchedulerWorld) -> None:
    """Round-trip the state through a snapshot."""
    world.machine = StateMachine(decode_snapshot([*encode_snapshot(world.state.freeze())]))
