"""``raftctl cluster`` cases that start no raftd: invalid arguments, locks and unrelated processes."""

import errno
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftctl.cluster import backend, ports
from raftctl.cluster.launcher import Launcher
from raftctl.discovery.cluster_files import MARKER_VARIABLE, ClusterDirectory
from raftctl.discovery.cluster_record import LEGACY_FORMAT, ClusterRecord
from raftctl.discovery.locks import lock_cluster, try_lock
from raftctl.discovery.process import LINUX, ProcessIdentity, identify, is_alive
from raftd.base.filesystem import RealFileSystem
from raftd.errors import ExitCode
from tests.raftctl.harness.shell import Raftctl
from tests.support.old_versions import fingerprint_tree
from tests.support.read_errors import fail_stat

Start = Callable[..., ProcessIdentity]


@pytest.fixture
def start() -> Iterator[Start]:
    """Yield a function that starts an idle process with the given variables. It ignores SIGTERM and SIGQUIT."""
    program = f"import signal as s; s.signal({signal.SIGTERM:d}, s.SIG_IGN); s.signal({signal.SIGQUIT:d}, s.SIG_IGN)"
    with ExitStack() as stack:

        def start_one(**variables: str) -> ProcessIdentity:
            words = [sys.executable, "-S", "-c", f"{program}; print(flush=True); s.pause()"]
            process = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, env=variables))
            stack.callback(process.kill)
            assert process.stdout is not None
            process.stdout.readline()
            identity = identify(process.pid)
            assert identity is not None
            return identity

        yield start_one


def states(raftctl: Raftctl) -> list[str]:
    return [row["state"] for row in raftctl("cluster list -o json").value]


def test_wrong_arguments_are_refused(raftctl: Raftctl, directory: ClusterDirectory) -> None:
    for words in (
        "-n 0",
        "--slots -1",
        "Not_A_Name",
        "--allow render-tile",
        "--config /no/such/file",
        "--log-format x",
    ):
        assert raftctl(f"cluster up {words}", ExitCode.USAGE).err.startswith("error: ")
    for words in ("down c --all", "wait --for rain", "restart --drain", "stop --address 127.0.0.1:1"):
        assert raftctl(f"cluster {words}", ExitCode.USAGE).err.startswith("error: ")
    for words in ("stop", "start", "restart", "info", "wait", "use d"):
        assert "local cluster" in raftctl(f"cluster {words}", ExitCode.NOT_FOUND).err
    said = raftctl("cluster up 5", ExitCode.USAGE).err
    assert said == "error: 5 would be the name of the new cluster\ntry: raftctl cluster up -n 5\n"
    assert raftctl("cluster down --all -o json").value == {"deleted": []}
    assert not directory.has_files()


@pytest.mark.usefixtures("stopped")
def test_a_name_and_use_choose_the_cluster(raftctl: Raftctl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCTL_CLUSTER", "d")
    assert raftctl("cluster info c").out.startswith("c  stopped  leader none")
    said = raftctl("cluster use c").out
    assert said == "selected c, but this shell still uses d because RAFTCTL_CLUSTER is set\n"
    monkeypatch.delenv("RAFTCTL_CLUSTER")
    assert raftctl("cluster info -o json").value["cluster"] == "c"


def test_processes_that_ignore_signals_and_those_of_ended_nodes_are_killed(
    raftctl: Raftctl,
    directory: ClusterDirectory,
    stopped: ClusterRecord,
    start: Start,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backend, "STOP_GRACE_S", 0.1)
    monkeypatch.setattr(backend, "ORPHAN_GRACE_S", 0.1)
    deaf, left, bystander = start(), start(**{MARKER_VARIABLE: directory.marker(stopped, "n2")}), start()
    directory.write_process("n1", deaf)
    directory.write_process("n3", replace(bystander, started="0"))  # n3 had this pid before
    assert states(raftctl) == ["degraded"]
    assert raftctl("kill n3").out == "n3: already down\n"
    assert raftctl("cluster stop").out == "c: stopped n1\n"
    assert (is_alive(deaf), is_alive(left), is_alive(bystander)) == (False, not LINUX, True)


def test_a_cluster_of_the_old_version_can_only_be_listed_stopped_and_deleted(
    raftctl: Raftctl,
    directory: ClusterDirectory,
    stopped: ClusterRecord,
    start: Start,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backend, "STOP_GRACE_S", 0.1)
    directory.write(replace(stopped, format=LEGACY_FORMAT))
    for path in directory.path.glob("*.join"):
        path.write_text("join_file = 1")
    node = start()
    directory.write_process("n1", node)
    before = fingerprint_tree(directory.path)
    for words in ("up", "start", "restart", "info", "recover --force --into old.backup"):
        assert "0.5.0" in raftctl(f"cluster {words}", ExitCode.ERROR).err
    for words in ("status", "node start n2", "node add", "kill n1"):
        assert "0.5.0" in raftctl(words, ExitCode.ERROR).err
    assert [row["old_version"] for row in raftctl("cluster list -o json").value] == [True]
    assert (fingerprint_tree(directory.path), is_alive(node)) == (before, True)
    raftctl("cluster stop")
    assert not is_alive(node)
    raftctl("cluster down")
    assert not directory.has_files()


def test_a_copy_of_a_cluster_does_not_control_the_original(
    raftctl: Raftctl, directory: ClusterDirectory, stopped: ClusterRecord, start: Start
) -> None:
    node = start(**{MARKER_VARIABLE: directory.marker(stopped, "n1")})
    directory.write_process("n1", node)
    shutil.copytree(directory.path, directory.path.with_name("copy"))
    assert raftctl("cluster down copy").out == "deleted copy\n"
    assert is_alive(node)
    directory.path.rename(directory.path.with_name("renamed"))
    assert raftctl("kill n1 -c renamed").out == "killed n1\n"


@pytest.mark.usefixtures("stopped")
def test_a_damaged_cluster_is_deleted_only_with_purge(
    raftctl: Raftctl, directory: ClusterDirectory, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "STOP_GRACE_S", 0.1)
    directory.write_process("n1", node := start())
    (directory.path / "cluster.json").write_text("{")
    assert states(raftctl) == ["broken"]
    for verb in ("up", "down"):
        assert "raftctl cluster down c --purge" in raftctl(f"cluster {verb}", ExitCode.ERROR).err
    assert is_alive(node)
    assert raftctl("cluster down --purge").out == "deleted c\n"
    assert not is_alive(node)


def started_on(directory: ClusterDirectory, host: str, started: str) -> None:
    """Record a process for n1 that is not visible from here."""
    found = {"pid": os.getpid(), "started": started, "started_at": "", "host": host}
    (directory.node("n1") / "pid.json").write_text(json.dumps(found))


@pytest.mark.usefixtures("stopped")
def test_a_cluster_that_runs_elsewhere_is_named_and_not_changed(
    raftctl: Raftctl, directory: ClusterDirectory
) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in directory.path.rglob("*") if path.is_file()}

    started_on(directory, "login1", "another boot")
    before = files()
    assert states(raftctl) == ["running on login1"]
    assert "running on login1" in raftctl("cluster info").out
    verbs = ("up", "start", "stop", "restart --slots 2", "down --purge", "down --all", "recover --into b")
    node_verbs = ("start", "stop", "freeze", "thaw", "kill", "remove", "replace")
    for line in (
        *(f"cluster {verb}" for verb in verbs),
        *(f"node {verb} n1" for verb in node_verbs),
        "partition --add n1",
    ):
        assert "running on login1" in raftctl(line, ExitCode.REJECTED).err, line
    assert files() == before
    subprocess.run(
        ["sh", "-c", raftctl("cluster start", ExitCode.REJECTED).err.rpartition(": ")[2]], check=True
    )
    assert states(raftctl) == ["stopped"]


@pytest.mark.usefixtures("stopped")
def test_a_free_lock_proves_the_end_of_nodes_of_this_machine(
    raftctl: Raftctl, directory: ClusterDirectory
) -> None:
    own = identify(os.getpid())
    assert own is not None
    started_on(directory, os.uname().nodename, "before a reboot")
    assert states(raftctl) == ["stopped"]
    if LINUX:
        started_on(directory, "container", own.started + "0")
        assert states(raftctl) == ["stopped"]


@pytest.mark.usefixtures("stopped")
def test_a_data_directory_whose_lock_is_held_is_neither_used_nor_deleted(
    raftctl: Raftctl, directory: ClusterDirectory
) -> None:
    with open(directory.data("n2") / "lock", "w") as lock:
        before = sorted(directory.path.rglob("*"))
        fcntl.flock(lock, fcntl.LOCK_SH)  # as `raftd recover` does
        assert "n2 cannot be managed" in raftctl("cluster down", ExitCode.REJECTED).err
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "n2 cannot be managed" in raftctl("node start n2", ExitCode.REJECTED).err
        assert sorted(directory.path.rglob("*")) == before


def test_a_look_at_the_lock_does_not_make_a_starting_node_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lock").touch()
    with ExitStack() as looking:
        assert looking.enter_context(try_lock(tmp_path / "lock", fcntl.LOCK_SH))
        monkeypatch.setattr("time.sleep", lambda _: looking.close())
        RealFileSystem().lock(str(tmp_path / "lock")).release()


@pytest.mark.usefixtures("stopped")
def test_a_second_change_names_the_process_of_the_first(raftctl: Raftctl) -> None:
    with lock_cluster("c", 1):
        said = raftctl("cluster stop --timeout 100ms", ExitCode.REJECTED).err
    assert f"cluster 'c' is locked by pid {os.getpid()}" in said


@pytest.mark.usefixtures("stopped")
def test_a_member_without_a_data_directory_is_not_started(
    raftctl: Raftctl, directory: ClusterDirectory
) -> None:
    shutil.rmtree(directory.data("n1"))
    assert raftctl("node start n1", ExitCode.ERROR).err.endswith("\ntry: raftctl node replace n1\n")
    assert not directory.data("n1").exists()


@pytest.mark.usefixtures("stopped")
def test_an_interrupted_deletion_continues(
    raftctl: Raftctl, directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(path: Path, _: object) -> None:
        shutil.rmtree(path / "n1")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("raftctl.discovery.cluster_files.remove_tree", interrupted)
        assert (
            raftctl("cluster down", ExitCode.INTERRUPTED).err
            == "interrupted; to continue: raftctl cluster down\n"
        )
    assert raftctl("cluster down").out == "deleted c\n"
    assert not directory.path.exists()


def test_new_ports_are_neither_those_of_stopped_clusters_nor_those_for_outgoing_connections(
    stopped: ClusterRecord, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", tmp_path / "range")
    (tmp_path / "range").write_text("10500\t65535\n")
    assert all(10_000 <= port < 10_500 for port in ports.find_free_ports(9))
    (tmp_path / "range").write_text("1\t2\n")
    monkeypatch.setattr(ports, "PORTS", [node.port for node in stopped.nodes])
    with ports.reserve_ports(1, 1.0) as (port,):
        assert port not in ports.PORTS


@pytest.mark.usefixtures("stopped")
def test_the_list_has_a_row_for_each_cluster_or_says_how_to_create_one(raftctl: Raftctl) -> None:
    rows = [line.split() for line in raftctl("cluster list").out.splitlines()]
    assert ["c", "stopped", "4", "0", "now", "in", "use"] in rows
    raftctl("cluster down --purge")
    assert "no local clusters; to create one" in raftctl("cluster list").out


async def test_an_emptied_member_keeps_only_its_name_and_address(
    directory: ClusterDirectory, stopped: ClusterRecord
) -> None:
    await Launcher(directory).wipe("n2")
    node = directory.require().node("n2")
    assert node == replace(stopped.node("n2"), store_id="", joined=False)
    assert directory.join_file(node).exists()
    assert {name for name in stopped.names if not directory.data(name).exists()} == {"n2"}


@pytest.mark.usefixtures("stopped")
@pytest.mark.parametrize(
    ("old_id", "new_id", "is_shared", "expected"),
    [
        ("a" * 32, "a" * 32, False, "stopped"),
        ("a" * 32, "a" * 32, True, "running on old-name"),
        ("a" * 32, "b" * 32, False, "running on old-name"),
        ("", "", False, "running on old-name"),
        ("uninitialized", "uninitialized", False, "running on old-name"),
    ],
)
def test_a_renamed_host_is_recognized_by_its_machine_id(
    raftctl: Raftctl,
    directory: ClusterDirectory,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    old_id: str,
    new_id: str,
    is_shared: bool,
    expected: str,
) -> None:
    id_file, pid_file = tmp_path / "machine-id", directory.node("n1") / "pid.json"
    monkeypatch.setattr("raftctl.discovery.process._MACHINE_ID_FILE", id_file)
    monkeypatch.setattr("raftctl.discovery.cluster_files.is_network_device", lambda _: is_shared)
    id_file.write_text(old_id)
    directory.write_process("n1", ProcessIdentity(os.getpid(), "before a reboot"))
    pid_file.write_text(json.dumps(json.loads(pid_file.read_text()) | {"host": "old-name"}))
    id_file.write_text(new_id)
    assert states(raftctl) == [expected]
    pid_file.unlink()  # lets the fixture delete the cluster


@pytest.mark.usefixtures("stopped")
def test_another_users_cluster_is_ignored(
    raftctl: Raftctl, directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(directory.path, directory.path.with_name("other"))
    with monkeypatch.context() as fault:
        fail_stat(fault, "other/cluster.json", errno.EACCES)
        assert states(raftctl) == ["stopped"]
