"""The pid files of a local cluster's nodes."""

import errno
import fcntl

import pytest

from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.process import ProcessIdentity
from tests.raftctl.discovery.samples import RECORD, bootstrap


def test_node_has_no_process_while_its_files_are_deleted(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`delete` holds the node's lock, and then removes the lock file."""
    bootstrap(directory)
    lock = directory.data("n1") / "lock"
    lock.parent.mkdir(parents=True)
    lock.touch()

    def fail_and_delete(_descriptor: int, _operation: int) -> None:
        lock.unlink(missing_ok=True)
        raise BlockingIOError(errno.EAGAIN, "locked")

    monkeypatch.setattr(fcntl, "flock", fail_and_delete)
    assert directory.processes.latest("n1") is None


def test_pid_file_write_read_and_remove(directory: ClusterDirectory) -> None:
    directory.create(RECORD)
    assert directory.processes.latest("n1") is None

    directory.processes.record("n1", ProcessIdentity(pid=77, started="then"))
    process = directory.processes.latest("n1")
    assert process is not None
    assert process.identity == ProcessIdentity(pid=77, started="then")
    assert directory.processes.identities() == {"n1": process.identity}

    directory.processes.remove_pid_file("n1")
    directory.processes.remove_pid_file("n1")  # idempotent
    assert directory.processes.identities() == {}


@pytest.mark.parametrize("text", ["", "77", '{"pid": 77}', '{"pid": "x", "started": "", "started_at": ""}'])
def test_malformed_pid_file_is_ignored(directory: ClusterDirectory, text: str) -> None:
    directory.create(RECORD)
    (directory.node("n1") / "pid.json").write_text(text)
    assert directory.processes.latest("n1") is None
