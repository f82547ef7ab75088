"""From format 10, an array task's spec lists only the shared files and its own, and the limits apply per task."""

import pytest

from raftd.scheduler.rules.submission import validate_request
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.model import Condition, Dependency, TaskSpec
from raftd.scheduler.validation.commands import validate_command
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import PROJECT, RUNTIME_ENV, STDIN
from raftd.spec.input_files import File
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, job_retry, submission

DIGESTS = [f"{number:064x}" for number in range(6)]
ARRAY = ArrayRange(0, 3)
OWN = tuple((f"{index}//part", DIGESTS[index]) for index in ARRAY.indexes)
SCRIPT, FIXED_SCRIPT = ("run.sh", DIGESTS[4]), ("run.sh", DIGESTS[5])


def make_world(version: int = 10, settings: Settings | None = None) -> SchedulerWorld:
    world = SchedulerWorld(["n1"], format=version, settings=settings)
    world.apply(*(RecordBlob(BlobRef(digest, 1), ("n1",)) for digest in DIGESTS))
    return world


def make_files(template: str, count: int) -> tuple[File, ...]:
    return tuple((template.format(number), DIGESTS[0]) for number in range(count))


@pytest.mark.parametrize("array_window", [1, 3, 100])
def test_tasks_keep_their_own_files_across_a_retry(array_window: int) -> None:
    world = make_world(settings=Settings(array_window=array_window))
    world.accept(submission("r", TaskSpec("noop", files=(*OWN, SCRIPT)), ARRAY))
    world.cancel_job(1)
    world.complete_retry(job_retry("fix", 1, files=(FIXED_SCRIPT,)))

    for task_id, file in enumerate(OWN, 1):
        assert world.task(task_id).spec.files == (file, FIXED_SCRIPT)
        world.run(task_id)
    assert not world.state.indexes.blob_refcounts


@pytest.mark.parametrize(("version", "files"), [(9, OWN), (10, OWN[-1:])])
def test_plain_and_paired_arrays_are_split_from_format_10(version: int, files: tuple[File, ...]) -> None:
    world, spec = make_world(version), TaskSpec("noop", files=OWN)
    world.accept(submission("first", spec, ARRAY))
    world.accept(submission("paired", spec, ARRAY, (Dependency(1, True, Condition.EACH),)))
    assert world.task(4).spec.files == world.task(8).spec.files == files


def test_every_task_needs_its_blob() -> None:
    spec = TaskSpec("noop", files=(*OWN[:3], ("3//x", "f" * 64)))
    rejection = validate_request(make_world().state, submission("r", spec, ARRAY))
    assert rejection is not None
    assert rejection.code == "blob_not_found"


def test_queue_memory_limit_counts_each_spec() -> None:
    world = make_world(settings=Settings(max_queue_memory_bytes=150_000))
    spec = TaskSpec("noop", args=("x" * 50_000,), files=OWN)
    rejection = validate_request(world.state, submission("r", spec, ARRAY))
    assert rejection is not None
    assert rejection.code == "payload_too_large"


@pytest.mark.parametrize(
    ("own", "own_count", "shared_count", "is_valid"),
    [
        ("", 0, 500, True),
        ("", 0, 501, False),
        ("0//{}", 499, 1, True),
        ("0//{}", 500, 1, False),
        ("{}//a", 10_000, 10, True),
        ("{}//a", 10_000, 11, False),
        ("{}//a", 10_001, 0, False),
        pytest.param("{}//" + "a" * 250, 10_000, 0, False, id="long names"),
    ],
)
def test_limits_exclude_reserved_names(own: str, own_count: int, shared_count: int, is_valid: bool) -> None:
    reserved = tuple((name, DIGESTS[0]) for name in (PROJECT, RUNTIME_ENV, STDIN))
    files = make_files(own, own_count) + make_files("s{}", shared_count) + reserved
    command = submission("r", TaskSpec("noop", files=files), ArrayRange(1, own_count) if own else None)

    assert (validate_command(command) is None) == is_valid
    if is_valid:
        assert validate_request(make_world().state, command) is None
