"""``cluster prepare``, and selecting a cluster by join file."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from raftctl.cli import completion
from raftctl.cli.dispatch import run
from raftd.errors import ExitCode
from raftd.security import join_file
from raftd.wire.backup_archive import RestoreSource, encode_manifest, encode_member, read_checksum
from tests.raftctl.harness.cluster import CERTIFICATES, ThreadedCluster
from tests.raftctl.harness.shell import Shell
from tests.support.sample_archive import MANIFEST, STATE, VALID_ARCHIVE, build_archive

HOSTS = ("m1:7411", "m2:7411")


@pytest.fixture(autouse=True)
def _in_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_member_file(cluster: ThreadedCluster) -> join_file.JoinFile:
    """Write the join file of the member n1, and return its contents."""
    return join_file.read(Path(cluster.write_join_file(Path("n1.join"))))


def test_prepare_writes_a_file_for_each_machine(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["cluster", "prepare", "farm", *HOSTS]) == ExitCode.OK
    said = capsys.readouterr()
    assert said.out == "m1.join  for the machine at m1:7411\nm2.join  for the machine at m2:7411\n"
    assert "its port and the next one" in said.err
    assert "raftd run --join-file m1.join" in said.err
    found = join_file.read(Path("m2.join"))
    assert (found.name, found.cluster, found.allow) == ("m2", "farm", ("all",))


@pytest.mark.parametrize(
    ("words", "allow"), [(["python", "shell"], ("python", "shell")), (["none"], ()), ([], ("all",))]
)
def test_prepare_limits_the_kinds_of_tasks(words: list[str], allow: tuple[str, ...]) -> None:
    assert run(["cluster", "prepare", "farm", *HOSTS, *(f"--allow={word}" for word in words)]) == 0
    assert join_file.read(Path("m1.join")).allow == allow


def test_prepare_writes_which_backup_the_members_need(capsys: pytest.CaptureFixture[str]) -> None:
    Path("old").mkdir()
    Path("old/monday.backup").write_bytes(VALID_ARCHIVE[:-1])
    words = ["cluster", "prepare", "farm", *HOSTS, "--from", "old/monday.backup"]
    assert run(words) == ExitCode.ERROR
    assert "is not a complete backup" in capsys.readouterr().err
    assert not list(Path().glob("*.join"))
    Path("old/monday.backup").write_bytes(VALID_ARCHIVE)
    assert run(words) == ExitCode.OK
    assert "old/monday.backup into the same directory" in capsys.readouterr().err
    first, second = (join_file.read(Path(f"{name}.join")).backup for name in ("m1", "m2"))
    assert first == second
    source = RestoreSource.parse(first, Path("here"))
    assert (source.checksum, source.path) == (
        read_checksum(Path("old/monday.backup")),
        Path("here/monday.backup"),
    )


def test_prepare_warns_about_tasks_that_need_the_machine_of_a_local_cluster(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("local.backup").write_bytes(
        build_archive(encode_manifest(MANIFEST), STATE, encode_member("single-host", b""))
    )
    assert run(["cluster", "prepare", "farm", *HOSTS, "--from", "local.backup"]) == ExitCode.OK
    assert "warning: tasks from a local cluster depend" in capsys.readouterr().err


def test_prepare_replaces_files_only_with_force(capsys: pytest.CaptureFixture[str]) -> None:
    Path("m2.join").write_text("keys")
    assert run(["cluster", "prepare", "farm", *HOSTS]) == ExitCode.ERROR
    assert "files with cluster keys already exist: m2.join" in capsys.readouterr().err
    assert (Path("m1.join").exists(), Path("m2.join").read_text()) == (False, "keys")
    assert run(["cluster", "prepare", "farm", *HOSTS, "--force"]) == ExitCode.OK
    assert join_file.read(Path("m2.join")).name == "m2"


@pytest.mark.parametrize("way", ["--join-file", "RAFTCTL_JOIN_FILE"])
def test_a_join_file_contains_the_addresses_and_the_token(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], way: str
) -> None:
    write_member_file(cluster)
    monkeypatch.setenv("RAFTCTL_TOKEN", "of another cluster")
    if way == "--join-file":
        monkeypatch.setenv("RAFTCTL_ADDRESS", "127.0.0.1:1")
        words = [way, "n1.join"]
    else:
        monkeypatch.setenv(way, "n1.join")
        words = []
    cluster.submit()
    assert run([*words, "task", "list", "-o", "name"]) == ExitCode.OK
    assert capsys.readouterr().out == "t1\n"
    monkeypatch.setattr(completion, "RPC_TIMEOUT_S", 10)
    assert completion.complete([*words, "logs", "t"]) == {"t1": "noop (pending)"}
    assert run([*words, "cluster", "stop"]) == ExitCode.USAGE
    assert way in capsys.readouterr().err


@pytest.mark.cluster(3)
def test_an_address_needs_the_name_of_its_cluster_or_a_join_file(
    cluster: ThreadedCluster,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("RAFTCTL_TOKEN", cluster.token)
    write_member_file(cluster)
    cluster.register("lab")
    only = ["--address", cluster.nodes["n2"].address]
    assert run([*only, "task", "list"]) == ExitCode.USAGE
    assert "HOST:PORT@FILE" in capsys.readouterr().err
    assert not any(node.calls.total() for node in cluster.nodes.values())
    for words in ([*only, "--join-file", "n1.join"], ["--join-file", "n1.join", *only], ["-c", "lab", *only]):
        assert run([*words, "task", "list"]) == ExitCode.OK
    monkeypatch.setenv("RAFTCTL_CLUSTER", "lab")
    assert run([*only, "task", "list"]) == ExitCode.OK
    assert [node.calls["ListTasks"] for node in cluster.nodes.values()] == [0, 4, 0]


def test_in_a_task_the_address_of_its_node_is_used(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task can inherit RAFTCTL_JOIN_FILE from the program that has submitted it."""
    Path("trusted.pem").write_text(CERTIFICATES)
    monkeypatch.setenv("RAFTCTL_JOIN_FILE", "missing.join")
    monkeypatch.setenv("RAFTCTL_ADDRESS", cluster.nodes["n1"].address)
    monkeypatch.setenv("RAFTCTL_TOKEN", cluster.token)
    monkeypatch.setenv("RAFTCTL_OWN_NODE", f"1 {cluster.nodes['n1'].address} trusted.pem")
    assert run(["submit", "noop"]) == ExitCode.OK
    monkeypatch.delenv("RAFTCTL_ADDRESS")
    assert run(["submit", "noop"]) == ExitCode.USAGE


def test_an_invitation_is_written_to_a_file_and_can_be_withdrawn(
    shell: Shell, cluster: ThreadedCluster
) -> None:
    ran = shell("cluster", "invite", "gpu", "--role", "worker", "--expires", "1d", "--allow", "python")
    assert ran.out == "gpu.join  for workers, valid for 1d0h\n"
    assert "raftd run --join-file gpu.join" in ran.err
    assert shell("-q", "cluster", "invite", "anna", "--role", "viewer").out == "anna.join\n"

    worker, person = (join_file.read(Path(f"{name}.join")) for name in ("gpu", "anna"))
    assert (worker.role, worker.allow) == ("worker", ("python",))
    assert len({cluster.token, worker.token, person.token}) == 3
    assert (person.role, person.signing_key, person.allow) == ("viewer", "", ())
    assert [address for _, address in worker.addresses] == [node.address for node in cluster.nodes.values()]

    rows = shell("cluster", "invitations", "-o", "json").value
    remaining_ms = {row["name"]: row["expires_in_ms"] for row in rows}
    assert remaining_ms == {"gpu": pytest.approx(86_400_000, rel=0.01), "anna": None}
    assert shell("cluster", "revoke", "gpu").out == "revoked invitation gpu\n"
    assert shell("cluster", "revoke", "gpu").code == ExitCode.NOT_FOUND
    assert shell("cluster", "invitations", "-o", "name").out == "anna\n"


def test_a_new_member_gets_a_join_file_if_the_command_has_the_signing_key(
    cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    used = write_member_file(cluster)
    add = ["--join-file", "n1.join", "node", "add", "n4", "--advertise", "n4:7421", "--timeout", "1s"]
    assert run(add) == ExitCode.WAIT_TIMED_OUT
    assert (
        "copy n4.join to the machine of n4, and run there:\n  raftd run --join-file n4.join"
        in capsys.readouterr().err
    )
    found = join_file.read(Path("n4.join"))
    assert (found.name, found.address, found.signing_key) == ("n4", "n4:7421", used.signing_key)
    # The new member chooses its store id itself. So it never has the id of a store that was lost.
    settings = found.node_settings(Path("n4.join"))
    assert (settings["advertise"], settings["listen"], "store_id" in settings) == (
        "n4:7421",
        "0.0.0.0:7421",
        False,
    )

    person = msgspec.structs.replace(used, role="operator", name="anna", signing_key="")
    join_file.write(Path("n1.join"), person, replace=True)
    assert run(add) == ExitCode.USAGE
    assert "n1.join has no key to sign node certificates" in capsys.readouterr().err


def test_an_invitation_contains_the_certificates_and_no_key(
    cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    used = write_member_file(cluster)
    assert run(["--join-file", "n1.join", "cluster", "invite", "anna", "--role", "viewer"]) == ExitCode.OK
    invited = join_file.read(Path("anna.join"))
    assert (invited.cluster, invited.signing_certificates) == ("farm", used.signing_certificates)
    assert used.signing_key not in Path("anna.join").read_text()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--role", "root"), "invalid --role"),
        (("--role", "viewer", "--allow", "python"), "--allow requires --role worker"),
        (("--role", "viewer", "--expires", "soon"), "invalid duration 'soon'"),
        ((), "--role"),
    ],
)
def test_wrong_invitations_are_not_sent(
    shell: Shell, cluster: ThreadedCluster, words: tuple[str, ...], message: str
) -> None:
    ran = shell("cluster", "invite", "anna", *words)
    assert (ran.code, message in ran.err) == (ExitCode.USAGE, True), ran
    assert not Path("anna.join").exists()
    assert not cluster.rpc_count("Invite")
