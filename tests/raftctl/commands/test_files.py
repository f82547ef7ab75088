"""Input and output files of tasks: ``submit --in``, ``--out`` and ``--stdin``, and ``task result --into``."""

from __future__ import annotations

import hashlib
import io
import os
import shutil
import socket
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.file_names import INLINE_BYTES, SURROUNDINGS, files_for
from raftd.tasks.files import files_below, pack, unpack
from tests.raftctl.commands.conftest import Shell
from tests.raftctl.fake_server import FakeCluster


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Run the commands in a directory that contains some files. Its name contains a blank."""
    directory = tmp_path / "my work"
    (directory / "data" / "deep").mkdir(parents=True)
    for name in ("train.py", "a 1.csv", "b.csv", "data/deep/x"):
        (directory / name).write_text(name)
    monkeypatch.chdir(directory)
    return directory


def sent(cluster: FakeCluster, task_id: str) -> dict[str, bytes]:
    """Return the contents of the files that a task reads."""
    return {name: cluster.blobs[digest] for name, digest in cluster.tasks[task_id].files.items()}


def test_input_files_are_sent_under_the_names_that_were_typed(
    shell: Shell, cluster: FakeCluster, here: Path, tmp_path: Path
) -> None:
    (tmp_path / "other").write_text("other")
    wanted = (
        "--in",
        "./train.py",
        "--in",
        "*.csv",
        "--in",
        "data",
        "--in",
        "../other",
        "--in",
        str(here / "b.csv"),
    )
    assert shell("submit", *wanted, "--out", "*.png", "noop").out == "submitted t1\n"
    files = sent(cluster, "t1")
    archive = files.pop("data/")
    assert files == {"train.py": b"train.py", "a 1.csv": b"a 1.csv", "b.csv": b"b.csv", "other": b"other"}
    (tmp_path / "archive").write_bytes(archive)
    unpack(tmp_path / "archive", tmp_path / "copy")
    assert list(files_below(tmp_path / "copy")) == ["deep/x"]
    assert list(cluster.tasks["t1"].outputs) == ["*.png"]


def test_files_of_earlier_tasks_are_named_by_their_ids(
    shell: Shell, cluster: FakeCluster, here: Path
) -> None:
    (here / "t1:local").write_text("local")
    shell("submit", "--out", "a", "noop")
    wanted = ("t1:b-*.csv", "j3", "last:c", "t1-t2:d", "t1:local", "b.csv")
    ran = shell("submit", *[word for name in wanted for word in ("--in", name)], "noop")
    assert ran.out == "submitted t2\n", ran.err
    assert list(cluster.tasks["t2"].inputs) == ["t1:b-*.csv", "j3", "t1:c", "t1:d", "t2:d"]
    assert sent(cluster, "t2") == {"t1:local": b"local", "b.csv": b"b.csv"}


def test_no_note_names_a_file_that_an_earlier_task_returns(shell: Shell, cluster: FakeCluster) -> None:
    cluster.kinds.add("shell")
    ran = shell("submit", "--in", "t1:*.csv", "shell", "--", "wc", "b.csv", "train.py")
    assert (
        ran.err == "note: the task runs in its own directory, without train.py; to send it: --in train.py\n"
    )


def test_in_an_array_each_task_gets_its_own_file(shell: Shell, cluster: FakeCluster, here: Path) -> None:
    for index in (4, 8):
        (here / f"part {index}").write_text(f"{index}")
    ran = shell("submit", "--in", "b.csv", "--in", "part {}", "--array", "4,8", "noop")
    assert ran.code == 0, ran.err
    for index in (4, 8):
        files = files_for(cluster.tasks["t1"].files.items(), index)
        assert {name: cluster.blobs[digest] for name, digest in files.items()} == {
            "b.csv": b"b.csv",
            f"part {index}": f"{index}".encode(),
        }
    ran = shell("submit", "--in", "part {}", "--array", "4,5", "noop")
    assert ran.err.startswith("error: part 5: No such file or directory")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("--in", "missing", "noop"), "missing: No such file or directory"),
        (("--in", "*.txt", "noop"), "*.txt: no file matches this pattern"),
        (("--in", "train.py", "--in", "data/../data/deep/../../../x/train.py", "noop"), "two input files"),
        (("--in", "a 1.csv", "b.csv", "shell", "--", "true"), "b.csv is a file, not a kind of task"),
        (("--in", "b.csv", "shell", "--", "./train.py"), "./train.py is not among the input files"),
        (
            ("--in", "b.csv", "--cwd", "/tmp", "shell", "--", "true"),
            "a task with input or output files runs in its own directory, not in /tmp",
        ),
        (("--out", "../x", "noop"), "'../x' cannot name output files"),
    ],
)
def test_mistakes_are_explained_before_anything_is_submitted(
    shell: Shell, cluster: FakeCluster, tmp_path: Path, words: tuple[str, ...], expected: str
) -> None:
    (tmp_path / "x").mkdir()
    (tmp_path / "x" / "train.py").write_text("another")
    ran = shell("submit", *words)
    assert ran.code in (ExitCode.ERROR, ExitCode.USAGE)
    assert ran.err.startswith(f"error: {expected}")
    assert not cluster.tasks


def test_what_is_not_a_file_cannot_be_sent(shell: Shell, cluster: FakeCluster, here: Path) -> None:
    """Nobody writes to this pipe, so a program that read it would wait forever."""
    os.mkfifo("data/pipe")
    for words in (("submit", "--in", "data/pipe", "noop"), ("blob", "put", "data/pipe")):
        ran = shell(*words)
        assert ran.err.startswith(
            "error: data/pipe is a named pipe, and only files and directories can be sent"
        )
    assert shell("submit", "--in", "/dev/zero", "noop").err.startswith("error: /dev/zero is a device")
    assert not cluster.tasks

    (here / "data" / "link").symlink_to("gone")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("data/deep/socket")
        ran = shell("submit", "--in", "data", "noop")
    assert (ran.code, sorted(ran.err.splitlines())) == (
        0,
        [
            "note: data/deep/socket is not sent, because it is a socket",
            "note: data/link is not sent, because it is a link to nothing",
            "note: data/pipe is not sent, because it is a named pipe",
        ],
    )
    for number in range(4):
        os.mkfifo(f"data/pipe {number}")
    assert "note: 2 more of these are in data\n" in shell("submit", "--in", "data", "noop").err


def test_a_file_that_an_argument_names_and_that_is_not_sent_gets_a_note(
    shell: Shell, cluster: FakeCluster
) -> None:
    cluster.kinds.add("shell")
    ran = shell("submit", "--in", "b.csv", "shell", "--", "python", "train.py", "b.csv", "--epochs", "3")
    assert (
        ran.err == "note: the task runs in its own directory, without train.py; to send it: --in train.py\n"
    )


def test_without_a_shared_directory_the_files_must_be_sent(shell: Shell, cluster: FakeCluster) -> None:
    cluster.kinds.add("shell")
    ran = shell("submit", "shell", "--", "python", "train.py")
    assert ran.err == (
        "note: the task runs in its own directory, without train.py; to send it: --in train.py\n"
    )
    ran = shell("submit", "shell", "--", "./train.py")
    assert ran.err == (
        "error: ./train.py is not among the input files, and the task runs in its own directory\n"
        "try: --in train.py\n"
    )
    assert shell("submit", "--cwd", ".", "shell", "--", "./train.py").err == ""


def test_standard_input_can_have_any_size(
    shell: Shell, cluster: FakeCluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (here / "small").write_bytes(b"s" * INLINE_BYTES)
    (here / "large").write_bytes(b"l" * (INLINE_BYTES + 1))
    shell("submit", "noop", "--stdin", "small")
    shell("submit", "noop", "--stdin", "large")
    with (here / "large").open("rb") as stdin:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(stdin))
        shell("submit", "noop", "--stdin", "-")
    assert (len(cluster.payloads["t1"]), sent(cluster, "t1")) == (INLINE_BYTES, {})
    for task_id in ("t2", "t3"):
        assert (cluster.payloads[task_id], sent(cluster, task_id)) == (b"", {"-": b"l" * (INLINE_BYTES + 1)})


def test_a_small_standard_input_needs_no_disk(
    shell: Shell, cluster: FakeCluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In many containers, the directory for temporary files has less space than a large input must leave free."""
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1_000_000))
    (here / "small").write_bytes(b"s" * INLINE_BYTES)
    with (here / "small").open("rb") as stdin:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(stdin))
        assert shell("submit", "noop", "--stdin", "-").err == ""
    assert cluster.payloads["t1"] == b"s" * INLINE_BYTES


def test_a_program_gets_variables_and_a_directory_from_another_machine(
    shell: Shell, cluster: FakeCluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.kinds.add("shell")
    monkeypatch.setenv("SECRET", "tiger")
    for words in (("--in", "b.csv"), ("--cwd", ".")):
        ran = shell("submit", "-v", *words, "--inherit-env", "SECRET", "--env", "A=1", "shell", "--", "true")
        assert ran.code == 0, ran.err
    for task_id, directory, names in (("t1", "", {"b.csv"}), ("t2", str(here), set())):
        found = cluster.surroundings(task_id)
        assert (found.env[b"SECRET"], found.env[b"A"], found.cwd) == (b"tiger", b"1", directory)
        assert cluster.tasks[task_id].files.keys() == {SURROUNDINGS, *names}
        assert list(cluster.tasks[task_id].env_names) == ["A"]
        info = shell("task", "info", task_id).out + shell("task", "info", task_id, "-o", "json").out
        assert "tiger" not in info

    ran = shell("submit", "--inherit-env", "SECRETS", "shell", "--", "true")
    assert ran.err == (
        "error: no environment variable has the name SECRETS\ntry: set the variable first, for example with export\n"
    )
    ran = shell("submit", "--inherit-env", "SECRET", "noop")
    assert ran.err.startswith(
        "error: noop tasks do not get the directory or the environment of their submitter"
    )
    assert ran.code == ExitCode.USAGE


def returns(cluster: FakeCluster, task_id: str, files: dict[str, bytes]) -> None:
    """Let a task succeed with these output files."""
    for name, data in files.items():
        digest = hashlib.sha256(data).hexdigest()
        cluster.blobs[digest] = data
        cluster.tasks[task_id].output_files[name].CopyFrom(pb.BlobRef(digest=digest, size_bytes=len(data)))
    cluster.end(task_id)


def test_output_files_are_written_to_a_directory(
    shell: Shell, cluster: FakeCluster, here: Path, tmp_path: Path
) -> None:
    shell("submit", "noop", "--array", "3-4")
    assert shell("task", "result", "j1", "--into", "out").code == ExitCode.ERROR
    pack(files_below(here / "data"), tmp_path / "archive")
    archive = (tmp_path / "archive").read_bytes()
    returns(cluster, "t1", {"a b/frame_3": b"3", "log": b"one", "plots/": archive})
    returns(cluster, "t2", {"frame_4": b"4", "log": b"two"})

    ran = shell("task", "result", "j1", "--into", "out")
    assert ran.err.startswith("error: t1 and t2 have both returned log\ntry: --into 'out/{}'")
    assert not (here / "out").exists()

    ran = shell("task", "result", "j1", "--into", "out/{}")
    assert ran.out == "wrote 5 files (10 KiB) to out/{}\n"
    written = {name: path.read_text() for name, path in files_below(here / "out").items()}
    assert written == {
        "3/a b/frame_3": "3", "3/log": "one", "3/plots/deep/x": "data/deep/x", "4/frame_4": "4", "4/log": "two",
    }  # fmt: skip
    ran = shell("task", "result", "t2", "--into", "here", "-o", "json")
    assert ran.value == {"task_id": "t2", "files": ["here/frame_4", "here/log"]}
    assert "output files  frame_4  1 B" in shell("task", "info", "t2").out

    shell("submit", "noop")
    cluster.end("t3")
    assert "t3 has returned no files" in shell("task", "result", "t3", "--into", "out").err


def test_the_files_of_a_job_are_written_although_one_task_failed(
    shell: Shell, cluster: FakeCluster, here: Path
) -> None:
    shell("submit", "noop", "--array", "1-3")
    cluster.end("t1", pb.TASK_STATE_FAILED)
    returns(cluster, "t2", {"frame_2": b"2"})
    returns(cluster, "t3", {"frame_3": b"3"})
    ran = shell("task", "result", "j1", "--into", "out")
    assert ran.out == "wrote 2 files (2 B) to out\n"
    assert ran.code == ExitCode.TASK_FAILED
    assert ran.err.startswith("error: t1 has no output files")
    assert {name: path.read_text() for name, path in files_below(here / "out").items()} == {
        "frame_2": "2", "frame_3": "3",
    }  # fmt: skip
    assert shell("task", "result", "t1", "--into", "out").code == ExitCode.TASK_FAILED


def test_a_project_is_sent_without_the_files_that_git_ignores(
    shell: Shell, cluster: FakeCluster, here: Path, tmp_path: Path
) -> None:
    cluster.kinds.add("shell")
    words = ("submit", "--project", ".", "shell", "--", "python", "train.py")
    assert shell(*words).err.startswith("error: . has neither uv.lock nor requirements.txt")
    for name in ("requirements.txt", ".venv/lib/x.py", "build/x"):
        (here / name).parent.mkdir(parents=True, exist_ok=True)
        (here / name).write_text(name)

    def names(task_id: str) -> set[str]:
        archive = tmp_path / task_id
        archive.write_bytes(sent(cluster, task_id)["project:/"])
        unpack(archive, tmp_path / f"{task_id} files")
        return set(files_below(tmp_path / f"{task_id} files"))

    files = {"a 1.csv", "b.csv", "data/deep/x", "requirements.txt", "train.py"}
    assert shell(*words).out == "submitted t1\n"
    assert names("t1") == files | {"build/x"}
    subprocess.run(["git", "init", "-q"], check=True)
    (here / ".gitignore").write_text("build\n.venv\n")
    assert shell(*words).out == "submitted t2\n"
    assert names("t2") == files | {".gitignore"}
    assert shell("submit", "--project", ".", "noop").err.startswith("error: --project is for programs")
