"""Reading and writing local cluster files, and reporting corrupt ones.

The `directory` fixture is the directory of the local cluster "c", which does not exist yet. `RECORD` describes that
cluster while it is being created (``complete=False``), with the nodes n1 on port 4001 and n2 on port 4002.
"""

import errno
import fcntl
import itertools
import json
import os
import stat
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftctl.cluster import join_files
from raftctl.discovery import cluster_files, locks
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import NodeRecord
from raftctl.discovery.local_endpoints import load_endpoints, recovery_hint
from raftd.base.formats import BASE_FORMAT
from raftd.errors import CorruptState, ExitCode, RaftdError
from raftd.security import join_file
from raftd.security.certificates import create_signer
from tests.raftctl.discovery.samples import COMPLETE, RECORD, bootstrap
from tests.support.read_errors import fail_stat


def test_cluster_record_round_trips(directory: ClusterDirectory) -> None:
    assert directory.read() is None
    directory.create(RECORD)
    assert directory.read() == RECORD
    directory.write(COMPLETE)
    assert directory.require() == replace(RECORD, complete=True)


def test_unreadable_store_is_not_reported_as_lost(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.create(COMPLETE)
    fail_stat(monkeypatch, "identity.json")  # EIO for the file that shows whether a store exists
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        recovery_hint(directory, "n1")  # must not suggest replacing the node


@pytest.mark.parametrize(
    ("original", "replacement", "message"),
    [
        # This must not default to false, because `up` deletes incomplete clusters.
        pytest.param('"complete"', '"compl3te"', "compl3te", id="misspelled key"),
        pytest.param("4001", '"text"', "port", id="port is not a number"),
    ],
)
def test_record_with_invalid_key_or_value_is_rejected(
    directory: ClusterDirectory, original: str, replacement: str, message: str
) -> None:
    directory.create(COMPLETE)
    file = directory.path / "cluster.json"
    file.write_text(file.read_text().replace(original, replacement))
    with pytest.raises(CorruptState, match=message):
        directory.read()


def test_cluster_files_are_private(directory: ClusterDirectory) -> None:
    bootstrap(directory)
    assert stat.S_IMODE(directory.path.stat().st_mode) == 0o700
    assert {stat.S_IMODE(directory.join_file(node).stat().st_mode) for node in RECORD.nodes} == {0o600}


def test_endpoints_list_all_nodes_and_hide_token(directory: ClusterDirectory) -> None:
    member_files = bootstrap(directory)
    endpoints = load_endpoints("c")
    # The addresses come from the record, and only the secrets from the join files.
    assert endpoints.addresses == (("n1", "127.0.0.1:4001"), ("n2", "127.0.0.1:4002"))
    assert endpoints.token == member_files[0].token
    assert endpoints.token not in repr(endpoints)


@pytest.mark.parametrize("stat_count", [1, 2, 3])
def test_client_connects_while_a_member_is_removed(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch, stat_count: int
) -> None:
    """The newest join file is deleted after its status has been read `stat_count` times."""
    n1_file, _ = bootstrap(directory)
    os.utime(directory.join_file(RECORD.node("n1")), times=(1, 1))
    removed, real_stat, counter = directory.join_file(RECORD.node("n2")), os.stat, itertools.count(1)

    def stat_and_delete(path: Any, **options: Any) -> os.stat_result:
        status = real_stat(path, **options)
        if str(path) == str(removed) and next(counter) == stat_count:
            removed.unlink()
        return status

    monkeypatch.setattr(os, "stat", stat_and_delete)
    assert load_endpoints("c").token == n1_file.token


def test_newest_join_file_provides_signing_certificates(directory: ClusterDirectory) -> None:
    _, n2_file = bootstrap(directory)
    token = "invited"
    join_file.write(directory.invitation_file, n2_file.for_invitation("w", "worker", token, n2_file.members))

    # n1 misses a key rotation, so its file is older than n2's.
    os.utime(directory.join_file(RECORD.node("n1")), times=(1, 1))
    signer = create_signer(cluster_id=1)
    rotated = replace(
        n2_file, signing_key=signer.key.decode(), signing_certificates=signer.certificate.decode()
    )
    join_file.write(directory.join_file(RECORD.node("n2")), rotated, replace=True)

    assert load_endpoints("c").certificates == rotated.signing_certificates

    # The workers' invitation receives the new certificates, but no member secrets.
    join_files.refresh_invitation(directory, RECORD)
    invitation = join_file.read(directory.invitation_file)
    assert invitation.token == token
    assert invitation.signing_key == ""
    assert invitation.signing_certificates == rotated.signing_certificates


def test_file_system_without_locks_is_rejected(
    directory: ClusterDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_flock(_descriptor: int, _operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", fail_flock)
    with (
        pytest.raises(RaftdError, match=f"{tmp_path}.* file locks are unsupported") as exc_info,
        locks.lock_cluster("c", timeout_s=1),
    ):
        pass
    assert "XDG_STATE_HOME" in exc_info.value.hint


def test_missing_cluster_is_not_found(directory: ClusterDirectory) -> None:
    with pytest.raises(RaftdError) as exc_info:
        load_endpoints("c")
    assert exc_info.value.exit_code is ExitCode.NOT_FOUND


def test_incomplete_cluster_is_not_found(directory: ClusterDirectory) -> None:
    directory.create(RECORD)
    with pytest.raises(RaftdError) as exc_info:
        directory.require()
    assert exc_info.value.exit_code is ExitCode.NOT_FOUND


def test_unknown_node_error_lists_known_nodes() -> None:
    with pytest.raises(RaftdError) as exc_info:
        RECORD.node("n9")
    assert exc_info.value.exit_code is ExitCode.NOT_FOUND
    assert "n1, n2" in exc_info.value.hint


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("", id="empty"),
        pytest.param("{", id="truncated"),
        pytest.param("[]", id="not-an-object"),
        pytest.param("{}", id="no-fields"),
        pytest.param("\x00\xff", id="binary"),
        pytest.param("[" * 99_999, id="deeply-nested"),
        pytest.param('{"format": 99}', id="unknown-format"),
        pytest.param(json.dumps({"format": BASE_FORMAT, "nodes": []}), id="missing-fields"),
    ],
)
def test_corrupt_record_error_suggests_purge(directory: ClusterDirectory, text: str) -> None:
    directory.create(RECORD)
    (directory.path / "cluster.json").write_text(text, encoding="latin-1")
    with pytest.raises(CorruptState) as exc_info:
        directory.read()
    assert "--purge" in exc_info.value.hint


def test_only_clusters_are_listed(directory: ClusterDirectory) -> None:
    assert cluster_files.cluster_names() == ()
    directory.create(RECORD)
    (directory.path.parent / ".locks").mkdir()
    (directory.path.parent / "notes.txt").write_text("")
    assert cluster_files.cluster_names() == ("c",)


def test_mount_point_is_emptied_but_not_deleted(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.create(RECORD)
    mounted = directory.data("n1")
    mounted.mkdir()
    (mounted / "log").write_text("1")
    real_rmdir = os.rmdir

    def rmdir(path: Path, **options: int) -> None:
        if Path(path).name == mounted.name:
            raise OSError(errno.EBUSY, "Device or resource busy", str(path))
        real_rmdir(path, **options)

    monkeypatch.setattr(os, "rmdir", rmdir)
    remaining_mounts = directory.remove()
    assert remaining_mounts == (mounted,)
    assert list(directory.path.rglob("*")) == [directory.node("n1"), mounted]
    assert not directory.has_files()
    assert cluster_files.cluster_names() == ()

    directory.create(RECORD)
    assert directory.read() == RECORD


def test_disk_full_error_includes_filename(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.create(RECORD)

    def fsync(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OSError, match="No space left") as exc_info:
        directory.write(COMPLETE)
    assert exc_info.value.filename == str(directory.path / "cluster.json")
    assert directory.read() == RECORD
    assert not list(directory.path.glob(".cluster.json.*"))


def test_joining_node_is_endpoint_but_not_member(directory: ClusterDirectory) -> None:
    joining = NodeRecord("n7", "0000000000000007", port=4007, joined=False)
    grown = COMPLETE.with_node(joining)
    assert grown.names == ("n1", "n2", "n7")

    bootstrap(directory)
    directory.write(grown)
    assert directory.read() == grown
    assert [name for name, _ in load_endpoints("c").addresses] == ["n1", "n2", "n7"]
    assert [node.name for node in grown.members] == ["n1", "n2"]

    joined = grown.with_node(replace(joining, joined=True))
    assert [node.name for node in joined.members] == ["n1", "n2", "n7"]


def test_number_of_removed_node_is_not_reused() -> None:
    """`numbers_given` is the highest number that was ever part of a node name such as n7."""
    grown = COMPLETE.with_node(NodeRecord("n7", "0000000000000007", port=4007, joined=False))
    assert grown.numbers_given == 7

    replaced = grown.without_node("n7").with_node(NodeRecord("blue", "0000000000000008", port=4008))
    assert replaced.names == ("n1", "n2", "blue")
    assert replaced.numbers_given == 7
