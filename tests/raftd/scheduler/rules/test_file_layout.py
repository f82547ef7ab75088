"""Tests for what tasks of the current edition receive: upstream matches, metadata and output directories.

See test_upstream_files.py for the helpers, and for the selection rules that all editions share.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from raftd.scheduler.reads.file_layout import build_layout
from raftd.scheduler.rules.received_files import input_files
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.spec.editions import Edition
from raftd.spec.file_layout import FileStat, join_stats
from raftd.spec.file_names import is_upload, name_for_index
from raftd.spec.reasons import ReasonCode, code_of
from raftd.spec.records import BlobRef
from raftd.tasks.archive_search import find_matches
from tests.raftd.scheduler.rules.file_passing import digest, reload_state, run_with_outputs, submit
from tests.raftd.scheduler.world import KINDS, SchedulerWorld, job_retry


def consume(outputs: list[str], *inputs: str, **spec: Any) -> tuple[SchedulerWorld, int]:
    """Submit a consumer of j1, and let the tasks of j1 return these names, which spaces separate."""
    world = SchedulerWorld()
    world.register("n1", kinds=(*KINDS, "shell"))
    world.propose(RecordBlob(BlobRef(digest(99), 7), locations=("n1",)))
    submit(world, indexes=range(len(outputs)))
    consumer = submit(world, *inputs, **{"edition": Edition.V2, **spec}).first_task_id
    for task_id, names in enumerate(outputs, 1):
        run_with_outputs(world, task_id, *names.split(), first_digest=10 * task_id)
    reload_state(world)
    return world, consumer


@pytest.mark.parametrize(
    ("outputs", "selector", "whole", "searched"),
    [
        (["a.csv parts/"], "t1:*.csv", ["a.csv"], ["parts/"]),
        (["parts/ logs/"], "t1:*.csv", [], ["logs/", "parts/"]),
        (["a.csv", "./"], "j1:*.csv", ["a.csv"], ["./"]),
        (["a.csv", "./"], "j1:a.csv", ["a.csv"], ["./"]),
        (["a.csv logs/", "b.csv logs/"], "j1:*.csv", ["a.csv", "b.csv"], ["logs/", "logs/"]),
        (["a.csv logs/", "a.csv logs/"], "j1:*.csv", ["0/a.csv", "1/a.csv"], ["0/logs/", "1/logs/"]),
        (["a.csv logs/", "a.csv logs/"], "j1:1/*.csv", ["1/a.csv"], ["1/logs/"]),
        (["res/a.csv logs/"], "t1:res/*", ["res/a.csv"], []),
        (["a.csv logs/"], "t1:a.csv", ["a.csv"], []),
        (["a.csv logs/"], "t1", ["a.csv", "logs/"], []),
        (["out/", "out/"], "j1:out/*.csv", ["0/out/", "1/out/"], []),
        (["./", "./"], "j1:1/a.csv", ["1/"], []),
    ],
)
def test_archives_that_may_hold_matches_are_searched(
    outputs: list[str], selector: str, whole: list[str], searched: list[str]
) -> None:
    world, consumer = consume(outputs, selector)
    files, searches = input_files(world.task(consumer)), build_layout(world.task(consumer)).searches
    assert sorted(filter(is_upload, files)) == whole
    assert [search.prefix + search.name for search in searches] == searched
    assert all(search.is_required == (not whole) and search.digest in files.values() for search in searches)


@pytest.mark.parametrize(
    ("outputs", "inputs", "spec"),
    [
        (["jan", "jan", "feb"], ["j1:*"], {}),
        (["jan feb", "jan"], ["t1:*", "t2:*"], {}),
        (["jan", "feb"], ["j1:*"], {"files": (("jan", digest(99)),)}),
    ],
)
def test_pattern_fails_if_only_some_names_collide(outputs: list[str], inputs: list[str], spec: Any) -> None:
    world, consumer = consume(outputs, *inputs, **spec)
    assert code_of(world.task(consumer).reason) == ReasonCode.INPUT_NAMES_COLLIDE
    world, consumer = consume(outputs, *inputs, **spec, edition=Edition.V1)
    assert world.task(consumer).state is TaskState.PENDING


@pytest.mark.parametrize(("name", "selector"), [("a.csv", "t1:*.csv"), ("a.csv", "j1")])
def test_upload_does_not_hide_an_upstream_file(name: str, selector: str) -> None:
    files = ((name, digest(99)),)
    world, consumer = consume([name], selector, files=files, edition=Edition.V3)
    assert code_of(world.task(consumer).reason) == ReasonCode.INPUT_ALSO_UPLOADED
    world, consumer = consume([name], selector, files=files)
    assert sorted(input_files(world.task(consumer))) == [f"0/{name}", name]


@pytest.mark.parametrize(
    ("name", "selector", "expected"),
    [
        ("out/", "t1:out/", ["out/a.csv", "out/b/c"]),
        ("out/", "t1:out/a.csv", ["out/a.csv"]),
        ("./", "j1", ["a.csv", "b/c"]),
        ("./", "t1:*.csv", ["a.csv"]),
    ],
)
def test_upstream_matches_are_extracted_over_an_uploaded_directory(
    name: str, selector: str, expected: list[str]
) -> None:
    world, consumer = consume([name], selector, files=((name, digest(99)),), edition=Edition.V3)
    task = world.task(consumer)
    assert input_files(task)[name] == digest(99)
    matches = find_matches(build_layout(task).searches, lambda _: ["a.csv", "b/c"], [name])
    assert [list(names.values()) for names in matches.values()] == [expected]


@pytest.mark.parametrize(("name", "upload"), [("out/", "out/b/"), ("./", "b/"), ("out/", "out/a.csv")])
def test_upload_inside_an_upstream_directory_does_not_hide_its_files(name: str, upload: str) -> None:
    world, consumer = consume([name], "j1", kind="shell", files=((upload, digest(99)),), edition=Edition.V3)
    searches = build_layout(world.task(consumer)).searches  # the node extracts those last, or fails
    assert [search.prefix + search.name for search in searches] == [name]


@pytest.mark.parametrize("stale_index", range(3))
def test_each_array_task_is_checked_against_its_own_uploads(stale_index: int) -> None:
    files = ((name_for_index(stale_index, "a.csv"), digest(99)),)
    world, first = consume(["a.csv"], "j1:a.csv", indexes=range(3), files=files, edition=Edition.V3)
    codes = [code_of(world.task(first + index).reason) for index in range(3)]
    assert [code == ReasonCode.INPUT_ALSO_UPLOADED for code in codes] == [i == stale_index for i in range(3)]

    files = ((name_for_index(stale_index, "out/a.csv"), digest(99)),)
    world, first = consume(
        ["out/"], "j1:out", indexes=range(3), files=files, kind="shell", edition=Edition.V3
    )
    is_merged = [bool(build_layout(world.task(first + index)).searches) for index in range(3)]
    assert is_merged == [index == stale_index for index in range(3)]


def test_upload_may_share_its_name_with_files_that_get_directories_anyway() -> None:
    world, consumer = consume(["a", "a"], "j1:a", files=(("a", digest(99)),), edition=Edition.V3)
    assert sorted(input_files(world.task(consumer))) == ["0/a", "1/a", "a"]
    assert world.task(consumer).state is TaskState.PENDING


@pytest.mark.parametrize(
    ("outputs", "inputs", "expected"),
    [
        (["jan", "jan", "feb"], ["j1:*/*"], ["0/jan", "1/jan", "2/feb"]),
        (["log a", "log b"], ["j1:log", "j1:[ab]"], ["0/log", "1/log", "a", "b"]),
        (["a", "a b", "b"], ["t1:*", "t2:*", "t3:*"], ["0/a", "1/a", "1/b", "2/b"]),
        (["a", "b"], ["j1:*", "j1:a"], ["a", "b"]),
    ],
)
def test_patterns_are_placed_independently(
    outputs: list[str], inputs: list[str], expected: list[str]
) -> None:
    world, consumer = consume(outputs, *inputs)
    assert sorted(input_files(world.task(consumer))) == expected


def test_each_task_keeps_the_metadata_of_its_files_across_a_retry() -> None:
    world = SchedulerWorld(["n1"])
    for number in (1, 2):
        world.propose(RecordBlob(BlobRef(digest(number), 7), locations=("n1",)))
    names = ("0//own", "1//own", "shared")
    files = tuple((name, digest(1)) for name in names)
    stats = {name: FileStat(0o644, number).pack() for number, name in enumerate(names)}
    submit(world, indexes=(0, 1), files=files, file_stats=join_stats(files, stats), edition=Edition.V2)

    def read_times(task_id: int) -> dict[str, int]:
        stats = build_layout(world.task(task_id)).stats
        return {name: FileStat.unpack(stat).modified_ns for name, stat in stats.items()}

    assert (read_times(1), read_times(2)) == ({"own": 0, "shared": 2}, {"own": 1, "shared": 2})
    world.run(2, AttemptOutcome.FAILED)
    world.accept(
        replace(job_retry("r", 1, files=(("own", digest(2)),)), file_stats=FileStat(0o644, 9).pack())
    )
    assert (read_times(1), read_times(2)) == ({"own": 0, "shared": 2}, {"own": 9, "shared": 2})


@pytest.mark.parametrize(("listed", "expected"), [(("d0",), [("d0",), ()]), (("d{}/a",), [("d0",), ("d1",)])])
def test_task_gets_only_the_parents_of_its_own_outputs(
    listed: tuple[str], expected: list[tuple[str]]
) -> None:
    world = SchedulerWorld(["n1"])
    submit(world, indexes=(0, 1), outputs=("d{}/a", "e/b"), output_dirs=listed, edition=Edition.V2)
    assert [build_layout(world.task(task_id)).output_dirs for task_id in (1, 2)] == expected
