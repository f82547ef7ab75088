"""Reading and writing local cluster files, and reporting corrupt ones."""

import errno
import fcntl
import json
import os
import socket
import stat
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftctl.cluster import join_files, ports
from raftctl.discovery import cluster_files, locks
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import NodeRecord
from raftctl.discovery.process import ProcessIdentity
from raftd.base.formats import BASE_FORMAT
from raftd.errors import CorruptState, ExitCode, RaftdError
from raftd.security import join_file
from raftd.security.certificates import create_signer
from tests.raftctl.discovery.samples import RECORD
from tests.support.read_errors import fail_stat

COMPLETE = replace(RECORD, complete=True)


def test_a_cluster_reads_back_as_it_was_written(directory: ClusterDirectory) -> None:
    assert directory.read() is None
    directory.create(RECORD)
    assert directory.read() == RECORD
    directory.write(COMPLETE)
    assert directory.require() == replace(RECORD, complete=True)


def test_unreadable_store_is_not_reported_as_lost(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.create(COMPLETE)
    fail_stat(monkeypatch, "identity.json")
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        directory.recovery_hint("n1")  # must not suggest replacing the node


def test_a_record_with_wrong_keys_or_values_is_refused(directory: ClusterDirectory) -> None:
    directory.create(COMPLETE)
    file = directory.path / "cluster.json"
    text = file.read_text()
    for right, wrong in (
        ('"complete"', '"compl3te"'),
        ("4001", '"port"'),
    ):  # `up` deletes an incomplete cluster
        file.write_text(text.replace(right, wrong))
        with pytest.raises(CorruptState, match=f"{wrong[1:-1]}"):
            directory.read()


def bootstrap(directory: ClusterDirectory) -> Sequence[join_file.JoinFile]:
    """Create the files of a cluster, and return the join files of its members."""
    directory.create(COMPLETE)
    return list(join_files.prepare(directory.path, "c", ["127.0.0.1:4001", "127.0.0.1:4005"], None).values())


def test_only_the_owner_can_read_the_files(directory: ClusterDirectory) -> None:
    bootstrap(directory)
    assert stat.S_IMODE(directory.path.stat().st_mode) == 0o700
    assert {stat.S_IMODE(directory.join_file(node).stat().st_mode) for node in RECORD.nodes} == {0o600}


def test_endpoints_name_every_node_and_hide_the_token(directory: ClusterDirectory) -> None:
    founders = bootstrap(directory)
    endpoints = cluster_files.load_endpoints("c")
    assert endpoints.addresses == (("n1", "127.0.0.1:4001"), ("n2", "127.0.0.1:4002"))
    assert endpoints.token == founders[0].token
    assert endpoints.token not in repr(endpoints)


def test_clients_and_workers_get_a_new_signing_key_that_one_member_has_missed(
    directory: ClusterDirectory,
) -> None:
    _, second = bootstrap(directory)
    join_file.write(
        directory.invitation_file, second.for_invitation("w", "worker", "invited", second.members)
    )
    os.utime(directory.join_file(RECORD.nodes[0]), (1, 1))
    new = create_signer(1)
    renewed = replace(second, signing_key=new.key.decode(), signing_certificates=new.certificate.decode())
    join_file.write(directory.join_file(RECORD.nodes[1]), renewed, replace=True)
    assert cluster_files.load_endpoints("c").certificates == renewed.signing_certificates
    join_files.refresh_invitation(directory, RECORD)
    invited = join_file.read(directory.invitation_file)
    assert (invited.token, invited.signing_key) == ("invited", "")
    assert invited.signing_certificates == renewed.signing_certificates


def test_a_disk_without_file_locks_is_refused(
    directory: ClusterDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_descriptor: int, _operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with (
        pytest.raises(RaftdError, match=f"{tmp_path}.* file locks are unsupported") as caught,
        locks.lock_cluster("c", 1),
    ):
        pass
    assert "XDG_STATE_HOME" in caught.value.hint


def test_a_cluster_that_is_not_there_is_not_found(directory: ClusterDirectory) -> None:
    with pytest.raises(RaftdError) as caught:
        cluster_files.load_endpoints("c")
    assert caught.value.exit_code is ExitCode.NOT_FOUND


def test_an_incomplete_cluster_is_not_found(directory: ClusterDirectory) -> None:
    directory.create(RECORD)
    with pytest.raises(RaftdError) as caught:
        directory.require()
    assert caught.value.exit_code is ExitCode.NOT_FOUND


def test_an_unknown_node_is_refused_with_the_known_names() -> None:
    with pytest.raises(RaftdError) as caught:
        RECORD.node("n9")
    assert caught.value.exit_code is ExitCode.NOT_FOUND
    assert "n1, n2" in caught.value.hint


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "{}",
        "\x00\xff",
        "[" * 99_999,
        '{"format": 99}',
        json.dumps({"format": BASE_FORMAT, "nodes": []}),
    ],
)
def test_the_error_for_a_damaged_record_suggests_purge(directory: ClusterDirectory, text: str) -> None:
    directory.create(RECORD)
    (directory.path / "cluster.json").write_text(text, encoding="latin-1")
    with pytest.raises(CorruptState) as caught:
        directory.read()
    assert "--purge" in caught.value.hint


def test_a_process_reads_back_and_is_forgotten(directory: ClusterDirectory) -> None:
    directory.create(RECORD)
    assert directory.process("n1") is None
    directory.write_process("n1", ProcessIdentity(77, "then"))
    found = directory.process("n1")
    assert found is not None
    assert found.identity == ProcessIdentity(77, "then")
    assert directory.processes() == {"n1": found.identity}
    directory.remove_pid_file("n1")
    directory.remove_pid_file("n1")
    assert directory.processes() == {}


@pytest.mark.parametrize("text", ["", "77", '{"pid": 77}', '{"pid": "x", "started": "", "started_at": ""}'])
def test_an_unreadable_pid_file_names_no_process(directory: ClusterDirectory, text: str) -> None:
    directory.create(RECORD)
    (directory.node("n1") / "pid.json").write_text(text)
    assert directory.process("n1") is None


def test_only_clusters_are_listed(directory: ClusterDirectory) -> None:
    assert cluster_files.cluster_names() == ()
    directory.create(RECORD)
    (directory.path.parent / ".locks").mkdir()
    (directory.path.parent / "notes.txt").write_text("")
    assert cluster_files.cluster_names() == ("c",)


def test_a_mount_point_is_emptied_but_not_deleted(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.create(RECORD)
    mounted = directory.data("n1")
    mounted.mkdir()
    (mounted / "log").write_text("1")
    remove = os.rmdir

    def rmdir(path: Path, **options: int) -> None:
        if Path(path) == mounted:
            raise OSError(errno.EBUSY, "Device or resource busy", str(path))
        remove(path, **options)

    monkeypatch.setattr(os, "rmdir", rmdir)
    assert directory.remove() == (mounted,)
    assert list(directory.path.rglob("*")) == [directory.node("n1"), mounted]
    assert not directory.has_files()
    assert cluster_files.cluster_names() == ()
    directory.create(RECORD)
    assert directory.read() == RECORD


def test_a_full_disk_is_reported_with_the_file(
    directory: ClusterDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.create(RECORD)

    def fsync(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OSError, match="No space left") as caught:
        directory.write(COMPLETE)
    assert caught.value.filename == str(directory.path / "cluster.json")
    assert directory.read() == RECORD
    assert not list(directory.path.glob(".cluster.json.*"))


def test_a_node_that_has_not_joined_is_not_counted_but_clients_ask_it(
    directory: ClusterDirectory,
) -> None:
    joining = NodeRecord("n7", "0000000000000007", 4007, joined=False)
    grown = COMPLETE.with_node(joining)
    assert (grown.names, grown.numbers_given) == (("n1", "n2", "n7"), 7)
    bootstrap(directory)
    directory.write(grown)
    assert directory.read() == grown
    assert [name for name, _ in cluster_files.load_endpoints("c").addresses] == ["n1", "n2", "n7"]
    assert [node.name for node in grown.members] == ["n1", "n2"]
    settled = grown.with_node(replace(joining, joined=True))
    assert [node.name for node in settled.members] == ["n1", "n2", "n7"]
    left = settled.without_node("n7").with_node(NodeRecord("blue", "0000000000000008", 4008))
    assert (left.names, left.numbers_given) == (("n1", "n2", "blue"), 7)


def test_without_the_loopback_address_no_command_waits_for_a_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine may have only IPv6. Then every port fails, and always will."""
    monkeypatch.setattr(ports, "HOST", "192.0.2.1")  # reserved for documentation, so no machine has it
    with pytest.raises(RaftdError, match=r"cannot bind 192\.0\.2\.1"):
        ports.find_free_ports(1)
    with pytest.raises(RaftdError, match="cannot bind"):
        ports.find_port_conflict(21_000)


@pytest.mark.parametrize("other", [1, 2], ids=["metrics", "connections"])
def test_a_node_gets_a_port_only_if_its_other_ports_are_free(
    monkeypatch: pytest.MonkeyPatch, other: int
) -> None:
    first, second, third = ports.find_free_ports(3)
    taken = ports.node_ports(first)[other]
    with socket.create_server(("127.0.0.1", taken)):
        assert ports.find_port_conflict(first) == taken
        assert ports.find_port_conflict(second) is None
        monkeypatch.setattr(ports, "_candidates", lambda: iter([first, second, third]))
        assert ports.find_free_ports(1, reserved={ports.node_ports(second)[other]}) == (third,)


def test_the_search_for_a_free_port_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", Path(os.devnull, "none"))
    monkeypatch.setattr(ports, "PORTS", range(21_000, 21_040))
    monkeypatch.setattr(ports, "FALLBACK_ATTEMPTS", 0)
    with pytest.raises(RaftdError, match="not enough free ports"):
        ports.find_free_ports(41)
