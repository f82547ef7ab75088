"""Tests for join files: contents, validation and derived node settings."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path

import pytest

from raftd.base.config import NodeConfig, load
from raftd.base.formats import BASE_FORMAT, FORMAT
from raftd.errors import ConfigError, IncompatibleVersion
from raftd.security.certificates import Signer, create_key, issue, public_key
from raftd.security.join_file import CHECKSUM_KEY, JoinFile, prepare, read, write
from raftd.security.tls import CertificateSubject

NOW = datetime.now(UTC)

HOSTS = ("m1:7411", "m2.example.org:7411", "m3:7411")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The join file of member m1."""
    write(tmp_path / "m1.join", prepare("farm", HOSTS)[0])
    return tmp_path / "m1.join"


def settings(path: Path) -> NodeConfig:
    joined = read(path)
    return load({}, {}, None, joined.node_settings(path), joined.nodes_dir)


def config_error(path: Path, text: str) -> ConfigError:
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        read(path)
    return caught.value


def test_each_member_gets_its_own_identity_and_the_same_cluster() -> None:
    first, second, third = prepare("farm", HOSTS)
    assert [one.name for one in (first, second, third)] == ["m1", "m2", "m3"]
    assert {one.token for one in (first, second, third)} == {first.token}
    assert {one.members for one in (first, second, third)} == {first.members}
    assert len({member.partition("@")[0] for member in first.members}) == 3
    assert prepare("farm", HOSTS)[0].token != first.token
    signer = Signer(first.signing_key.encode(), first.signing_certificates.encode())
    assert issue(signer, public_key(create_key()), CertificateSubject(1, int(first.cluster_id, 16)), NOW)


def test_a_file_is_read_as_it_was_written(file: Path, tmp_path: Path) -> None:
    written = prepare("farm", HOSTS, ["python"])[1]
    write(tmp_path / "m2.join", written)
    assert read(tmp_path / "m2.join") == written
    assert "# Member m2 of cluster farm" in (tmp_path / "m2.join").read_text()
    assert written.token not in repr(written)


@pytest.mark.parametrize(
    "addresses", [("10.0.0.1:1", "10.0.0.2:1"), ("localhost:1", "localhost:4"), ("[::1]:1", "m2:1")]
)
def test_members_without_host_names_of_their_own_get_numbers(addresses: tuple[str, ...]) -> None:
    assert [member.name for member in prepare("farm", addresses)] == ["n1", "n2"]


@pytest.mark.parametrize(
    "addresses",
    [
        (),
        ("m1",),
        ("m1:0",),
        ("0.0.0.0:7411",),
        ("m1:7411", "m1:7411"),
        ("m1:7411", "m1:7412"),
    ],
)
def test_wrong_addresses_are_refused(addresses: tuple[str, ...]) -> None:
    with pytest.raises(ConfigError):
        prepare("farm", addresses)


def test_a_node_needs_no_other_settings(file: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    found, joined = settings(file), read(file)
    assert (found.name, found.listen, found.address) == ("m1", "0.0.0.0:7411", "m1:7411")
    assert f"m1={joined.store_id:016x}@m1:7411" == joined.members[0]
    assert found.allow == ("all",)
    assert found.data_dir == tmp_path / "raftd" / f"farm-{joined.cluster_id}" / "m1"
    assert found.join_file == file


def test_other_settings_override_the_join_file(file: Path, tmp_path: Path) -> None:
    joined, toml = read(file), tmp_path / "raftd.toml"
    toml.write_text('allow = "shell"\nslots = 2')
    flags = {"data_dir": tmp_path, "listen": "127.0.0.1:1", "advertise": "127.0.0.1:1"}
    found = load(flags, {"RAFTD_SLOTS": "3"}, toml, joined.node_settings(file), joined.nodes_dir)
    assert (found.data_dir, found.listen, found.allow, found.slots) == (
        tmp_path,
        "127.0.0.1:1",
        ("shell",),
        3,
    )


def test_members_on_one_machine_are_not_reachable_from_others(tmp_path: Path) -> None:
    write(tmp_path / "n2.join", prepare("farm", ["127.0.0.1:7411", "127.0.0.1:7421"])[1])
    assert settings(tmp_path / "n2.join").listen == "127.0.0.1:7421"


def test_only_the_owner_can_read_the_file(file: Path) -> None:
    assert file.stat().st_mode & 0o777 == 0o600
    for mode in (0o640, 0o604):
        file.chmod(mode)
        with pytest.raises(ConfigError, match="other users can read") as caught:
            read(file)
        assert caught.value.hint == f"chmod 600 {file}"


def test_an_existing_file_is_replaced_only_on_request(file: Path) -> None:
    before, other = file.read_text(), prepare("farm", HOSTS)[0]
    with pytest.raises(FileExistsError):
        write(file, other)
    assert file.read_text() == before
    write(file, other, replace=True)
    assert read(file) == other
    assert os.listdir(file.parent) == [file.name]


def test_damaged_files_are_refused(file: Path) -> None:
    text = file.read_text()
    lines = text.splitlines(keepends=True)
    for count in range(3, len(lines)):
        assert "corrupt" in config_error(file, "".join(lines[:count])).message
    for wrong in ("m9", "../m1"):
        assert "corrupt" in config_error(file, text.replace('name = "m1"', f'name = "{wrong}"')).message
    assert "allows" in config_error(file, text.replace("allow = ", "allows = ")).message
    file.write_bytes(b"\xff" + text.encode())
    with pytest.raises(ConfigError, match="corrupt"):
        read(file)


def test_other_files_are_refused(file: Path, tmp_path: Path) -> None:
    assert "is not a join file" in config_error(file, 'slots = 2\nallow = "shell"\n').message
    assert "is not a join file" in config_error(file, "").message
    with pytest.raises(ConfigError, match="cannot read the join file"):
        read(tmp_path / "missing.join")


@pytest.mark.parametrize("number", [1, FORMAT + 1])
def test_files_of_other_formats_are_refused(file: Path, number: int) -> None:
    file.write_text(file.read_text().replace(f"join_file = {BASE_FORMAT}", f"join_file = {number}\nnew = 1"))
    with pytest.raises(IncompatibleVersion):
        read(file)


def test_a_name_of_a_cluster_is_a_part_of_a_path(file: Path) -> None:
    assert "corrupt" in config_error(file, file.read_text().replace('"farm"', '"../../etc"')).message


def write_invitation(path: Path, role: str, *addresses: str) -> Path:
    """Write an invitation's join file."""
    members = tuple(f"n{number}={number}@{address}" for number, address in enumerate(addresses, 1))
    content = JoinFile(
        role=role,
        name="gpu",
        cluster="farm",
        cluster_id="c1",
        members=members,
        token="t",
        signing_certificates="",
    )
    write(path / "gpu.join", content)
    return path / "gpu.join"


def test_a_worker_is_named_after_its_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "node_7.example.org")
    found = settings(write_invitation(tmp_path, "worker", "127.0.0.1:7401", "127.0.0.1:7402"))
    assert found.name == "node-7"
    assert found.data_dir.name == "node-7"


def test_a_person_cannot_start_a_node(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is for a user, not for a node: its role is viewer") as caught:
        settings(write_invitation(tmp_path, "viewer", "m1:7411"))
    assert "raftctl --join-file" in caught.value.hint


def test_checksum_is_required(file: Path) -> None:
    text = file.read_text().replace(CHECKSUM_KEY, f"# {CHECKSUM_KEY}")
    assert "checksum" in config_error(file, text).message.replace(str(file), "")
