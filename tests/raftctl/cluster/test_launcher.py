"""Creating, starting, stopping and deleting clusters of fake nodes, also after failures and interruptions."""

import dataclasses
import errno
import fcntl
import json
import os
import shutil
import signal
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import structs
from plumbum import local

from raftctl.client.errors import NoLeader
from raftctl.cluster import faults, joining, ports
from raftctl.cluster.launcher import Conflict, Launcher
from raftctl.cluster.nodes import NodeView, NotReady
from raftctl.cluster.request import UpRequest
from raftctl.cluster.spawn import MARK_VARIABLE, mark_of
from raftctl.cluster.start_errors import Degraded, StartFailed, ended_early
from raftctl.discovery.cluster_files import BrokenState, ClusterDirectory, ClusterRecord, NodeRecord
from raftctl.discovery.locks import exclusive, trying
from raftctl.discovery.process import is_alive, marked_with, send_signal, wait_gone
from raftctl.errors import CliError
from raftd.base.filesystem import RealFileSystem
from raftd.errors import ExitCode
from raftd.security import join_file
from raftd.storage.refusals import CopiedDirectory, NotInitialised
from tests.raftctl.cluster.conftest import FakeProbe, Started
from tests.support import wait_until

TIMEOUT_S = 20.0


def up(launcher: Launcher, size: int = 3, **options: Any) -> None:
    launcher.up(UpRequest(size=size, **options), wait=True, timeout_s=TIMEOUT_S)


def test_up_starts_every_node_and_down_leaves_nothing(launcher: Launcher, started: Started) -> None:
    outcome = launcher.up(UpRequest(size=3), wait=True, timeout_s=TIMEOUT_S)
    assert outcome.created
    assert outcome.started == ("n1", "n2", "n3")
    assert outcome.seen is not None
    assert outcome.seen.leader is not None
    processes = started()
    assert set(processes) == {"n1", "n2", "n3"}
    assert launcher.down()
    assert not any(map(is_alive, processes.values()))
    assert not launcher.directory.exists()
    assert not launcher.down()


def test_every_founding_node_is_given_the_same_members(launcher: Launcher) -> None:
    up(launcher)
    record = launcher.directory.require()
    files = [join_file.read(launcher.directory.join_file(node)) for node in record.nodes]
    assert [file.name for file in files] == ["n1", "n2", "n3"]
    assert {file.members for file in files} == {tuple(node.word for node in record.nodes)}


@pytest.mark.parametrize(("size", "try_"), [(1, "raftctl cluster recover"), (3, "raftctl node replace n1")])
def test_a_member_whose_data_directory_is_gone_is_refused(launcher: Launcher, size: int, try_: str) -> None:
    up(launcher, size=size)
    launcher.stop_nodes(["n1"])
    shutil.rmtree(launcher.directory.data("n1"))
    with pytest.raises(StartFailed, match="data directory") as caught:
        launcher.start_nodes(["n1"], TIMEOUT_S)
    assert try_ in caught.value.try_
    assert not launcher.directory.data("n1").exists()


def test_members_have_data_directories_even_if_up_does_not_wait(launcher: Launcher) -> None:
    launcher.up(UpRequest(size=2), wait=False, timeout_s=TIMEOUT_S)
    launcher.stop()
    assert launcher.start(wait=True, timeout_s=TIMEOUT_S).failures == ()


def test_a_cluster_is_complete_only_when_its_members_have_data_directories(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If all processes are killed earlier, the next `up` must create the cluster again, and not refuse its members."""
    write, directory = launcher.directory.write, launcher.directory

    def checked(record: ClusterRecord) -> None:
        assert not record.complete or all(map(directory.has_store, record.names))
        write(record)

    monkeypatch.setattr(directory, "write", checked)
    assert launcher.up(UpRequest(size=2), wait=False, timeout_s=TIMEOUT_S).record.complete


def test_up_of_a_running_cluster_starts_nothing(launcher: Launcher, started: Started) -> None:
    up(launcher)
    before = started()
    outcome = launcher.up(UpRequest(size=3), wait=True, timeout_s=TIMEOUT_S)
    assert not outcome.created
    assert outcome.started == ()
    assert started() == before


def test_up_without_a_size_takes_the_cluster_as_it_is(launcher: Launcher) -> None:
    up(launcher, size=2, slots=4)
    assert launcher.up(UpRequest(), wait=True, timeout_s=TIMEOUT_S).started == ()


def test_up_starts_stopped_nodes_with_their_data(launcher: Launcher, started: Started) -> None:
    up(launcher)
    before = started()
    faults.kill_nodes(launcher.directory, launcher.directory.require().nodes[1:2])
    assert set(started()) == {"n1", "n3"}
    outcome = launcher.up(UpRequest(size=3), wait=True, timeout_s=TIMEOUT_S)
    assert outcome.started == ("n2",)
    after = started()
    assert after["n1"] == before["n1"]
    assert after["n2"] != before["n2"]


@pytest.mark.parametrize(
    ("request_", "difference"),
    [
        (UpRequest(size=5), "3 nodes, not 5"),
        (UpRequest(slots=2), "1 slot per node, not 2"),
        (UpRequest(allow=("none",)), "python and shell allowed, not nothing"),
        (UpRequest(fault_injection=False), "fault injection on"),
        (UpRequest(slow=True), "fast elections"),
        (UpRequest(metrics=True), "no metrics"),
        (UpRequest(log_format="json"), "logs as text, not json"),
    ],
)
def test_up_with_other_options_is_a_conflict(
    launcher: Launcher, request_: UpRequest, difference: str
) -> None:
    up(launcher)
    with pytest.raises(Conflict, match=difference) as caught:
        launcher.up(request_, wait=True, timeout_s=TIMEOUT_S)
    assert caught.value.exit_code is ExitCode.REJECTED


def test_a_stopped_cluster_can_be_started(launcher: Launcher, started: Started) -> None:
    up(launcher)
    record = launcher.directory.require()
    assert launcher.stop() == ("n1", "n2", "n3")
    assert launcher.stop() == ()
    assert started() == {}
    assert launcher.start(wait=True, timeout_s=TIMEOUT_S).started == ("n1", "n2", "n3")
    assert launcher.start(wait=True, timeout_s=TIMEOUT_S).started == ()
    assert launcher.directory.require() == record


def test_start_after_every_node_was_killed(launcher: Launcher, started: Started) -> None:
    up(launcher)
    nodes = launcher.directory.require().nodes
    assert faults.kill_nodes(launcher.directory, nodes) == ("n1", "n2", "n3")
    assert launcher.start(wait=True, timeout_s=TIMEOUT_S).started == ("n1", "n2", "n3")
    assert len(started()) == 3


@pytest.mark.parametrize("verb", ["stop", "start"])
def test_a_cluster_that_is_not_there_cannot_be_started_or_stopped(launcher: Launcher, verb: str) -> None:
    with pytest.raises(CliError) as caught:
        launcher.stop() if verb == "stop" else launcher.start(wait=True, timeout_s=1)
    assert caught.value.exit_code is ExitCode.NOT_FOUND


def test_a_new_cluster_is_deleted_if_one_node_fails(launcher: Launcher) -> None:
    launcher.directory.path.parent.mkdir(parents=True)
    (launcher.directory.path.parent / "crash").touch()
    with pytest.raises(StartFailed) as caught:
        up(launcher)
    assert "exit code 1" in caught.value.message
    assert any("crashed, as the test wants it" in line for line in caught.value.log_lines)
    assert not launcher.directory.exists()


@pytest.mark.parametrize(
    ("number", "try_"),
    [(errno.ENOSPC, "free some disk space"), (errno.EMFILE, "raise the limit of open files with ulimit -n")],
)
def test_a_new_cluster_lacks_space_or_open_files(launcher: Launcher, number: int, try_: str) -> None:
    launcher.directory.path.parent.mkdir(parents=True)
    (launcher.directory.path.parent / "crash").write_text(f"cannot start: {os.strerror(number)}")
    with pytest.raises(StartFailed, match=os.strerror(number)) as caught:
        up(launcher, size=1)
    assert caught.value.try_ == f"{try_}, then run the same command again"


def test_a_node_on_a_full_disk_cannot_write_why_it_has_ended(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    up(launcher, size=2)
    launcher.stop_nodes(["n2"])
    (launcher.directory.node("n2") / "crash").write_text("\n")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with pytest.raises(StartFailed, match="No space left on device") as caught:
        launcher.start_nodes(["n2"], TIMEOUT_S)
    assert caught.value.try_ == "free some disk space, then raftctl node start n2"
    assert caught.value.log_lines == ()


def test_the_files_of_a_failed_start_can_be_kept(launcher: Launcher) -> None:
    launcher.directory.path.parent.mkdir(parents=True)
    (launcher.directory.path.parent / "crash").touch()
    with pytest.raises(StartFailed):
        launcher.up(UpRequest(size=2), wait=True, timeout_s=TIMEOUT_S, keep_on_failure=True)
    assert launcher.directory.require().names == ("n1", "n2")
    assert launcher.down()


def test_a_directory_that_cannot_be_created_is_reported(launcher: Launcher) -> None:
    launcher.directory.path.parent.mkdir(parents=True)
    (launcher.directory.path.parent / "refuse").touch()
    with pytest.raises(StartFailed, match=r"\(exit code 2\): refused, as the test wants it") as caught:
        up(launcher)
    assert caught.value.log_lines == ("error: refused, as the test wants it",)
    assert not launcher.directory.exists()


def test_a_cluster_without_a_leader_is_not_ready(launcher: Launcher) -> None:
    lost = FakeProbe(launcher.directory, leader="")
    with pytest.raises(NotReady, match="n1, n2 know no leader") as caught:
        dataclasses.replace(launcher, probe=lost).up(UpRequest(size=2), wait=True, timeout_s=3)
    assert caught.value.exit_code is ExitCode.WAIT_TIMED_OUT
    assert not launcher.directory.exists()


def test_up_does_not_wait_for_isolated_nodes(launcher: Launcher) -> None:
    up(launcher)
    cut = dataclasses.replace(launcher, probe=FakeProbe(launcher.directory, cut_off=frozenset({"n3"})))
    outcome = cut.up(UpRequest(), wait=True, timeout_s=TIMEOUT_S)
    assert outcome.seen is not None
    assert set(outcome.seen.missing()) == {"n3"}


def test_up_replaces_an_incomplete_cluster(launcher: Launcher, started: Started) -> None:
    up(launcher)
    left = started()
    half = structs.replace(launcher.directory.require(), complete=False)
    launcher.directory.write(half)
    outcome = launcher.up(UpRequest(size=3), wait=True, timeout_s=TIMEOUT_S)
    assert outcome.created
    assert outcome.record.cluster_id != half.cluster_id
    assert not any(map(is_alive, left.values()))


def test_a_port_that_was_taken_meanwhile_is_replaced(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as thief:
        thief.bind(("127.0.0.1", 0))
        thief.listen()
        choices = [(*ports.free_ports(1), thief.getsockname()[1]), ports.free_ports(2)]
        monkeypatch.setattr(ports, "free_ports", lambda _, __: choices.pop(0))
        taken = thief.getsockname()[1]
        outcome = launcher.up(UpRequest(size=2), wait=True, timeout_s=TIMEOUT_S)
    assert choices == []
    assert taken not in {node.port for node in outcome.record.nodes}


@contextmanager
def thief_of(port: int) -> Iterator[None]:
    """Run another program that uses this port."""
    with socket.socket() as thief:
        thief.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        thief.bind(("127.0.0.1", port))
        thief.listen()
        yield


def test_a_node_whose_port_was_taken_gets_another(launcher: Launcher, started: Started) -> None:
    up(launcher)
    launcher.stop()
    ports_before = [node.port for node in launcher.directory.require().nodes]
    notes: list[str] = []
    with thief_of(ports_before[1]):
        assert dataclasses.replace(launcher, note=notes.append).start_nodes(["n1", "n2"], TIMEOUT_S) == (
            "n1",
            "n2",
        )
    n1, n2, n3 = (node.port for node in launcher.directory.require().nodes)
    assert [n1, n3] == [ports_before[0], ports_before[2]]
    assert notes == [f"another program uses port {ports_before[1]}; n2 now uses port {n2}"]
    assert set(started()) == {"n1", "n2"}


def break_node(launcher: Launcher, *names: str) -> None:
    """Make these nodes end as soon as they start."""
    for name in names:
        (launcher.directory.node(name) / "crash").touch()


@pytest.mark.parametrize("verb", ["up", "start"])
def test_nodes_run_although_another_fails_to_start(launcher: Launcher, started: Started, verb: str) -> None:
    up(launcher)
    launcher.stop_nodes(["n2", "n3"])
    break_node(launcher, "n2")
    begin = {"up": lambda **given: launcher.up(UpRequest(), **given), "start": launcher.start}[verb]
    outcome = begin(wait=True, timeout_s=TIMEOUT_S)
    assert outcome.started == ("n3",)
    assert [failure.node for failure in outcome.failures] == ["n2"]
    assert outcome.seen is not None
    assert outcome.seen.leader is not None
    assert set(started()) == {"n1", "n3"}


def test_without_a_quorum_start_does_not_wait_for_a_leader(launcher: Launcher, started: Started) -> None:
    up(launcher)
    launcher.stop()
    break_node(launcher, "n1", "n2")
    lost = dataclasses.replace(launcher, probe=FakeProbe(launcher.directory, leader=""))
    outcome = lost.start(wait=True, timeout_s=TIMEOUT_S)
    assert outcome.started == ("n3",)
    assert outcome.seen is None
    assert set(started()) == {"n3"}
    degraded = Degraded(outcome.record, outcome.started, outcome.failures)
    assert degraded.message.startswith("no quorum: 1 of 3 members run; n1 exited during its start")
    assert degraded.exit_code is ExitCode.UNAVAILABLE


def test_moved_nodes_are_sent_to_recover_if_a_member_is_lost(launcher: Launcher) -> None:
    up(launcher)
    launcher.stop()
    directory = launcher.directory

    def refused(name: str, try_: str) -> StartFailed:
        directory.stderr(name).write_text(f"error: refused\ntry: {try_}\n")
        return ended_early(directory, name, 3)

    copy = CopiedDirectory("data", "a node", stopped=True).try_
    moved = [refused(name, copy) for name in ("n1", "n2", "n3")]
    assert "cluster start --moved" in Degraded(directory.require(), (), moved).try_
    lost = refused("n1", NotInitialised("data", "it is empty").try_)
    assert "cluster recover" in Degraded(directory.require(), (), [lost, *moved[1:]]).try_
    assert "cluster recover" in refused("n2", copy).try_


def test_a_node_that_is_not_ready_is_named_and_keeps_running(launcher: Launcher, started: Started) -> None:
    class Probe(FakeProbe):
        def view(self, node: NodeRecord, timeout_s: float) -> NodeView | None:
            return None if node.name in silent else super().view(node, timeout_s)

    up(launcher)
    launcher.stop()
    slow = dataclasses.replace(launcher, probe=Probe(launcher.directory))
    silent = {"n3"}
    outcome = slow.start(wait=True, timeout_s=3)
    [failure] = outcome.failures
    assert failure.message == "n3 is not ready in time: it does not answer"
    assert failure.try_ == "raftctl node restart n3"
    assert set(started()) == {"n1", "n2", "n3"}
    silent = {"n2", "n3"}
    with pytest.raises(NotReady, match="n2, n3 do not answer"):
        slow.start(wait=True, timeout_s=1)
    assert set(started()) == {"n1", "n2", "n3"}


def test_a_node_is_stopped_if_its_pid_cannot_be_stored(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk, the pid cannot be written to its file. No command could then find the node to stop it."""
    up(launcher)
    launcher.stop()
    mark = mark_of(launcher.directory, launcher.directory.require(), "n1")

    def full(path: Path, value: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

    with monkeypatch.context() as patch:
        patch.setattr("raftctl.discovery.cluster_files.write_json", full)
        with pytest.raises(StartFailed, match=r"n1 cannot be started: .*No space left on device") as raised:
            launcher.start_nodes(["n1"], TIMEOUT_S)
    assert raised.value.try_ == "free some disk space, then raftctl node start n1"
    assert marked_with(MARK_VARIABLE, [mark]) == ()


def test_ports_are_outside_of_those_for_outgoing_connections(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "range"
    monkeypatch.setattr(ports, "OUTGOING_FILE", file)
    file.write_text("10500\t65535\n")
    assert all(10_000 <= port < 10_500 for port in ports.free_ports(9))
    file.write_text("1024\t65535\n")
    assert len(set(ports.free_ports(9))) == 9, "n2 is the only other node"


def test_clusters_created_at_the_same_time_get_different_ports(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None of the clusters has started, so no port is in use. The ports in the records of all clusters are reserved."""
    monkeypatch.setattr(ports, "PORTS", range(21_000, 21_040))
    monkeypatch.setattr(ports, "OUTGOING_FILE", Path(os.devnull, "none"))
    names = [f"c{number}" for number in range(8)]

    def make(name: str) -> None:
        directory = ClusterDirectory(name)
        one = Launcher(directory, FakeProbe(directory), launcher.command)
        with one._new_cluster(UpRequest(size=3)) as (record, _):
            one.directory.create(record)

    def record_of(name: str) -> ClusterRecord:
        found = ClusterDirectory(name).read()
        assert found is not None
        return found

    with ThreadPoolExecutor(len(names)) as pool:
        list(pool.map(make, names))
    found = [node.port for name in names for node in record_of(name).nodes]
    assert len(set(found)) == len(found) == 24


def test_a_node_without_a_pid_file_is_found(launcher: Launcher, started: Started) -> None:
    up(launcher, size=2)
    before = started()
    launcher.directory.forget_process("n1")
    assert launcher.start(wait=True, timeout_s=TIMEOUT_S).started == ()
    assert started() == before


def test_a_second_process_on_the_same_directory_is_refused(launcher: Launcher) -> None:
    up(launcher, size=1)
    launcher.stop()
    with open(launcher.directory.data("n1") / "lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(CliError, match="cannot be seen"):
            launcher.start_nodes(["n1"], TIMEOUT_S)


def test_a_directory_is_not_deleted_while_a_process_holds_its_lock(launcher: Launcher) -> None:
    up(launcher, size=2)
    launcher.stop()
    before = sorted(launcher.directory.path.rglob("*"))
    with open(launcher.directory.data("n2") / "lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)  # as `raftd recover` does
        for delete in (launcher.down, lambda: joining.forget(launcher, "n2")):
            with pytest.raises(CliError, match="n2 cannot be seen"):
                delete()
            assert sorted(launcher.directory.path.rglob("*")) == before
    assert launcher.down()


def test_a_look_at_the_lock_does_not_make_a_starting_node_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lock").touch()
    with ExitStack() as looking:
        assert looking.enter_context(trying(tmp_path / "lock", fcntl.LOCK_SH))
        monkeypatch.setattr("time.sleep", lambda _: looking.close())
        RealFileSystem().lock(str(tmp_path / "lock")).release()


def test_a_recycled_pid_is_never_killed(launcher: Launcher, started: Started) -> None:
    up(launcher, size=2)
    n1 = started()["n1"]
    launcher.stop_nodes(["n2"])
    # n2 had this pid before n1 got it. So the files contain the same pid for both, but different start times.
    launcher.directory.write_process("n2", dataclasses.replace(n1, started=n1.started + "0"))
    assert set(started()) == {"n1"}
    record = launcher.directory.require()
    assert faults.kill_nodes(launcher.directory, [record.node("n2")]) == ()
    assert launcher.stop_nodes(["n2"]) == ()
    assert is_alive(n1)


def test_a_node_that_ignores_term_is_killed(launcher: Launcher, started: Started) -> None:
    up(launcher, size=1)
    launcher.stop()
    (launcher.directory.node("n1") / "deaf").touch()
    (launcher.directory.node("n1") / "view.json").unlink()
    launcher.start_nodes(["n1"], TIMEOUT_S)
    (deaf,) = started().values()
    assert launcher.stop_nodes(["n1"], grace_s=0.3) == ("n1",)
    assert not is_alive(deaf)


def test_child_processes_of_nodes_end_with_the_cluster(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.cluster.launcher.LEFTOVER_GRACE_S", 0.3)
    up(launcher, size=1)
    launcher.stop()
    (launcher.directory.node("n1") / "child").touch()
    (launcher.directory.node("n1") / "view.json").unlink()
    launcher.start_nodes(["n1"], TIMEOUT_S)
    mark = mark_of(launcher.directory, launcher.directory.require(), "n1")
    assert launcher.down()
    wait_until(lambda: marked_with(MARK_VARIABLE, [mark]) == (), TIMEOUT_S, "its child process to end")


def test_a_damaged_cluster_is_deleted_only_with_purge(launcher: Launcher, started: Started) -> None:
    up(launcher, size=2)
    processes = started()
    (launcher.directory.path / "cluster.json").write_text("{")
    with pytest.raises(BrokenState):
        launcher.up(UpRequest(), wait=True, timeout_s=TIMEOUT_S)
    with pytest.raises(BrokenState):
        launcher.down()
    assert all(map(is_alive, processes.values()))
    assert launcher.down(purge=True)
    assert not any(map(is_alive, processes.values()))
    assert not launcher.directory.exists()


def test_a_second_change_names_the_process_of_the_first(launcher: Launcher) -> None:
    up(launcher, size=1)
    with exclusive("c", 1), pytest.raises(CliError, match=r"is being changed by pid \d+") as caught:
        launcher.stop()
    assert caught.value.exit_code is ExitCode.REJECTED


def test_the_settings_file_is_copied_and_compared(launcher: Launcher, tmp_path: Path) -> None:
    config = tmp_path / "raftd.toml"
    config.write_text("tick_ms = 40\n")
    up(launcher, size=1, config=config)
    assert ClusterDirectory("c").config_file.read_text() == "tick_ms = 40\n"
    made = json.loads((ClusterDirectory("c").data("n1") / "identity.json").read_text())
    assert made["config"] == str(ClusterDirectory("c").config_file), (
        "the directory also names its settings file"
    )
    up(launcher, size=1, config=config)
    config.write_text("tick_ms = 60\n")
    with pytest.raises(Conflict, match="another settings file"):
        up(launcher, size=1, config=config)


def test_a_node_runs_in_a_session_and_directory_of_its_own(launcher: Launcher, started: Started) -> None:
    up(launcher, size=1)
    (identity,) = started().values()
    assert os.getsid(identity.pid) == identity.pid


def test_pause_and_resume(launcher: Launcher) -> None:
    up(launcher, size=1)
    node = launcher.directory.require().nodes[0]
    assert faults.pause_nodes(launcher.directory, [node]) == ("n1",)
    assert faults.node_status(launcher.directory, node).word == "paused"
    assert faults.pause_nodes(launcher.directory, [node]) == ()
    assert faults.cluster_state(launcher.directory, launcher.directory.require()) == "degraded"
    assert faults.resume_nodes(launcher.directory, [node]) == ("n1",)
    assert faults.node_status(launcher.directory, node).word == "running"
    faults.kill_nodes(launcher.directory, [node])
    assert faults.node_status(launcher.directory, node).word == "down"
    with pytest.raises(CliError, match="n1 is down") as caught:
        faults.pause_nodes(launcher.directory, [node])
    assert caught.value.exit_code is ExitCode.UNAVAILABLE


def test_node_names_are_resolved(launcher: Launcher) -> None:
    up(launcher)
    record = launcher.directory.require()
    probe = FakeProbe(launcher.directory)

    def names(*words: str) -> list[str]:
        return [node.name for node in faults.resolve_nodes(record, words, probe, 2.0)]

    assert names("n3", "n2") == ["n3", "n2"]
    assert names("n2,n3", "n2") == ["n2", "n3"]
    assert names("leader") == ["n1"]
    with pytest.raises(CliError) as unknown:
        names("n7")
    assert unknown.value.exit_code is ExitCode.NOT_FOUND
    with pytest.raises(NoLeader) as nobody:
        faults.resolve_nodes(record, ["leader"], FakeProbe(launcher.directory, leader=""), 2.0)
    assert nobody.value.try_ == "raftctl heal", "the same suggestion as in other commands"


def test_leadership_moves_when_one_node_stops_but_not_all(launcher: Launcher) -> None:
    def signals() -> list[str]:
        file = launcher.directory.path.parent / "signals"
        lines = sorted(file.read_text().splitlines())
        file.unlink()
        return lines

    up(launcher)
    launcher.stop_nodes(["n1"])
    assert signals() == ["n1 SIGTERM"]
    launcher.stop()
    assert signals() == ["n2 SIGQUIT", "n3 SIGQUIT"]
    launcher.start(wait=True, timeout_s=TIMEOUT_S)
    launcher.stop_nodes(["n1", "n2", "n3"])
    assert signals() == ["n1 SIGQUIT", "n2 SIGQUIT", "n3 SIGQUIT"]
    launcher.start(wait=True, timeout_s=TIMEOUT_S)
    launcher.down()
    assert signals() == ["n1 SIGQUIT", "n2 SIGQUIT", "n3 SIGQUIT"]


def test_a_paused_node_can_be_killed_and_stopped(launcher: Launcher, started: Started) -> None:
    up(launcher, size=2)
    processes = started()
    record = launcher.directory.require()
    faults.pause_nodes(launcher.directory, record.nodes)
    assert faults.kill_nodes(launcher.directory, [record.node("n1")]) == ("n1",)
    assert launcher.stop() == ("n2",)
    assert not any(map(is_alive, processes.values()))


def test_signals_go_only_to_the_node(launcher: Launcher, started: Started) -> None:
    up(launcher, size=2)
    processes = started()
    send_signal(processes["n1"], signal.SIGKILL)
    wait_gone([processes["n1"]], 5)
    assert is_alive(processes["n2"])


def test_a_copy_of_a_cluster_does_not_control_the_original(launcher: Launcher, started: Started) -> None:
    """The copied files contain the pids of the original's processes, and the same node ids."""
    up(launcher)
    running = started()
    shutil.copytree(launcher.directory.path, launcher.directory.path.with_name("copy"))
    directory = ClusterDirectory("copy")
    copy = Launcher(directory, FakeProbe(directory), launcher.command)
    assert copy.running(copy.directory.require()) == {}
    assert copy.stop() == ()
    assert copy.down()
    assert started() == running
    # A renamed cluster still controls its processes.
    launcher.directory.path.rename(launcher.directory.path.with_name("renamed"))
    directory = ClusterDirectory("renamed")
    renamed = Launcher(directory, FakeProbe(directory), launcher.command)
    assert renamed.running(renamed.directory.require()) == running
    assert renamed.down()
    assert not any(map(is_alive, running.values()))


def test_an_interrupted_deletion_can_be_finished(launcher: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
    up(launcher)

    def interrupted(path: Path, _: object) -> tuple[Path, ...]:
        shutil.rmtree(path / "n1")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("raftctl.discovery.cluster_files.remove_tree", interrupted)
        with pytest.raises(KeyboardInterrupt):
            launcher.down()
    assert launcher.up(UpRequest(size=3), wait=True, timeout_s=TIMEOUT_S).created


def test_start_does_not_wait_for_a_node_that_may_be_removed(launcher: Launcher, started: Started) -> None:
    up(launcher)
    with joining.leaving(launcher, "n1"):
        launcher.stop()
    (launcher.directory.node("n1") / "crash").touch()
    notes: list[str] = []

    def has_stayed(name: str) -> bool:
        wait_until(lambda: name not in started(), TIMEOUT_S, f"{name} to end")
        return False

    again = dataclasses.replace(
        launcher,
        note=notes.append,
        probe=FakeProbe(launcher.directory, leader="n2"),
        has_stayed=has_stayed,
    )
    assert again.up(UpRequest(), wait=True, timeout_s=TIMEOUT_S).started == ("n2", "n3")
    assert set(started()) == {"n2", "n3"}
    [note] = notes
    assert note.startswith("n1 may not be a member any more; ")
    assert note.endswith("delete its files: raftctl node remove n1")


def test_nodes_started_at_the_same_time_get_the_same_environment(launcher: Launcher) -> None:
    """Each start of a node removes variables from plumbum's environment, which all threads share.

    So starts in several threads could disturb each other.
    """
    up(launcher, size=1)
    record = launcher.directory.require()
    stray = {f"RAFTD_STRAY_{number}": "1" for number in range(2_000)}
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        for _ in range(20):
            local.env.update(stray)
            with ThreadPoolExecutor(8) as pool:
                list(
                    pool.map(
                        lambda _: launcher.command.program(
                            launcher.command.run_arguments(launcher.directory, record, record.nodes[0])
                        ),
                        range(8),
                    )
                )
            assert not stray.keys() & local.env.getdict().keys()
    finally:
        sys.setswitchinterval(before)
