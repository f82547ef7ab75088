"""What ``run --resume`` compares, and which local files it keeps."""

import io
import sys
from pathlib import Path

import pytest

from raftctl.client.program import runtime_env
from raftctl.errors import CliError
from raftd.pb import scheduler_pb2 as pb
from raftd.tasks.files import list_files, pack
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


@pytest.fixture(autouse=True)
def _programs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "work/other").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))


def test_paths_and_env_are_compared_but_not_resources(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ("--name", "x", "--cwd", ".", "--stdout", "out", "--env", "A=1")
    shell("run", "-d", *words, "echo a")
    cluster.end("t1")
    monkeypatch.setenv("SHELL", "/bin/other")
    monkeypatch.setenv("LC_PAPER", "other")
    for more, said in (
        ("--mem 1G --cpus 2 --limit db=1 --retries 3 --priority 4 --inherit-env SHELL", "1 done"),
        ("--cwd other/..", "1 done"),
        ("--cwd other", "different working directory"),
        ("--stdout new/out", "different --stdout"),
        ("--stderr err", "or --stderr"),
        ("--env A=2", "different --env"),
        ("--env B=", "different --env"),
    ):
        assert said in shell("run", "--resume", "--dry-run", *words, *more.split(), "echo a").err, more


def test_a_stdout_file_must_be_there_and_belong_to_the_task(
    shell: Shell, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = (
        "run",
        "-d",
        "--resume",
        "--name",
        "x",
        "--cwd",
        ".",
        "--array",
        "1-2",
        "--stdout",
        "r{}",
        "true",
    )
    shell(*words)
    cluster.end("t1")
    cluster.end("t2")
    Path("r2").touch()
    assert "2 done, 0 to run" in shell(*words).err, "the nodes have other disks"
    monkeypatch.setattr(runtime_env, "is_network_device", lambda _: True)
    assert "1 done, 1 to run" in shell(*words).err
    Path("r1").write_text("half")
    assert "1 done, 1 in progress, 0 to run" in shell(*words).err
    cluster.end("t3", pb.TASK_STATE_FAILED)
    assert "1 done, 1 to run" in shell(*words).err
    cluster.end("t4")
    assert "2 done, 0 to run" in shell(*words).err


def test_edited_files_are_kept_and_named(shell: Shell, cluster: ThreadedCluster) -> None:
    words = ("--resume", "--name", "x", "--out", "f*", "--out", "d", "true")
    Path("inner").write_text("result")
    pack(dict.fromkeys("abc", Path("inner")), Path("archive"))
    shell("run", "-d", *words)
    cluster.end("t1", files={"f1": b"result", "f2": b"result", "d/": Path("archive").read_bytes()})
    assert "kept" not in shell("run", *words).err
    for edited, deleted in (("f1", "f2"), ("d/a", "d/b")):
        Path(edited).write_text("edited")
        Path(deleted).unlink()
    ran = shell("run", *words)
    assert (ran.code, ran.err.count("kept")) == (0, 2)
    assert all(text in ran.err for text in ("kept f1", "kept d/a", "wrote 3 files")), ran.err
    assert [Path(name).read_text() for name in ("f1", "f2", "d/a", "d/b")] == ["edited", "result"] * 2


def test_a_changed_link_is_kept_and_a_link_to_an_edited_file_comes_back(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    words = ("--resume", "--name", "x", "--out", "other", "true")
    Path("other/model").write_text("result")
    links = [Path("other", name) for name in ("changed", "deleted", "same")]
    for link in links:
        link.symlink_to("model")
    pack(list_files(Path("other")), Path("archive"))
    shell("run", "-d", *words)
    cluster.end("t1", files={"other/": Path("archive").read_bytes()})
    Path("other/model").write_text("edited")
    Path("other/deleted").unlink()
    Path("other/changed").unlink()
    Path("other/changed").symlink_to("mine")
    ran = shell("run", *words)
    assert (ran.code, ran.err.count("kept")) == (0, 2), ran.err
    assert [link.readlink().name for link in links] == ["mine", "model", "model"]


@pytest.mark.parametrize(
    ("error", "cancel_count"), [(TimeoutError(), 0), (CliError("disk full"), 0), (BrokenPipeError(), 1)]
)
def test_the_only_error_that_cancels_the_new_job_is_a_broken_pipe(
    shell: Shell,
    cluster: ThreadedCluster,
    monkeypatch: pytest.MonkeyPatch,
    error: Exception,
    cancel_count: int,
) -> None:
    async def fail(*_: object) -> None:
        raise error

    monkeypatch.setattr("raftctl.commands.waiting.array_printer.ArrayPrinter.run", fail)
    shell("run", "-d", "--name", "x", "--array", "1-1", "echo", "{}")
    assert shell("run", "--timeout=60s", "--resume", "--name", "x", "--array", "1-2", "echo", "{}").code
    assert "t2" in cluster.tasks
    assert cluster.rpc_count("Cancel") == cancel_count
