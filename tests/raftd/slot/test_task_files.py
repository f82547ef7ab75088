"""Input and output files of tasks, on real slot processes with a fake leader and a fake blob store."""

from pathlib import Path

import cloudpickle
import pytest
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.log_files import LogFiles
from raftd.spec.records import BlobRef
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.context import current_context
from raftd.tasks.runtime_env import RuntimeEnv
from tests.raftd.executor.fakes import Rig, assignment
from tests.raftd.slot.assignments import with_runtime_env


def sh(counter: int, script: str, files: dict[str, str], *outputs: str, **more: object) -> Assignment:
    task = assignment(counter, "shell", "sh", "-c", script, **more)  # type: ignore[arg-type]  # any of its arguments
    return replace(task, files=files, outputs=outputs)


async def test_a_program_reads_and_returns_files(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        digests = {name: (await rig.store.put(name.encode())).digest for name in ("input", "stdin")}
        files = {"a dir/data.csv": digests["input"], "-": digests["stdin"], f"blob:{'0' * 64}": "0" * 64}

        script = "cat 'a dir/data.csv' - > all.txt; mkdir plots; echo 1 > plots/1; ls; touch private"
        end = await rig.run(sh(1, script, files, "all.txt", "plot*"))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.SUCCEEDED, "")
        assert end.result == b"a dir\nall.txt\nplots\n"
        (name, ref), (directory, archive) = end.output_files
        assert (name, rig.store.blobs[ref.digest], ref.size_bytes) == ("all.txt", b"inputstdin", 10)
        assert directory == "plots/"
        assert isinstance(archive, BlobRef)

        end = await rig.run(sh(2, "ls; touch b", {}, "*.png"))
        assert (end.outcome, end.output_files) == (AttemptOutcome.FAILED, ())
        assert describe_reason(end.reason) == "no output file matches '*.png'; the task directory contains b"

        end = await rig.run(sh(3, "touch b.png; exit 3", {}, "*.png"))
        assert (end.outcome, describe_reason(end.reason), end.output_files) == (
            AttemptOutcome.FAILED,
            "exit status 3",
            (),
        )

        script = (
            "cp in copy; touch plain own; chmod 755 own; umask 077; echo '#!' > private; chmod +x private"
        )
        end = await rig.run(sh(4, script, {"in": digests["input"]}, "*"))
        assert [name for name, ref in end.output_files if ref.mode & 0o100] == ["own", "private"]

        end = await rig.run(sh(5, "cat x", {"x": "1" * 64}))
        assert (end.outcome, describe_reason(end.reason)) == (
            AttemptOutcome.FAILED,
            f"OSError: blob {'1' * 64}: no blob {'1' * 64}",
        )


async def test_a_task_with_files_does_not_run_in_the_directory_of_its_submitter(tmp_path: Path) -> None:
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    (theirs / "data").write_text("unchanged")
    found = RuntimeEnv(str(theirs), theirs.stat().st_ino, True, {b"PATH": b"/usr/bin:/bin"})
    async with Rig(tmp_path, kinds=("shell", "python")) as rig:
        digest = (await rig.store.put(b"input")).digest
        end = await rig.run(
            with_runtime_env(rig, sh(1, "cat data; echo changed > data", {"data": digest}), found)
        )
        assert (end.result, end.output_files) == (b"input", ())
        assert (await rig.run(with_runtime_env(rig, sh(2, "cat data", {}), found))).result == b"unchanged"

        def work() -> str:
            """Return one file under two names, and read an input file."""
            files = current_context().files
            Path("data").write_text("written")
            files.add("data", "added")
            return files["input"].read_text()

        call = cloudpickle.dumps((work, (), {}))
        task = assignment(3, "python", PYTHON_VERSION, payload=call)
        end = await rig.run(
            with_runtime_env(rig, replace(task, files={"input": digest}, outputs=("da*",)), found)
        )
        assert (end.outcome, cloudpickle.loads(end.result)) == (AttemptOutcome.SUCCEEDED, "input")
        assert [(name, rig.store.blobs[ref.digest]) for name, ref in end.output_files] == [
            ("added", b"written"),
            ("data", b"written"),
        ]
        assert (theirs / "data").read_text() == "unchanged"


async def test_the_output_of_a_program_goes_to_files_and_to_its_logs(tmp_path: Path) -> None:
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    found = RuntimeEnv(str(theirs), theirs.stat().st_ino, True, {b"PATH": b"/usr/bin:/bin"}, umask=0o077)
    async with Rig(tmp_path) as rig:
        task = replace(sh(1, "seq 300000; echo err >&2", {}), stdout="new dir/out", stderr="err")
        end = await rig.run(with_runtime_env(rig, task, found))
        assert isinstance(end.result, bytes)
        assert end.result.endswith(b"\n300000\n")
        assert len((theirs / "new dir/out").read_text().splitlines()) == 300_000
        assert ((theirs / "err").read_text(), (theirs / "err").stat().st_mode & 0o777) == ("err\n", 0o600)

        task = replace(sh(2, "echo 1; echo 2 >&2; echo 3", {}), stdout="new dir/out", stderr="./new dir/out")
        end = await rig.run(with_runtime_env(rig, task, found))
        assert end.result == (theirs / "new dir/out").read_bytes() == b"1\n2\n3\n"

        end = await rig.run(with_runtime_env(rig, replace(sh(3, "true", {}), stdout="err/below"), found))
        assert (end.outcome, "err/below" in describe_reason(end.reason)) == (AttemptOutcome.FAILED, True)
        end = await rig.run(replace(sh(4, "true", {}), stderr="lost"))
        assert (end.outcome, "--cwd" in describe_reason(end.reason)) == (AttemptOutcome.FAILED, True)


def test_logs_go_on_after_a_program_has_emptied_its_file(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with (tmp_path / "log").open("a+b") as file:
        logs = LogFiles({1: file.fileno()})
        for text in ("a long line\n", "short\n"):
            (tmp_path / "log").write_text(text)
            assert logs.copy()
    assert capfd.readouterr().out == "a long line\nshort\n"


async def test_new_files_that_are_deleted_are_reported(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        files = {"data/in": (await rig.store.put(b"input")).digest}
        for task, is_reported in (
            (sh(1, "touch new", {}), True),
            (sh(2, "true", {}), False),
            (sh(3, "sort data/in >data/sorted", files), True),
            (sh(4, "mkdir __pycache__ .venv; touch __pycache__/a .venv/b .c", files), False),
            (sh(5, "touch new other", files, "new"), False),
        ):
            assert (await rig.run(task)).stats.undeclared_files_deleted == is_reported, task.args
