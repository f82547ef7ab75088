"""Programs without ``outputs``, on real slot processes with a fake leader and a fake blob store."""

import io
import tarfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.environment.runtime_env import RuntimeEnv
from raftd.files.names import TASK_DIR
from raftd.files.packing import pack
from raftd.files.trees import archive_entries
from raftd.scheduler.attach.messages import Assignment, AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.file_layout import FileLayout
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment
from tests.raftd.slot.assignments import with_runtime_env

pytestmark = pytest.mark.ci


def script_task(task_id: int, script: str, **files: str) -> Assignment:
    task = make_assignment(task_id, "shell", "sh", "-c", script)
    return replace(task, files=files, keeps_undeclared_files=True, keeps_partial_files=True)


def read_outputs(harness: ExecutorHarness, report: AttemptFinished) -> dict[str, bytes]:
    return {name: harness.store.blobs[ref.digest] for name, ref in report.output_files}


async def test_written_files_are_stored_also_after_a_failure(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        digest = harness.store.add(b"1")
        for task, outcome, expected in (
            (script_task(1, "printf 2 > new; mkfifo pipe"), AttemptOutcome.SUCCEEDED, {"new": b"2"}),
            (script_task(2, "printf 2 >> a", a=digest, b=digest), AttemptOutcome.SUCCEEDED, {"a": b"12"}),
            (script_task(3, "printf 2 > log; false", a=digest), AttemptOutcome.FAILED, {"log": b"2"}),
        ):
            report = await harness.run(task)
            assert (report.outcome, read_outputs(harness, report)) == (outcome, expected)
            assert not report.stats.undeclared_files_deleted


async def test_nothing_is_stored_unless_a_private_directory_has_changed(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    async with ExecutorHarness(tmp_path / "node") as harness:
        digest = harness.store.add(b"1")
        runtime = RuntimeEnv(cwd=str(shared))
        for task in (
            script_task(1, "true"),
            script_task(2, "false"),
            script_task(3, "cat a; mkdir __pycache__; touch __pycache__/a", a=digest),
            script_task(4, "false", a=digest),
            with_runtime_env(harness, script_task(5, "touch new; false"), runtime),
        ):
            report = await harness.run(task)
            assert (report.output_files, report.stats.storing_ms) == ((), None)

    assert (shared / "new").exists()


@pytest.mark.parametrize("name", ["blob:x", "./-", "$(printf 'caf\\351')", "$(seq 101)"])
async def test_many_files_or_an_invalid_name_make_an_archive(tmp_path: Path, name: str) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        report = await harness.run(script_task(1, f"touch .0.tar {name}"))

    assert report.outcome is AttemptOutcome.SUCCEEDED
    with tarfile.open(fileobj=io.BytesIO(read_outputs(harness, report)[TASK_DIR])) as archive:
        assert {".0.tar"} < set(archive.getnames())


async def test_edited_file_of_an_input_directory_has_its_original_digest(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    for name in "ab":
        (data / name).write_text(name)
    pack(archive_entries(data, "data/"), tmp_path / "data.tar", "data/")
    async with ExecutorHarness(tmp_path / "node") as harness:
        files = {"data/": harness.store.add((tmp_path / "data.tar").read_bytes())}
        task = script_task(1, "echo more >> data/a; touch data/new", **files)
        report = await harness.run(replace(task, layout=FileLayout()))

    assert report.stats.input_digests == (("data/a", harness.store.add(b"a")),)
