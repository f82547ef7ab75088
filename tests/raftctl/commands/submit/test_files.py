"""Input and output files of tasks: ``submit --in``, ``--out`` and ``--stdin``, and ``task result --into``."""

from __future__ import annotations

import io
import os
import socket
import subprocess
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.file_names import RUNTIME_ENV
from raftd.spec.limits import MAX_PAYLOAD_BYTES
from raftd.tasks.files import list_files, pack, unpack
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Run commands in a directory with sample files and a space in its name."""
    directory = tmp_path / "my work"
    (directory / "data" / "deep").mkdir(parents=True)
    for name in ("train.py", "a 1.csv", "b.csv", "data/deep/x"):
        (directory / name).write_text(name)
    monkeypatch.chdir(directory)
    return directory


def read_inputs(cluster: ThreadedCluster, task_id: str) -> dict[str, bytes]:
    """Return the contents of a task's input files."""
    files = cluster.tasks[task_id].files
    return {name: cluster.blob_path(digest).read_bytes() for name, digest in files.items()}


def payload(cluster: ThreadedCluster, task_id: str) -> bytes:
    """Return the payload of a task, which the leader may have stored as a blob."""
    spec = cluster.spec(task_id)
    return spec.payload if spec.payload_ref is None else cluster.blobs[spec.payload_ref.digest]


def test_input_files_are_sent_under_the_names_that_were_typed(
    shell: Shell, cluster: ThreadedCluster, here: Path, tmp_path: Path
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
    files = read_inputs(cluster, "t1")
    archive = files.pop("data/")
    assert files == {"train.py": b"train.py", "a 1.csv": b"a 1.csv", "b.csv": b"b.csv", "other": b"other"}
    (tmp_path / "archive").write_bytes(archive)
    unpack(tmp_path / "archive", tmp_path / "copy")
    assert list(list_files(tmp_path / "copy")) == ["deep/x"]
    assert list(cluster.tasks["t1"].outputs) == ["*.png"]


def test_files_of_earlier_tasks_are_named_by_their_ids(
    shell: Shell, cluster: ThreadedCluster, here: Path
) -> None:
    (here / "t1:local").write_text("local")
    cluster.submit(outputs=("*",))
    shell("submit", "--array", "1-1", "--out", "*", "noop")
    shell("submit", "--out", "*", "noop")
    wanted = ("t1:b-*.csv", "j1", "last:c", "t1-t2:d", "t1:local", "b.csv")
    ran = shell("submit", *[word for name in wanted for word in ("--in", name)], "noop")
    assert ran.out == "submitted t4\n", ran.err
    assert list(cluster.tasks["t4"].inputs) == ["t1:b-*.csv", "j1", "t3:c", "t1:d", "t2:d"]
    assert read_inputs(cluster, "t4") == {"t1:local": b"local", "b.csv": b"b.csv"}


def test_no_note_names_a_file_that_an_earlier_task_returns(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit(outputs=("*.csv",))
    ran = shell("submit", "--in", "t1:*.csv", "shell", "--", "wc", "b.csv", "train.py")
    assert ran.err == "note: the task directory will not contain train.py; to upload it: --in train.py\n"


def test_in_an_array_each_task_gets_its_own_file(shell: Shell, cluster: ThreadedCluster, here: Path) -> None:
    for index in (4, 8):
        (here / f"part {index}").write_text(f"{index}")
    ran = shell("submit", "--in", "b.csv", "--in", "part {}", "--array", "4,8", "noop")
    assert ran.code == 0, ran.err
    for task_id, index in (("t1", 4), ("t2", 8)):
        assert read_inputs(cluster, task_id) == {"b.csv": b"b.csv", f"part {index}": f"{index}".encode()}
    ran = shell("submit", "--in", "part {}", "--array", "4,5", "noop")
    assert ran.err.startswith("error: part 5: No such file or directory")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("--in", "missing", "noop"), "missing: No such file or directory"),
        (("--in", "*.txt", "noop"), "*.txt: no file matches this pattern"),
        (
            ("--in", "train.py", "--in", "data/../data/deep/../../../x/train.py", "noop"),
            "duplicate input file",
        ),
        (("--in", "a 1.csv", "b.csv", "shell", "--", "true"), "b.csv is a file, not a task kind"),
        (("--in", "b.csv", "shell", "--", "./train.py"), "./train.py is not an input file"),
        (
            ("--in", "b.csv", "--cwd", "/tmp", "shell", "--", "true"),
            "a task with input or output files runs in a private directory, not in /tmp",
        ),
        (("--out", "../x", "noop"), "invalid output pattern '../x'"),
    ],
)
def test_mistakes_are_explained_before_anything_is_submitted(
    shell: Shell, cluster: ThreadedCluster, tmp_path: Path, words: tuple[str, ...], expected: str
) -> None:
    (tmp_path / "x").mkdir()
    (tmp_path / "x" / "train.py").write_text("another")
    ran = shell("submit", *words)
    assert ran.code in (ExitCode.ERROR, ExitCode.USAGE)
    assert ran.err.startswith(f"error: {expected}")
    assert not cluster.tasks


def test_what_is_not_a_file_cannot_be_sent(shell: Shell, cluster: ThreadedCluster, here: Path) -> None:
    """Nobody writes to this pipe, so a program that read it would wait forever."""
    os.mkfifo("data/pipe")
    for words in (("submit", "--in", "data/pipe", "noop"), ("blob", "put", "data/pipe")):
        ran = shell(*words)
        assert ran.err.startswith(
            "error: data/pipe is a named pipe; only files and directories can be uploaded"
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
            "note: data/deep/socket was skipped: it is a socket",
            "note: data/link was skipped: it is a broken symlink",
            "note: data/pipe was skipped: it is a named pipe",
        ],
    )
    for number in range(4):
        os.mkfifo(f"data/pipe {number}")
    assert "note: 2 more were skipped in data\n" in shell("submit", "--in", "data", "noop").err


def test_a_file_that_an_argument_names_and_that_is_not_sent_gets_a_note(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    ran = shell("submit", "--in", "b.csv", "shell", "--", "python", "train.py", "b.csv", "--epochs", "3")
    assert ran.err == "note: the task directory will not contain train.py; to upload it: --in train.py\n"


def test_without_a_shared_directory_the_files_must_be_sent(shell: Shell, cluster: ThreadedCluster) -> None:
    ran = shell("submit", "shell", "--", "python", "train.py")
    assert ran.err == ("note: the task directory will not contain train.py; to upload it: --in train.py\n")
    assert shell("submit", "shell", "--", "sh", "-c", "python train.py | wc").err == ran.err
    ran = shell("submit", "shell", "--", "./train.py")
    assert ran.err == (
        "error: ./train.py is not an input file, and the task runs in a private directory\n"
        "try: --in train.py\n"
    )
    assert shell("submit", "--cwd", ".", "shell", "--", "./train.py").err == ""


def test_standard_input_can_have_any_size(
    shell: Shell, cluster: ThreadedCluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (here / "small").write_bytes(b"s" * MAX_PAYLOAD_BYTES)
    (here / "large").write_bytes(b"l" * (MAX_PAYLOAD_BYTES + 1))
    shell("submit", "noop", "--stdin", "small")
    shell("submit", "noop", "--stdin", "large")
    with (here / "large").open("rb") as stdin:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(stdin))
        shell("submit", "noop", "--stdin", "-")
    assert (len(payload(cluster, "t1")), read_inputs(cluster, "t1")) == (MAX_PAYLOAD_BYTES, {})
    for task_id in ("t2", "t3"):
        assert (payload(cluster, task_id), read_inputs(cluster, task_id)) == (
            b"",
            {"-": b"l" * (MAX_PAYLOAD_BYTES + 1)},
        )


def test_a_small_standard_input_needs_no_disk(
    shell: Shell, cluster: ThreadedCluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In many containers, the directory for temporary files has less space than a large input must leave free."""
    monkeypatch.setattr("raftctl.commands.submit.files.MIN_FREE_BYTES", 2**63)
    (here / "small").write_bytes(b"s" * MAX_PAYLOAD_BYTES)
    with (here / "small").open("rb") as stdin:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(stdin))
        assert shell("submit", "noop", "--stdin", "-").err == ""
    assert payload(cluster, "t1") == b"s" * MAX_PAYLOAD_BYTES


def test_a_program_gets_variables_and_a_directory_from_another_machine(
    shell: Shell, cluster: ThreadedCluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET", "tiger")
    for words in (("--in", "b.csv"), ("--cwd", ".")):
        ran = shell("submit", "-v", *words, "--inherit-env", "SECRET", "--env", "A=1", "shell", "--", "true")
        assert ran.code == 0, ran.err
    for task_id, directory, names in (("t1", "", {"b.csv"}), ("t2", str(here), set())):
        found = cluster.runtime_env(task_id)
        assert (found.env[b"SECRET"], found.env[b"A"], found.cwd) == (b"tiger", b"1", directory)
        assert cluster.tasks[task_id].files.keys() == {RUNTIME_ENV, *names}
        assert list(cluster.tasks[task_id].env_names) == ["A"]
        info = shell("task", "info", task_id).out + shell("task", "info", task_id, "-o", "json").out
        assert "tiger" not in info

    ran = shell("submit", "--inherit-env", "SECRETS", "shell", "--", "true")
    assert ran.err == ("error: no environment variable matches SECRETS\ntry: export it first\n")
    ran = shell("submit", "--inherit-env", "SECRET", "noop")
    assert ran.err.startswith("error: noop tasks do not inherit a working directory or environment")
    assert ran.code == ExitCode.USAGE


def test_output_files_are_written_to_a_directory(
    shell: Shell, cluster: ThreadedCluster, here: Path, tmp_path: Path
) -> None:
    shell("submit", "noop", "--array", "3-4")
    assert shell("task", "result", "j1", "--into", "out").code == ExitCode.ERROR
    pack(list_files(here / "data"), tmp_path / "archive")
    archive = (tmp_path / "archive").read_bytes()
    cluster.end("t1", files={"a b/frame_3": b"3", "log": b"one", "plots/": archive})
    cluster.end("t2", files={"frame_4": b"4", "log": b"two"})

    ran = shell("task", "result", "j1", "--into", "out")
    assert ran.err.startswith("error: t1 and t2 both returned log\ntry: raftctl result j1 --into 'out/{}'")
    assert not (here / "out").exists()

    ran = shell("task", "result", "j1", "--into", "out/{}")
    assert ran.out == "wrote 5 files (10 KiB) to out/{}\n"
    written = {name: path.read_text() for name, path in list_files(here / "out").items()}
    assert written == {
        "3/a b/frame_3": "3", "3/log": "one", "3/plots/deep/x": "data/deep/x", "4/frame_4": "4", "4/log": "two",
    }  # fmt: skip
    ran = shell("task", "result", "t2", "--into", "here", "-o", "json")
    assert ran.value == {"task_id": "t2", "files": ["here/frame_4", "here/log"]}
    assert "output files  frame_4  1 B" in shell("task", "info", "t2").out

    shell("submit", "noop")
    cluster.end("t3")
    assert "t3 has no output files" in shell("task", "result", "t3", "--into", "out").err


def test_the_files_of_a_job_are_written_although_one_task_failed(
    shell: Shell, cluster: ThreadedCluster, here: Path
) -> None:
    shell("submit", "noop", "--array", "1-3")
    cluster.end("t1", pb.TASK_STATE_FAILED)
    cluster.end("t2", files={"frame_2": b"2"})
    cluster.end("t3", files={"frame_3": b"3"})
    ran = shell("task", "result", "j1", "--into", "out")
    assert ran.out == "wrote 2 files (2 B) to out\n"
    assert ran.code == ExitCode.TASK_FAILED
    assert ran.err.startswith("error: t1 has no output files")
    assert {name: path.read_text() for name, path in list_files(here / "out").items()} == {
        "frame_2": "2", "frame_3": "3",
    }  # fmt: skip
    assert shell("task", "result", "t1", "--into", "out").code == ExitCode.TASK_FAILED


@pytest.mark.requires("git")
def test_a_project_is_sent_without_the_files_that_git_ignores(
    shell: Shell, cluster: ThreadedCluster, here: Path, tmp_path: Path
) -> None:
    words = ("submit", "--project", ".", "shell", "--", "python", "train.py")
    assert shell(*words).err.startswith("error: project . has neither uv.lock nor requirements.txt")
    for name in ("requirements.txt", ".venv/lib/x.py", "build/x"):
        (here / name).parent.mkdir(parents=True, exist_ok=True)
        (here / name).write_text(name)

    def names(task_id: str) -> set[str]:
        archive = tmp_path / task_id
        archive.write_bytes(read_inputs(cluster, task_id)["project:/"])
        unpack(archive, tmp_path / f"{task_id} files")
        return set(list_files(tmp_path / f"{task_id} files"))

    files = {"a 1.csv", "b.csv", "data/deep/x", "requirements.txt", "train.py"}
    assert shell(*words).out == "submitted t1\n"
    assert names("t1") == files | {"build/x"}
    subprocess.run(["git", "init", "-q"], check=True)
    (here / ".gitignore").write_text("build\n.venv\n")
    assert shell(*words).out == "submitted t2\n"
    assert names("t2") == files | {".gitignore"}
    assert shell("submit", "--project", ".", "noop").err.startswith("error: --project cannot be used with")


@pytest.mark.parametrize("words", [("--in", "."), ("--in", "*.join"), ("--project", ".")])
def test_join_files_are_not_sent_along(
    shell: Shell, cluster: ThreadedCluster, here: Path, words: tuple[str, str]
) -> None:
    (here / "requirements.txt").touch()
    assert shell("cluster", "invite", "olga", "--role", "operator").code == 0
    ran = shell("submit", *words, "shell", "--", "true")
    assert "olga.join is a join file" in ran.err
    assert not cluster.blobs
