"""Tests for the ``raftd`` command's options, output and exit codes.

Exit code 2 means invalid configuration, 3 an unusable data directory or identity, and 1 any other error.
``process._serve`` runs a node once its directory is open, so tests replace it to stop at that point.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from raftd import __version__
from raftd.app import bootstrap, cli, process
from raftd.base import capacity
from raftd.base.config import SETTINGS, NodeConfig
from raftd.errors import (
    ConfigError,
    IncompatibleVersion,
    InvalidRequest,
    NoLeader,
    RaftdError,
    StorageError,
    StoreRemoved,
    WrongIdentity,
)
from raftd.raft.types import Configuration, Entry, EntryType, HardState
from raftd.security.join_file import WORKER
from raftd.storage.directory import DataDirectory, WorkerDirectory
from raftd.tasks.builtin import PYTHON_VERSION
from tests.support.certificates import write_join_file
from tests.support.ports import free_port

CLUSTER = 0xC1
MEMBER = "n1=1@127.0.0.1:7401"  # NAME=STORE_ID@ADDRESS
SEGMENT_BYTES = 65536


class Result(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str


Raftd = Callable[..., Result]


@pytest.fixture
def raftd(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Raftd]:
    """Run a command line in-process and return its exit code, stdout and stderr."""
    monkeypatch.setattr("raftd.app.systemd.escape_oom_policy", lambda: True)  # it would move pytest

    def run(*argv: str) -> Result:
        monkeypatch.setattr(sys, "argv", ["raftd", *argv])
        with pytest.raises(SystemExit) as exc_info:
            cli.main()
        captured = capsys.readouterr()
        assert isinstance(exc_info.value.code, int)
        return Result(exc_info.value.code, captured.out, captured.err)

    yield run
    logging.captureWarnings(False)  # raftd enables it for the whole process


@pytest.fixture
def opened_directories(monkeypatch: pytest.MonkeyPatch) -> list[DataDirectory | WorkerDirectory]:
    """Make nodes exit right after opening their data directory, and collect those directories."""
    directories: list[DataDirectory | WorkerDirectory] = []

    async def serve(_: NodeConfig, directory: DataDirectory | WorkerDirectory, *__: object) -> None:
        directories.append(directory)
        directory.close()

    monkeypatch.setattr(process, "_serve", serve)
    return directories


def node_args(
    path: Path,
    name: str = "n1",
    members: tuple[str, ...] = (MEMBER,),
    cluster_id: int = CLUSTER,
    **options: str,
) -> list[str]:
    """Write a join file. Return the arguments that start its node, with the data directory ``path / "data"``."""
    file = write_join_file(path / f"{name}.join", cluster_id, name, members, **options)
    return ["--join-file", str(file), "--data-dir", str(path / "data"), "--segment-bytes", str(SEGMENT_BYTES)]


def bootstrap_directory(path: Path) -> DataDirectory:
    """Create and open the data directory of ``node_args(path)``."""
    bootstrap.create_bootstrap_dir(path / "data", "n1", f"{CLUSTER:x}", [MEMBER], SEGMENT_BYTES)
    return DataDirectory.open(str(path / "data"), segment_bytes=SEGMENT_BYTES)


def test_first_start_creates_directory_and_restart_reuses_it(
    raftd: Raftd, tmp_path: Path, opened_directories: list[DataDirectory]
) -> None:
    argv = node_args(tmp_path, members=(f"n1=1@127.0.0.1:{free_port()}",))
    assert raftd("run", *argv).exit_code == 0
    assert raftd(*argv).exit_code == 0  # "run" is the default command

    first, second = opened_directories
    assert first.identity.name == "n1"
    assert first.identity.store_id == 1
    assert first.incarnation == 1
    assert second.identity.name == "n1"
    assert second.identity.store_id == 1
    assert second.incarnation == 2

    (segment,) = (tmp_path / "data" / "log").iterdir()
    assert segment.stat().st_size == SEGMENT_BYTES


def test_capacity_is_detected_unless_configured(
    raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configs: list[NodeConfig] = []

    async def serve(config: NodeConfig, directory: DataDirectory) -> int:
        configs.append(config)
        directory.close()
        return 0

    monkeypatch.setattr(process, "_serve", serve)
    monkeypatch.setattr(capacity, "cores", lambda: 128)
    monkeypatch.setattr(capacity, "memory_mib", lambda: 8000)
    monkeypatch.setenv(capacity.NVIDIA, "2,3")

    raftd(*node_args(tmp_path))
    monkeypatch.setenv("RAFTD_LABELS", "gpus=0,1,mem=2G")
    raftd(*node_args(tmp_path), "--slots", "0")

    detected, configured = configs
    assert detected.slots == 128
    # "mem" is the 8000 MiB minus the node's own overhead.
    assert detected.labels == {"mem": "6492M", "gpus": "2,3", "python": PYTHON_VERSION, "raftd": "2"}
    assert configured.slots == 0
    assert configured.labels == {"mem": "2G", "gpus": "0,1", "python": PYTHON_VERSION, "raftd": "2"}


@pytest.mark.usefixtures("opened_directories")
@pytest.mark.parametrize("oom_group", [None, Path("/sys/fs/cgroup/a")])
@pytest.mark.parametrize("throttling_group", [None, Path("/sys/fs/cgroup/b")])
def test_startup_warns_about_cgroup_settings(
    raftd: Raftd,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    oom_group: Path | None,
    throttling_group: Path | None,
) -> None:
    monkeypatch.setattr(capacity, "find_oom_group", lambda: oom_group)
    monkeypatch.setattr(capacity, "find_throttling_group", lambda: throttling_group)

    assert raftd(*node_args(tmp_path)).exit_code == 0

    assert bool(re.search("WARNING.*cgroup/a .*singleProcessOOMKill", caplog.text)) == bool(oom_group)
    assert bool(re.search("WARNING.*cgroup/b .*MemoryMax=", caplog.text)) == bool(throttling_group)


def test_initial_members_have_identical_first_entry(tmp_path: Path) -> None:
    members = ("n1=1@127.0.0.1:1", "n2=ff@127.0.0.1:2", "n3=3@[::1]:3")
    entries = []
    for name in ("n1", "n2", "n3"):
        bootstrap.create_bootstrap_dir(tmp_path / name, name, "c1", members, SEGMENT_BYTES)
        directory = DataDirectory.open(str(tmp_path / name), segment_bytes=SEGMENT_BYTES)
        entries.append(directory.recovered.entries)
        directory.close()
    assert entries[0] == entries[1] == entries[2]
    assert [entry.index for entry in entries[0]] == [1]


@pytest.mark.parametrize(
    ("members", "message"),
    [
        (("n2=1@127.0.0.1:1",), "missing member identity"),
        (("n1",), "'n1': expected NAME=STORE_ID@HOST:PORT"),
        (("n1=0@127.0.0.1:1",), "store id '0'"),
        (("n1=1@127.0.0.1",), "expected HOST:PORT"),
        (("n1=1@127.0.0.1:0",), "n1 = 127.0.0.1:0: a node requires two consecutive fixed ports"),
        ((MEMBER, "n1=2@127.0.0.1:2"), "duplicate member name n1"),
        ((MEMBER, "n2=1@127.0.0.1:2"), "duplicate member store id 0000000000000001"),
        ((MEMBER, "n2=2@127.0.0.1:7401"), "duplicate member address 127.0.0.1:7401"),
    ],
)
def test_invalid_members_exit_2_and_create_nothing(
    raftd: Raftd, tmp_path: Path, members: tuple[str, ...], message: str
) -> None:
    result = raftd(*node_args(tmp_path, members=members))
    assert result.exit_code == 2
    assert result.stderr.startswith("error: ")
    assert message in result.stderr
    assert not (tmp_path / "data").exists()


def test_node_starts_despite_unwritable_log_file(
    raftd: Raftd, tmp_path: Path, opened_directories: list[DataDirectory], caplog: pytest.LogCaptureFixture
) -> None:
    (log_file := tmp_path / "raftd.log").mkdir()
    argv = node_args(tmp_path, members=(f"n1=1@127.0.0.1:{free_port()}",))
    assert raftd(*argv, "--log-file", str(log_file)).exit_code == 0
    assert opened_directories
    assert str(log_file) in caplog.text


def test_name_must_match_join_file(raftd: Raftd, tmp_path: Path) -> None:
    result = raftd(*node_args(tmp_path, members=(MEMBER, "n2=2@127.0.0.1:2")), "--name", "n2")
    assert result.exit_code == 2
    assert "n1.join is the join file of n1, not of n2" in result.stderr
    assert not (tmp_path / "data").exists()


def test_joining_node_gets_new_store_id_and_empty_log(
    raftd: Raftd, tmp_path: Path, opened_directories: list[DataDirectory]
) -> None:
    """n4 is not among the initial members in its join file, so it joins instead of bootstrapping."""
    for path in (tmp_path / "first", tmp_path / "second"):
        assert raftd(*node_args(path, "n4", address="127.0.0.1:7404")).exit_code == 0

    first, second = opened_directories
    assert first.identity.name == "n4"
    assert first.identity.cluster_id == CLUSTER
    assert first.recovered.hard_state == HardState(term=0, vote=0, commit=0)
    assert list(first.recovered.entries) == []
    assert first.identity.store_id != second.identity.store_id


def test_missing_join_file_suggests_cluster_prepare(raftd: Raftd) -> None:
    result = raftd("run", "--data-dir", "d")
    assert result.exit_code == 2
    assert "raftd run --join-file FILE" in result.stderr
    assert "raftctl cluster prepare" in result.stderr


def test_uncreatable_directory_exits_3(raftd: Raftd, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    result = raftd(*node_args(tmp_path), "--data-dir", str(tmp_path / "file" / "data"))
    assert result.exit_code == 3
    assert "error: " in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    "argv",
    [
        ("--slots", "-1"),
        ("--slots", "many"),
        ("--label", "mem=lots"),
        ("--advertise", "0.0.0.0:7411"),
        ("--no-such-flag",),
        ("--config", "none.toml"),
        ("--log-file", "no/such/directory/log"),
        ("no-such-command",),
    ],
)
def test_invalid_arguments_exit_2_without_traceback(
    raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, argv: tuple[str, ...]
) -> None:
    monkeypatch.chdir(tmp_path)
    result = raftd(*node_args(tmp_path), *argv)
    assert result.exit_code == 2
    assert result.stderr
    assert "Traceback" not in result.stdout + result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["n1.join"]


def test_locked_directory_exits_3(raftd: Raftd, tmp_path: Path) -> None:
    directory = bootstrap_directory(tmp_path)  # holds the lock until closed
    result = raftd(*node_args(tmp_path))
    directory.close()
    assert result.exit_code == 3
    assert "error: " in result.stderr


def test_startup_compacts_log_up_to_snapshot(raftd: Raftd, tmp_path: Path) -> None:
    directory = bootstrap_directory(tmp_path)
    # Fill several segments, then cover them with a snapshot. Its content is invalid, so the node will exit.
    for index in range(2, 12):
        entry = Entry(term=1, index=index, type=EntryType.NORMAL, data=bytes(40_000))
        directory.log.append(HardState(term=1, vote=0, commit=index), [entry], sync=True)
    snapshot = directory.snapshots.begin(index=11, term=1, configuration=Configuration((1,)), received=False)
    snapshot.write(b"no state")
    snapshot.finish()
    directory.snapshots.publish(snapshot)
    directory.log.close()
    directory.close()

    result = raftd(*node_args(tmp_path), "--snapshot-catchup-entries", "0")

    # The node exits because the snapshot is invalid, but only after compaction.
    assert result.exit_code == 3
    assert "error: " in result.stderr
    assert len(list((tmp_path / "data" / "log").glob("*.wal"))) == 1


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"name": "n2", "members": ("n2=1@127.0.0.1:2",)}, "of cluster 00000000000000c1, not to node n2"),
        ({"cluster_id": 0xD2}, "of cluster 00000000000000c1, not to cluster 00000000000000d2"),
        ({"members": ("n1=7@127.0.0.1:1",)}, "of cluster 00000000000000c1, not to store 0000000000000007"),
        ({"role": WORKER}, "which is not a worker"),
    ],
)
def test_foreign_directory_exits_3_and_is_left_unchanged(
    raftd: Raftd, tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    bootstrap_directory(tmp_path).close()
    result = raftd(*node_args(tmp_path, **changes))
    assert result.exit_code == 3
    assert "belongs to node n1, store 0000000000000001" in result.stderr
    assert message in result.stderr

    directory = DataDirectory.open(str(tmp_path / "data"), segment_bytes=SEGMENT_BYTES)
    # Every open increments the incarnation. This test opened it twice, so the rejected start did not.
    assert directory.incarnation == 2
    directory.close()


def test_corrupt_segment_exits_3_and_names_the_file(raftd: Raftd, tmp_path: Path) -> None:
    bootstrap_directory(tmp_path).close()
    (segment,) = (tmp_path / "data" / "log").iterdir()
    data = bytearray(segment.read_bytes())
    data[100:140] = b"\xff" * 40
    segment.write_bytes(data)

    result = raftd(*node_args(tmp_path))
    assert result.exit_code == 3
    assert segment.name in result.stderr


def test_version(raftd: Raftd) -> None:
    assert raftd("version").stdout == f"raftd {__version__}\n"


@pytest.mark.parametrize(
    ("option", "count"), [("--help", cli.COMMON_SETTINGS), ("--help-all", len(SETTINGS))]
)
def test_help_lists_settings(raftd: Raftd, option: str, count: int) -> None:
    result = raftd("run", option)
    assert result.exit_code == 0
    assert "--help-all" in result.stdout

    section = result.stdout.split("Options:")[1]
    listed = [setting for setting in SETTINGS.values() if re.search(rf"^  {setting.option}\s", section, re.M)]
    assert len(listed) == count


def test_options_become_settings(raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    configs: list[NodeConfig] = []

    def serve(config: NodeConfig, *_: object) -> int:
        configs.append(config)
        return 0

    monkeypatch.setattr(process, "serve", serve)
    monkeypatch.setenv("RAFTD_ALLOW", "shell")
    monkeypatch.setenv("RAFTD_SINGLE_HOST", "yes")

    raftd(*node_args(tmp_path), "--label", "a=1,2", "--label=b=x y", "--tick-ms", "7")
    raftd(*node_args(tmp_path), "--allow=")

    first, second = configs
    assert first.labels == {"a": "1,2", "b": "x y"}
    assert first.tick_ms == 7
    assert first.allow == ("shell",)
    assert first.single_host is True
    assert first.initial_lease_ms == 0
    assert second.allow == ()


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("x"), 2),
        (StorageError("x"), 3),
        (WrongIdentity("x"), 3),
        (StoreRemoved("x"), 3),
        (IncompatibleVersion("x"), 3),
        (NoLeader("x"), 1),
        (InvalidRequest("x"), 1),
    ],
)
def test_exit_codes(
    raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: RaftdError, code: int
) -> None:
    def fail(*_: object, **__: object) -> int:
        raise error

    monkeypatch.setattr(process, "serve", fail)
    assert raftd(*node_args(tmp_path)).exit_code == code


def test_keyboard_interrupt_exits_130(raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(process, "open_member", interrupt)
    result = raftd(*node_args(tmp_path))
    assert result.exit_code == 130
    assert "Traceback" not in result.stderr


def test_unexpected_exception_logs_traceback_and_exits_1(
    raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object, **__: object) -> int:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(process, "serve", fail)
    result = raftd(*node_args(tmp_path))
    assert result.exit_code == 1
    assert "error: ZeroDivisionError: a bug" in result.stderr
    assert "Traceback" in caplog.text
