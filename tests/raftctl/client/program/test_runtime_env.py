"""The runtime environment sent to remote tasks: selected variables, local modules and a shared directory."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from msgspec import msgpack

from raftctl.base.mounts import file_system_type
from raftctl.client.models import Accepted
from raftctl.client.program import modules as program_module
from raftctl.client.program import runtime_env as runtime_env_module
from raftctl.client.program.modules import ModuleTracker
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftctl.client.submission import Submission
from raftctl.client.sync_client import Client
from raftd import __version__
from raftd.errors import InvalidRequest
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.file_names import PROJECT, RUNTIME_ENV, RUNTIME_ENV_VARIABLE
from raftd.tasks.runtime_env import RuntimeEnv, own_places
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import FunctionRunner
from tests.raftd.tasks.runtime_env import decode_runtime_env

TIMEOUT_S = 20


def attach_env(
    packer: RuntimeEnvPacker, message: pb.Submission, submission: Submission
) -> Mapping[str, bytes]:
    """Attach a task's runtime environment to its message. Return the blobs to upload, or raise."""
    blobs, failed = packer.add_to_all({0: message}, [submission])
    for error in failed.values():
        raise error
    return blobs


def capture_env(kind: str = "shell", **fields: Any) -> RuntimeEnv | None:
    """Return the runtime environment that a remote task would receive, or None if it is empty."""
    message = pb.Submission()
    blobs = attach_env(RuntimeEnvPacker(state_dir=None, cluster=""), message, Submission(kind, **fields))
    if not blobs:
        return None
    blob = blobs[message.files[RUNTIME_ENV]]
    return decode_runtime_env(message.env[RUNTIME_ENV_VARIABLE], blob)


@pytest.fixture
def _empty_environ(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        monkeypatch.delenv(name)


@pytest.fixture
def _sample_environ(_empty_environ: None, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PATH", "LC_TIME", "OMP_NUM_THREADS", "AWS_KEY", "AWS_ID", "SECRET", "RAFTCTL_TOKEN"):
        monkeypatch.setenv(name, "value")


@pytest.mark.usefixtures("_empty_environ")
def test_empty_environment_is_not_sent() -> None:
    assert capture_env() is None


@pytest.mark.usefixtures("_sample_environ")
def test_only_allowlisted_variables_are_sent_by_default() -> None:
    runtime_env = capture_env()
    assert runtime_env is not None
    assert runtime_env.with_node_env
    assert runtime_env.env.keys() == {b"LC_TIME", b"OMP_NUM_THREADS"}


@pytest.mark.usefixtures("_sample_environ")
def test_requested_variables_are_sent() -> None:
    runtime_env = capture_env(inherit_env=["AWS_*", "SECRET"], env={"SECRET": "other", "NEW": ""})
    assert runtime_env is not None
    assert runtime_env.env == {
        b"LC_TIME": b"value",
        b"OMP_NUM_THREADS": b"value",
        b"AWS_KEY": b"value",
        b"AWS_ID": b"value",
        b"SECRET": b"other",
        b"NEW": b"",
    }


@pytest.mark.usefixtures("_sample_environ")
@pytest.mark.parametrize("name", ["SECRETS", "RAFTCTL_TOKEN"], ids=["unset", "reserved"])
def test_unavailable_variable_cannot_be_inherited(name: str) -> None:
    with pytest.raises(InvalidRequest, match=f"no environment variable matches {name}"):
        capture_env(inherit_env=[name])


def test_local_tasks_require_submitter_cwd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = runtime_env_module._extract_options(Submission("shell", ("pwd",)))
    state = tmp_path / "state"
    state.mkdir()

    # A task's private directory is not required, because it is deleted when that task finishes.
    for directory, is_required in ((tmp_path / "project", True), (state / "n1/work/slot-1", False)):
        directory.mkdir(parents=True)
        monkeypatch.chdir(directory)
        packer = RuntimeEnvPacker(state_dir=state, cluster="c", options=options)
        packed = packer.pack()
        runtime_env = decode_runtime_env(
            packed.env[RUNTIME_ENV_VARIABLE], packed.blobs[packed.files[RUNTIME_ENV]]
        )
        assert runtime_env.is_local
        assert runtime_env.cwd == str(directory)
        assert runtime_env.cwd_inode == directory.stat().st_ino
        assert runtime_env.cwd_required is is_required

        directory.rmdir()
        with pytest.raises(
            InvalidRequest, match=f"the current directory {directory} was deleted"
        ) as exc_info:
            packer.pack()
        assert exc_info.value.parameter == "cwd"

    # Remote clusters do not need the directory.
    assert RuntimeEnvPacker(state_dir=None, cluster="").pack().env


@pytest.mark.parametrize("is_local", [True, False])
def test_other_task_kinds_get_only_explicit_variables(tmp_path: Path, is_local: bool) -> None:
    packer = RuntimeEnvPacker(state_dir=tmp_path if is_local else None, cluster="c")
    message = pb.Submission()
    for kind in ("noop", "custom"):
        assert not attach_env(packer, message, Submission(kind))
        assert [field.name for field, _ in message.ListFields()] == ["submitter_id"]

    blobs = attach_env(packer, message, Submission("custom", env={"SECRET": "tiger"}))
    assert message.env["SECRET"] == ""  # the task record contains only the name
    runtime_env = decode_runtime_env(message.env[RUNTIME_ENV_VARIABLE], blobs[message.files[RUNTIME_ENV]])
    assert runtime_env == RuntimeEnv(env={b"SECRET": b"tiger"}, with_node_env=True, version=__version__)


@pytest.mark.parametrize("is_local", [True, False])
def test_other_task_kinds_reject_cwd_and_inherit_env(tmp_path: Path, is_local: bool) -> None:
    packer = RuntimeEnvPacker(state_dir=tmp_path if is_local else None, cluster="c")
    message = pb.Submission()
    for option in ({"cwd": "/"}, {"inherit_env": ("HOME",)}):
        with pytest.raises(InvalidRequest, match="custom tasks do not inherit"):
            attach_env(packer, message, Submission("custom", **option))


@pytest.mark.parametrize(
    "env", [{"A": ["tiger"]}, {1: "A"}, {"": "x"}, {"A=B": "x"}, {"A": "tiger\0"}, {"\udc80": "x"}]
)
def test_invalid_variable_is_rejected_without_leaking_value(env: dict[Any, Any]) -> None:
    with pytest.raises((InvalidRequest, TypeError), match="env") as exc_info:
        capture_env(env=env)
    assert "tiger" not in str(exc_info.value)


def test_explicit_cwd_is_sent(tmp_path: Path) -> None:
    runtime_env = capture_env(cwd=str(tmp_path))
    assert runtime_env is not None
    assert runtime_env.cwd == str(tmp_path)
    assert runtime_env.cwd_inode == 0
    assert runtime_env.cwd_required


def test_explicit_cwd_must_exist(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="nowhere"):
        capture_env(cwd=str(tmp_path / "nowhere"))


def test_explicit_cwd_conflicts_with_input_files() -> None:
    with pytest.raises(InvalidRequest, match=r"runs in a private directory, not in /"):
        capture_env(cwd="/", files={"data": "0" * 64})


def test_implicit_cwd_is_sent_only_on_network_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stat = tmp_path.stat()
    fs_type = file_system_type(Path("/proc/self/mountinfo").read_text().splitlines(), stat.st_dev)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TZ", "UTC")  # keeps the runtime environment non-empty

    monkeypatch.setattr("raftctl.base.mounts._NETWORK_FILE_SYSTEMS", ())
    on_local_disk = capture_env()
    assert on_local_disk is not None
    assert on_local_disk.cwd == ""
    assert on_local_disk.cwd_inode == 0
    assert on_local_disk.cwd_required is False

    monkeypatch.setattr("raftctl.base.mounts._NETWORK_FILE_SYSTEMS", (fs_type,))
    on_network = capture_env()
    assert on_network is not None
    assert on_network.cwd == str(tmp_path)
    assert on_network.cwd_inode == stat.st_ino
    assert on_network.cwd_required is False


def test_file_system_type_parses_mountinfo() -> None:
    mounts = (
        "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw",
        "95 22 0:52 /u /shared rw shared:9 master:1 - nfs4 nas:/home rw,vers=4.2",
    )
    assert file_system_type(mounts, os.makedev(8, 1)) == "ext4"
    assert file_system_type(mounts, os.makedev(0, 52)) == "nfs4"
    assert file_system_type(mounts, os.makedev(0, 1)) == ""


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A program directory with a few modules. All other ``sys.path`` entries hold installed packages."""
    files = ("helper.py", "later.py", "pack/__init__.py", "pack/data/a b.txt", "pack/.secret", "space/inner.py",
             "data/large.bin", "notes.txt")  # fmt: skip
    for name in files:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"# {name}")
    # The global tracker has cached the modules of earlier tests.
    monkeypatch.setattr("raftctl.client.program.runtime_env.MODULE_TRACKER", ModuleTracker())
    monkeypatch.setattr(sys, "path", [str(tmp_path), *(path for path in sys.path if "site-packages" in path)])
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    yield tmp_path
    for name in list(sys.modules):
        if name.partition(".")[0] in {"helper", "later", "pack", "space"}:
            del sys.modules[name]


def shipped_files(tracker: ModuleTracker) -> dict[str, str]:
    """Return the shipped files, ignoring unrelated modules that other tests imported."""
    tracker.refresh()
    files = msgpack.decode(tracker.modules()[1], type=dict[bytes, bytes])
    unrelated = {
        os.fsencode(Path(path).name)
        for name, module in list(sys.modules.items())
        for path in own_places(module)
        if "." not in name and not Path(path).is_relative_to(sys.path[0])
    }
    return {
        os.fsdecode(name): data.decode()
        for name, data in files.items()
        if name.split(b"/")[0] not in unrelated
    }


def test_module_edited_before_import_is_resent(directory: Path) -> None:
    tracker = ModuleTracker()
    shipped_files(tracker)
    (directory / "helper.py").write_text("# changed")
    importlib.import_module("helper")
    assert shipped_files(tracker)["helper.py"] == "# changed"
    assert tracker.reloads == 1

    importlib.reload(sys.modules["helper"])
    tracker.refresh()
    assert tracker.reloads == 1, "unchanged code must not restart interpreters"


def test_modules_are_snapshotted_until_reloaded(directory: Path) -> None:
    tracker = ModuleTracker()
    names = {"helper.py", "later.py", "pack/__init__.py", "pack/data/a b.txt"}
    assert shipped_files(tracker) == {name: f"# {name}" for name in names}

    importlib.import_module("helper")
    importlib.import_module("space.inner")
    (directory / "helper.py").write_text("# changed")
    (directory / "later.py").unlink()
    names.add("space/inner.py")
    assert shipped_files(tracker) == {name: f"# {name}" for name in names}

    version = tracker.refresh()
    assert tracker.refresh() == version
    importlib.reload(sys.modules["helper"])
    assert tracker.refresh() > version
    assert shipped_files(tracker)["helper.py"] == "# changed"


def test_main_program_can_come_from_stdin(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    main = ModuleType("__main__")
    main.__file__ = "<stdin>"
    monkeypatch.setitem(sys.modules, "__main__", main)
    assert "helper.py" in shipped_files(ModuleTracker())


def test_oversized_modules_are_rejected(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program_module, "MAX_MODULES_BYTES", 10)
    packer = RuntimeEnvPacker(state_dir=None, cluster="")
    for _ in range(2):
        with pytest.raises(InvalidRequest, match="local modules") as exc_info:
            packer.pack()
        assert exc_info.value.parameter == "project"
    assert RUNTIME_ENV in packer.with_options(send_modules=False).pack().files


def test_calls_share_runtime_env_blobs(
    cluster: ThreadedCluster, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "UTC")
    with FunctionRunner(cluster), Client(cluster.endpoints) as client:
        client.gather(client.map(abs, range(20)), timeout=TIMEOUT_S)
        [files] = {frozenset(task.files.items()) for task in cluster.tasks.values()}
        assert {digest for _, digest in files} == cluster.blobs.keys()
        assert len(files) == 2  # the environment and the local modules
        assert cluster.rpc_count("BlobPut") == 2

        monkeypatch.setenv("TZ", "CET")
        future = client.with_options(files={PROJECT: cluster.put_blob(b"a project")}).call(abs, 1)
        assert future.result(TIMEOUT_S) == 1
        task = cluster.tasks[future.task_id or ""]
        assert task.files.keys() == {RUNTIME_ENV, PROJECT}  # the project replaces the local modules
        runtime_env = cluster.runtime_env(task.task_id)
        assert runtime_env.env[b"TZ"] == b"CET"
        assert runtime_env.modules == ""


def test_submissions_with_equal_runtime_env_share_one_blob(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The environment is encrypted with a new key only if it has changed."""
    monkeypatch.setenv("TZ", "UTC")
    submission = Submission("shell", ("true",), env={"SECRET": "tiger"})
    with Client(cluster.endpoints) as client:
        client.submit_many([submission, Submission("noop"), submission])
        client.submit(submission)
        client.submit(Submission("noop", env={"B": "lion"}))
        assert len(cluster.blobs) == 2

        monkeypatch.setenv("TZ", "CET")
        client.submit(submission)
        monkeypatch.setenv("TZ", "UTC")
        client.submit(submission)

    assert len(cluster.blobs) == 3
    for task_id in ("t1", "t3", "t4", "t7"):
        assert cluster.runtime_env(task_id).env[b"TZ"] == b"UTC"
    assert cluster.runtime_env("t6").env[b"TZ"] == b"CET"
    assert cluster.runtime_env("t5").env == {b"B": b"lion"}
    for blob in cluster.blobs.values():
        assert b"tiger" not in blob
        assert b"lion" not in blob


def test_batch_shares_one_blob_for_different_variables(cluster: ThreadedCluster) -> None:
    submissions = [Submission("shell", ("true",), env={"SEED": str(seed)}) for seed in (1, 2, 3, 2)]
    invalid = Submission("noop", cwd="/")
    submissions += [invalid, Submission("shell", ("true",)), Submission("noop")]
    with Client(cluster.endpoints) as client:
        replies = client.submit_many(submissions)

    assert [type(reply) for reply in replies] == [Accepted] * 4 + [InvalidRequest] + [Accepted] * 2
    assert len(cluster.blobs) == 1
    seeds = [cluster.runtime_env(f"t{number}").env.get(b"SEED") for number in range(1, 6)]
    assert seeds == [b"1", b"2", b"3", b"2", None]
    assert list(cluster.tasks["t1"].env_names) == ["SEED"]
    assert not cluster.tasks["t5"].env_names
    assert not cluster.tasks["t6"].env_names
    assert not cluster.spec("t6").env


@pytest.mark.parametrize(
    ("cwd", "pwd", "expected"),
    [
        pytest.param("{}/current", "", "v2", id="absolute link"),
        pytest.param(".", "current", "v2", id="PWD is the link"),
        pytest.param("", "current", "v1", id="implicit cwd"),
        pytest.param(".", "v2", "v1", id="PWD is elsewhere"),
        pytest.param(".", "gone", "v1", id="PWD is missing"),
    ],
)
def test_explicit_cwd_follows_retargeted_symlink(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cwd: str, pwd: str, expected: str
) -> None:
    for release in ("v1", "v2"):
        (tmp_path / release).mkdir()
    link = tmp_path / "current"
    link.symlink_to("v1")
    monkeypatch.chdir(link)
    monkeypatch.setenv("PWD", str(tmp_path / pwd))

    options = runtime_env_module._extract_options(Submission("shell", cwd=cwd.format(tmp_path)))
    spec = RuntimeEnvPacker(state_dir=tmp_path / "state", cluster="c", options=options).capture()

    link.unlink()
    link.symlink_to("v2")
    assert Path(spec.directory() or "").resolve().name == expected
