"""Readiness diagnostics, and hints for nodes that fail to start."""

import shutil

import pytest
from msgspec.structs import replace

from raftctl.client.nodes import NodeInfo
from raftctl.cluster.readiness import explain_unready
from raftctl.cluster.start_errors import Degraded, NotReady, StartFailed, early_exit_error, lost_store_error
from raftctl.discovery.cluster_files import ClusterDirectory, NodeStatus
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.discovery.process import ProcessState
from raftd.base import last_error
from raftd.errors import ExitCode, RaftdError
from raftd.storage.errors import AlreadyInitialised, CopiedDirectory, EntryFailed, NotInitialised
from tests.raftctl.harness.shell import Raftctl
from tests.raftctl.views import samples

LEADER = replace(samples.node_info("n1", "leader"), leader="n1", term=4, last_applied=9, slots_ready=True)
FOLLOWER = replace(LEADER, name="n2", raft_role="follower")
LOST = NotInitialised("data", "it is empty")


@pytest.mark.parametrize(
    ("info", "leader", "lack"),
    [
        (FOLLOWER, LEADER, ""),
        (replace(FOLLOWER, raft_role="worker", last_applied=0), LEADER, ""),
        (None, LEADER, "is not responding"),
        (replace(FOLLOWER, leader=None), None, "knows no leader"),
        (FOLLOWER, None, "follows n1, which is not the leader"),
        (replace(FOLLOWER, leader="n3"), LEADER, "does not follow n1"),
        (replace(FOLLOWER, term=3), LEADER, "does not follow n1"),
        (replace(FOLLOWER, last_applied=8), LEADER, "has applied 8 of 9 log entries"),
        (replace(FOLLOWER, slots_ready=False), LEADER, "is still starting slots"),
    ],
)
def test_what_a_node_may_lack(info: NodeInfo | None, leader: NodeInfo | None, lack: str) -> None:
    assert explain_unready(info, leader, 9) == lack


def make_start_error(directory: ClusterDirectory, name: str, error: RaftdError) -> StartFailed:
    """Return the startup error of a node that rejected its data directory."""
    directory.stderr(name).write_text(f"error: refused\ntry: {error.hint}\n")
    last_error.write(directory.error_file(name), error)
    return early_exit_error(directory, name, 3)


@pytest.mark.usefixtures("stopped")
def test_the_words_of_an_error_do_not_choose_the_advice(directory: ClusterDirectory) -> None:
    """A path, for example, can contain any words."""
    words = "/unable to apply entry 1/was removed from/node replace/\udcff"
    failure = make_start_error(directory, "n3", AlreadyInitialised(words, "it is not empty"))
    assert failure.hint == "choose an empty or a new directory: raftctl node start n3"
    assert (directory.unavailable_nodes()["n3"], directory.failed_entries()) == ("down", {})


def test_a_lost_node_is_replaced_while_the_others_are_a_quorum(
    directory: ClusterDirectory, stopped: ClusterRecord
) -> None:
    failure = make_start_error(directory, "n3", LOST)
    assert failure.message == f"n3 exited during startup (exit code 3): {LOST.message}"
    assert (failure.log_lines, failure.hint) == (("error: refused",), "raftctl node replace n3")
    assert directory.recovery_hint("n3") == "raftctl node replace n3"
    assert directory.recovery_hint("n2") == "raftctl node start n2"
    assert Degraded(stopped, [failure]).exit_code is ExitCode.DEGRADED
    assert (
        make_start_error(directory, "w1", LOST).hint
        == "raftctl node remove w1, then raftctl node add --worker"
    )
    for name in ("n2", "n3"):
        shutil.rmtree(directory.data(name))
    second = lost_store_error(directory, stopped, "n2")
    assert second.hint.endswith("raftctl cluster recover c --into FILE")
    without_quorum = Degraded(stopped, [second, failure])
    assert without_quorum.message.startswith("no quorum: 1 of 3 members running; n2 cannot be started")
    assert (without_quorum.exit_code, without_quorum.hint) == (ExitCode.UNAVAILABLE, second.hint)


def test_members_that_cannot_apply_an_entry_are_recovered_unless_the_others_are_a_quorum(
    directory: ClusterDirectory, stopped: ClusterRecord, raftctl: Raftctl
) -> None:
    error = EntryFailed(17, ZeroDivisionError("a bug"))
    directory.remote_status |= dict.fromkeys(("n2", "n3"), NodeStatus(ProcessState.RUNNING, "running"))
    first = make_start_error(directory, "n1", error)
    del directory.remote_status["n2"]
    assert first.hint == "raftctl node replace n1"
    second = make_start_error(directory, "n2", error)
    assert second.hint.endswith("--accept-loss")
    assert Degraded(stopped, [first, second]).hint == second.hint
    said = raftctl("status --timeout 0.1s", ExitCode.UNAVAILABLE).err
    assert error.message in said
    assert second.hint in said


def test_copied_members_are_replaced_or_without_a_quorum_recovered(
    directory: ClusterDirectory, stopped: ClusterRecord
) -> None:
    first = make_start_error(directory, "n1", CopiedDirectory("data", "n1", 1))
    assert Degraded(stopped, [first]).hint == "raftctl node replace n1"
    second = make_start_error(directory, "n2", CopiedDirectory("data", "n2", 2))
    assert "cluster recover" in Degraded(stopped, [first, second]).hint


@pytest.mark.usefixtures("stopped")
def test_a_node_on_a_full_disk_cannot_write_why_it_has_ended(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.log("n2").write_text("a line of an earlier start\n")
    monkeypatch.setattr("raftctl.cluster.start_errors._MIN_FREE_BYTES", 2**63)
    failure = early_exit_error(directory, "n2", 1)
    assert failure.message.endswith("No space left on device")
    assert (failure.log_lines, failure.hint) == ((), "free some disk space, then raftctl node start n2")


@pytest.mark.usefixtures("stopped")
def test_late_nodes_are_named_with_those_that_have_ended(directory: ClusterDirectory) -> None:
    missing = {"n1": "is not responding", "n2": "is not responding", "w1": "knows no leader"}
    late = NotReady(directory, missing, [early_exit_error(directory, "n3", -9)])
    assert late.message == (
        "not ready in time: each of n1, n2 is not responding; w1 knows no leader; "
        "n3 exited during startup (signal 9)"
    )
    assert late.hint == "run the same command again, with a longer --timeout, or raftctl node restart n1 n2"
    assert late.exit_code is ExitCode.WAIT_TIMED_OUT
