"""The ``raftd`` command: its output and exit codes, mostly for invalid arguments."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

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
MEMBER = "n1=1@127.0.0.1:7401"

Raftd = Callable[..., tuple[int, str, str]]


@pytest.fixture
def raftd(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Raftd]:
    """Run a command line in-process and return its exit code, stdout and stderr."""

    def run(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["raftd", *arguments])
        with pytest.raises(SystemExit) as finished:
            cli.main()
        said = capsys.readouterr()
        assert isinstance(finished.value.code, int)
        return finished.value.code, said.out, said.err

    yield run
    logging.captureWarnings(False)


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[DataDirectory | WorkerDirectory]:
    """Make nodes exit right after opening their data directory, and collect those directories."""
    found: list[DataDirectory | WorkerDirectory] = []

    async def serve(_: NodeConfig, directory: DataDirectory | WorkerDirectory, *__: object) -> None:
        found.append(directory)
        directory.close()

    monkeypatch.setattr(process, "_serve", serve)
    return found


def node_args(
    path: Path, name: str = "n1", members: tuple[str, ...] = (MEMBER,), cluster_id: int = CLUSTER, **more: str
) -> list[str]:
    """Write a join file. Return the arguments that start its node, with the data directory ``path / "data"``."""
    file = write_join_file(path / f"{name}.join", cluster_id, name, members, **more)
    return ["--join-file", str(file), "--data-dir", str(path / "data"), "--segment-bytes", "65536"]


def bootstrap_directory(path: Path) -> DataDirectory:
    """Create and open the data directory of ``node_args(path)``."""
    bootstrap.create_bootstrap_dir(path / "data", "n1", f"{CLUSTER:x}", [MEMBER], 65536)
    return DataDirectory.open(str(path / "data"), segment_bytes=65536)


def test_the_first_start_creates_the_directory_that_later_starts_open(
    raftd: Raftd, tmp_path: Path, started: list[DataDirectory]
) -> None:
    words = node_args(tmp_path, members=(f"n1=1@127.0.0.1:{free_port()}",))
    assert [raftd("run", *words)[0], raftd(*words)[0]] == [0, 0]
    assert [(one.identity.name, one.identity.store_id, one.incarnation) for one in started] == [
        ("n1", 1, 1),
        ("n1", 1, 2),
    ]
    (segment,) = (tmp_path / "data" / "log").iterdir()
    assert segment.stat().st_size == 65536


def test_a_node_offers_its_machine_unless_its_settings_say_otherwise(
    raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    configs = []

    async def serve(config: NodeConfig, directory: DataDirectory) -> int:
        labels = dict(config.labels)
        assert labels.pop("python") == PYTHON_VERSION
        configs.append((config.slots, labels))
        directory.close()
        return 0

    monkeypatch.setattr(process, "_serve", serve)
    monkeypatch.setattr(capacity, "cores", lambda: 128)
    monkeypatch.setattr(capacity, "memory_mib", lambda: 8000)
    monkeypatch.setattr(capacity, "gpus", lambda: ("2", "3"))
    raftd(*node_args(tmp_path))
    monkeypatch.setenv("RAFTD_LABELS", "gpus=0,1,mem=2G")
    raftd(*node_args(tmp_path), "--slots", "0")
    assert configs == [(128, {"mem": "6492M", "gpus": "2,3"}), (0, {"mem": "2G", "gpus": "0,1"})]


def test_every_founder_gets_the_same_first_entry(tmp_path: Path) -> None:
    members = ("n1=1@127.0.0.1:1", "n2=ff@127.0.0.1:2", "n3=3@[::1]:3")
    entries = []
    for name in ("n1", "n2", "n3"):
        bootstrap.create_bootstrap_dir(tmp_path / name, name, "c1", members, 65536)
        directory = DataDirectory.open(str(tmp_path / name), segment_bytes=65536)
        entries.append(directory.recovered.entries)
        directory.close()
    assert entries[0] == entries[1] == entries[2]
    assert [entry.index for entry in entries[0]] == [1]


@pytest.mark.parametrize(
    ("members", "said"),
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
    raftd: Raftd, tmp_path: Path, members: tuple[str, ...], said: str
) -> None:
    code, _, err = raftd(*node_args(tmp_path, members=members))
    assert (code, err.startswith("error: ")) == (2, True)
    assert said in err
    assert not (tmp_path / "data").exists()


def test_a_member_has_the_name_in_its_join_file(raftd: Raftd, tmp_path: Path) -> None:
    code, _, err = raftd(*node_args(tmp_path, members=(MEMBER, "n2=2@127.0.0.1:2")), "--name", "n2")
    assert (code, "n1.join is the join file of n1, not of n2" in err) == (2, True)
    assert not (tmp_path / "data").exists()


def test_a_node_that_joins_gets_a_new_store_id_and_an_empty_log(
    raftd: Raftd, tmp_path: Path, started: list[DataDirectory]
) -> None:
    for path in (tmp_path / "one", tmp_path / "other"):
        assert raftd(*node_args(path, "n4", address="127.0.0.1:7404"))[0] == 0
    one, other = started
    assert (one.identity.name, one.identity.cluster_id) == ("n4", CLUSTER)
    assert (one.recovered.hard_state, list(one.recovered.entries)) == (HardState(0, 0, 0), [])
    assert one.identity.store_id != other.identity.store_id


def test_a_node_without_a_join_file_says_how_to_get_one(raftd: Raftd) -> None:
    code, _, err = raftd("run", "--data-dir", "d")
    assert (code, "raftd run --join-file FILE" in err, "raftctl cluster prepare" in err) == (2, True, True)


def test_a_directory_that_cannot_be_created_exits_3(raftd: Raftd, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    code, _, err = raftd(*node_args(tmp_path), "--data-dir", str(tmp_path / "file" / "data"))
    assert (code, "error: " in err, "Traceback" in err) == (3, True, False)


@pytest.mark.parametrize(
    "arguments",
    [
        ("--slots", "-1"),
        ("--slots", "many"),
        ("--label", "mem=lots"),
        ("--advertise", "0.0.0.0:7411"),
        ("--no-such-flag",),
        ("--config", "none.toml"),
        ("--log-file", "no/such/directory/log"),
        ("dance",),
    ],
)
def test_wrong_arguments_exit_2_without_a_traceback(
    raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...]
) -> None:
    monkeypatch.chdir(tmp_path)
    code, out, err = raftd(*node_args(tmp_path), *arguments)
    assert (code, "Traceback" in out + err) == (2, False)
    assert err
    assert [path.name for path in tmp_path.iterdir()] == ["n1.join"]


def test_a_directory_in_use_exits_3(raftd: Raftd, tmp_path: Path) -> None:
    directory = bootstrap_directory(tmp_path)
    code, _, err = raftd(*node_args(tmp_path))
    directory.close()
    assert code == 3
    assert "error: " in err


def test_a_start_compacts_the_log_up_to_its_snapshot(raftd: Raftd, tmp_path: Path) -> None:
    directory = bootstrap_directory(tmp_path)
    for index in range(2, 12):
        more = Entry(1, index, EntryType.NORMAL, bytes(40_000))
        directory.log.append(HardState(1, 0, index), [more], sync=True)
    file = directory.snapshots.begin(11, 1, Configuration((1,)), received=False)
    file.write(b"no state")
    file.finish()
    directory.snapshots.publish(file)
    directory.log.close()
    directory.close()
    code, _, err = raftd(*node_args(tmp_path), "--snapshot-catchup-entries", "0")
    assert (code, "error: " in err) == (3, True), "the snapshot cannot be read"
    assert len(list((tmp_path / "data" / "log").glob("*.wal"))) == 1


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"name": "n2", "members": ("n2=1@127.0.0.1:2",)}, "of cluster 00000000000000c1, not to node n2"),
        ({"cluster_id": 0xD2}, "of cluster 00000000000000c1, not to cluster 00000000000000d2"),
        ({"members": ("n1=7@127.0.0.1:1",)}, "of cluster 00000000000000c1, not to store 0000000000000007"),
        ({"role": WORKER}, "which is not a worker"),
    ],
)
def test_a_directory_of_another_node_or_cluster_exits_3_and_is_not_changed(
    raftd: Raftd, tmp_path: Path, changes: dict[str, Any], said: str
) -> None:
    bootstrap_directory(tmp_path).close()
    code, _, err = raftd(*node_args(tmp_path, **changes))
    assert code == 3
    assert "belongs to node n1, store 0000000000000001" in err
    assert said in err
    directory = DataDirectory.open(str(tmp_path / "data"), segment_bytes=65536)
    assert directory.incarnation == 2, "the refused start did not open the directory"
    directory.close()


def test_a_damaged_directory_exits_3_and_names_the_file(raftd: Raftd, tmp_path: Path) -> None:
    bootstrap_directory(tmp_path).close()
    (segment,) = (tmp_path / "data" / "log").iterdir()
    data = bytearray(segment.read_bytes())
    data[100:140] = b"\xff" * 40
    segment.write_bytes(data)
    code, _, err = raftd(*node_args(tmp_path))
    assert code == 3
    assert segment.name in err


def test_version_and_help_are_printed(raftd: Raftd) -> None:
    assert raftd("version")[1] == f"raftd {__version__}\n"
    for option, count in (("--help", 12), ("--help-all", len(SETTINGS))):
        code, out, _ = raftd("run", option)
        shown = [
            one
            for one in SETTINGS.values()
            if re.search(rf"^  {one.option}\s", out.split("Options:")[1], re.M)
        ]
        assert (code, len(shown), "--help-all" in out) == (0, count, True)


def test_options_become_settings(raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    served: list[NodeConfig] = []
    monkeypatch.setattr(process, "serve", lambda config, *_, **__: served.append(config))
    monkeypatch.setenv("RAFTD_ALLOW", "shell")
    monkeypatch.setenv("RAFTD_SINGLE_HOST", "yes")
    raftd(*node_args(tmp_path), "--label", "a=1,2", "--label=b=x y", "--tick-ms", "7")
    raftd(*node_args(tmp_path), "--allow=")
    first, second = served
    assert (first.labels, first.tick_ms, first.allow, first.single_host) == (
        {"a": "1,2", "b": "x y"},
        7,
        ("shell",),
        True,
    )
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
    assert raftd(*node_args(tmp_path))[0] == code


def test_an_interrupt_exits_130(raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(process, "open_member", interrupted)
    code, _, err = raftd(*node_args(tmp_path))
    assert (code, "Traceback" in err) == (130, False)


def test_a_bug_is_logged_with_its_traceback_and_exits_1(
    raftd: Raftd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(*_: object, **__: object) -> int:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(process, "serve", broken)
    code, _, err = raftd(*node_args(tmp_path))
    assert (code, "error: ZeroDivisionError: a bug" in err) == (1, True)
    assert "Traceback" in caplog.text
