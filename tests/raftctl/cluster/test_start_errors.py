"""Readiness diagnostics, and hints for nodes that fail to start.

`stopped_cluster` creates the files of the cluster `c`, with the members n1 to n3 and the worker w1, in `directory`.
Errors are recorded there, so a node's hint depends on which other nodes have already failed.
"""

import shutil

import pytest
from msgspec.structs import replace

from raftctl.client.nodes import NodeInfo
from raftctl.cluster.readiness import NO_LEADER, UNREACHABLE, explain_unready
from raftctl.cluster.start_errors import Degraded, NotReady, StartFailed, early_exit_error, lost_store_error
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterRecord
from raftctl.discovery.local_endpoints import failed_entries, recovery_hint, unavailable_nodes
from raftctl.discovery.node_processes import NodeStatus
from raftctl.discovery.process import ProcessState
from raftd.base import last_error
from raftd.errors import ExitCode, RaftdError
from raftd.storage.errors import AlreadyInitialised, CopiedDirectory, EntryFailed, NotInitialised
from tests.raftctl.harness.cli_runner import Raftctl
from tests.raftctl.views import samples

LEADER = replace(
    samples.make_node_info("n1", "leader"), leader="n1", term=4, last_applied=9, slots_ready=True
)
FOLLOWER = replace(LEADER, name="n2", raft_role="follower")
EMPTY_DIRECTORY_ERROR = NotInitialised("data", "it is empty")


@pytest.mark.parametrize(
    ("info", "leader", "reason"),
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
def test_unready_node_is_explained(info: NodeInfo | None, leader: NodeInfo | None, reason: str) -> None:
    assert explain_unready(info, leader, index=LEADER.last_applied) == reason


def make_start_error(directory: ClusterDirectory, name: str, error: RaftdError) -> StartFailed:
    """Return the startup error of a node that rejected its data directory."""
    directory.stderr(name).write_text(f"error: rejected\ntry: {error.hint}\n")
    last_error.write(directory.error_file(name), error)
    return early_exit_error(directory, name, exit_code=3)


@pytest.mark.usefixtures("stopped_cluster")
def test_hint_does_not_depend_on_error_text(directory: ClusterDirectory) -> None:
    """A path in the message may resemble another error."""
    path = "/unable to apply entry 1/was removed from/node replace/\udcff"
    failure = make_start_error(directory, "n3", AlreadyInitialised(path, "it is not empty"))
    assert failure.hint == "choose an empty or a new directory: raftctl node start n3"
    assert unavailable_nodes(directory)["n3"] == "down"
    assert failed_entries(directory) == {}


def test_lost_data_suggests_replace_or_recover_by_quorum(
    directory: ClusterDirectory, stopped_cluster: ClusterRecord
) -> None:
    # A single member can be replaced.
    failure = make_start_error(directory, "n3", EMPTY_DIRECTORY_ERROR)
    assert failure.message == f"n3 exited during startup (exit code 3): {EMPTY_DIRECTORY_ERROR.message}"
    assert failure.log_lines == ("error: rejected",)  # raftd's generic hint is dropped
    assert failure.hint == "raftctl node replace n3"
    assert recovery_hint(directory, "n3") == "raftctl node replace n3"
    assert recovery_hint(directory, "n2") == "raftctl node start n2"
    assert Degraded(stopped_cluster, [failure]).exit_code is ExitCode.DEGRADED

    # A worker is removed and added again.
    worker_failure = make_start_error(directory, "w1", EMPTY_DIRECTORY_ERROR)
    assert worker_failure.hint == "raftctl node remove w1, then raftctl node add --worker"

    # A lost majority requires recovery.
    for name in ("n2", "n3"):
        shutil.rmtree(directory.data(name))
    second = lost_store_error(directory, stopped_cluster, "n2")
    assert second.hint.endswith("raftctl cluster recover c --into FILE")
    without_quorum = Degraded(stopped_cluster, [second, failure])
    assert without_quorum.message.startswith("no quorum: 1 of 3 members running; n2 cannot be started")
    assert without_quorum.exit_code == ExitCode.UNAVAILABLE
    assert without_quorum.hint == second.hint


def test_failed_entry_suggests_replace_or_recover_by_quorum(
    directory: ClusterDirectory, stopped_cluster: ClusterRecord, raftctl: Raftctl
) -> None:
    error = EntryFailed(index=17, cause=ZeroDivisionError("a bug"))

    # n1 fails while the other members run.
    directory.processes.remote_status |= dict.fromkeys(
        ("n2", "n3"), NodeStatus(ProcessState.RUNNING, "running")
    )
    first = make_start_error(directory, "n1", error)
    del directory.processes.remote_status["n2"]  # n2 stops
    assert first.hint == "raftctl node replace n1"

    # n2 fails on the same entry, which loses the quorum.
    second = make_start_error(directory, "n2", error)
    assert second.hint.endswith("--accept-loss")
    assert Degraded(stopped_cluster, [first, second]).hint == second.hint

    stderr = raftctl("status --timeout 0.1s", ExitCode.UNAVAILABLE).err
    assert error.message in stderr
    assert second.hint in stderr


def test_copied_directory_suggests_replace_or_recover_by_quorum(
    directory: ClusterDirectory, stopped_cluster: ClusterRecord
) -> None:
    first = make_start_error(directory, "n1", CopiedDirectory(path="data", name="n1", store_id=1))
    assert Degraded(stopped_cluster, [first]).hint == "raftctl node replace n1"

    second = make_start_error(directory, "n2", CopiedDirectory(path="data", name="n2", store_id=2))
    assert "cluster recover" in Degraded(stopped_cluster, [first, second]).hint


@pytest.mark.usefixtures("stopped_cluster")
def test_full_disk_is_diagnosed_without_error_file(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.log("n2").write_text("a line of an earlier start\n")
    # Any disk now counts as full.
    monkeypatch.setattr("raftctl.cluster.start_errors._MIN_FREE_BYTES", 2**63)
    failure = early_exit_error(directory, "n2", exit_code=1)
    assert failure.message.endswith("No space left on device")
    assert failure.log_lines == ()
    assert failure.hint == "free some disk space, then raftctl node start n2"


@pytest.mark.usefixtures("stopped_cluster")
def test_not_ready_error_lists_slow_and_exited_nodes(directory: ClusterDirectory) -> None:
    reasons = {"n1": "is not responding", "n2": "is not responding", "w1": "knows no leader"}
    error = NotReady(directory, reasons, [early_exit_error(directory, "n3", exit_code=-9)])
    for fact in ("n1, n2", "w1 knows no leader", "n3 exited", "signal 9"):
        assert fact in error.message
    assert "--timeout" in error.hint
    assert "raftctl node logs n1" in error.hint
    assert error.exit_code is ExitCode.WAIT_TIMED_OUT


@pytest.mark.usefixtures("stopped_cluster")
def test_logs_of_unresponsive_nodes_come_first(directory: ClusterDirectory) -> None:
    error = NotReady(directory, {"n1": NO_LEADER, "n2": NO_LEADER, "n3": UNREACHABLE}, [])
    assert [failure.node for failure in error.failures] == ["n3", "n1", "n2"]
