"""Tests for join files: contents, validation and derived node settings.

``prepare(cluster, addresses)`` returns one join file per address. Each lists all members as "NAME=STORE_ID@ADDRESS".
"""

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
    write(tmp_path / "m1.join", prepare("prod", HOSTS)[0])
    return tmp_path / "m1.join"


def load_config(path: Path) -> NodeConfig:
    join_file = read(path)
    return load(
        flags={},
        environment={},
        file=None,
        join_settings=join_file.node_settings(path),
        nodes_dir=join_file.nodes_dir,
    )


def read_invalid(path: Path, text: str) -> ConfigError:
    """Overwrite the file with this text, and return the error that reading it raises."""
    path.write_text(text)
    with pytest.raises(ConfigError) as exc_info:
        read(path)
    return exc_info.value


def test_members_share_credentials_but_have_distinct_identities() -> None:
    join_files = prepare("prod", HOSTS)
    first = join_files[0]
    assert [join_file.name for join_file in join_files] == ["m1", "m2", "m3"]
    assert {join_file.token for join_file in join_files} == {first.token}
    assert {join_file.members for join_file in join_files} == {first.members}
    assert len({member.partition("@")[0] for member in first.members}) == 3


def test_each_cluster_gets_its_own_token() -> None:
    assert prepare("prod", HOSTS)[0].token != prepare("prod", HOSTS)[0].token


def test_signing_key_can_issue_certificates() -> None:
    join_file = prepare("prod", HOSTS)[0]
    signer = Signer(join_file.signing_key.encode(), join_file.signing_certificates.encode())
    subject = CertificateSubject(store_id=1, cluster_id=int(join_file.cluster_id, 16))
    assert issue(signer, public_key(create_key()), subject, NOW)


def test_write_and_read_round_trip(tmp_path: Path) -> None:
    original = prepare("prod", HOSTS, allow=["python"])[1]
    write(tmp_path / "m2.join", original)
    assert read(tmp_path / "m2.join") == original
    assert "# Member m2 of cluster prod" in (tmp_path / "m2.join").read_text()


def test_repr_hides_token(file: Path) -> None:
    join_file = read(file)
    assert join_file.token not in repr(join_file)


@pytest.mark.parametrize(
    "addresses", [("10.0.0.1:1", "10.0.0.2:1"), ("localhost:1", "localhost:4"), ("[::1]:1", "m2:1")]
)
def test_members_without_distinct_hostnames_are_numbered(addresses: tuple[str, ...]) -> None:
    assert [member.name for member in prepare("prod", addresses)] == ["n1", "n2"]


@pytest.mark.parametrize(
    "addresses",
    [
        pytest.param((), id="no members"),
        pytest.param(("m1",), id="no port"),
        pytest.param(("m1:0",), id="port zero"),
        pytest.param(("m1=10.0.0.1:7411",), id="name and host"),
        pytest.param(("anna@m1:7411",), id="user and host"),
        pytest.param(("m1,m2:7411",), id="two hosts"),
        pytest.param(("0.0.0.0:7411",), id="wildcard host"),
        pytest.param(("m1:7411", "m1:7411"), id="duplicate"),
        pytest.param(("m1:7411", "m1:7412"), id="adjacent ports"),  # a member uses two consecutive ports
    ],
)
def test_invalid_addresses_are_rejected(addresses: tuple[str, ...]) -> None:
    with pytest.raises(ConfigError):
        prepare("prod", addresses)


def test_join_file_alone_configures_a_node(
    file: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    config = load_config(file)
    join_file = read(file)

    assert config.name == "m1"
    assert config.listen == "0.0.0.0:7411"
    assert config.address == "m1:7411"
    assert f"m1={join_file.store_id:016x}@m1:7411" == join_file.members[0]
    assert config.allow == ("all",)
    assert config.data_dir == tmp_path / "raftd" / f"prod-{join_file.cluster_id}" / "m1"
    assert config.join_file == file


def test_other_settings_override_the_join_file(file: Path, tmp_path: Path) -> None:
    join_file = read(file)
    toml = tmp_path / "raftd.toml"
    toml.write_text('allow = "shell"\nslots = 2')
    flags = {"data_dir": tmp_path, "listen": "127.0.0.1:1", "advertise": "127.0.0.1:1"}

    config = load(flags, {"RAFTD_SLOTS": "3"}, toml, join_file.node_settings(file), join_file.nodes_dir)

    assert config.data_dir == tmp_path
    assert config.listen == "127.0.0.1:1"
    assert config.allow == ("shell",)
    assert config.slots == 3  # the environment overrides the TOML file


def test_loopback_members_listen_only_on_loopback(tmp_path: Path) -> None:
    write(tmp_path / "n2.join", prepare("prod", ["127.0.0.1:7411", "127.0.0.1:7421"])[1])
    assert load_config(tmp_path / "n2.join").listen == "127.0.0.1:7421"


def test_file_must_be_readable_only_by_owner(file: Path) -> None:
    assert file.stat().st_mode & 0o777 == 0o600
    for mode in (0o640, 0o604):
        file.chmod(mode)
        with pytest.raises(ConfigError, match="other users can read") as exc_info:
            read(file)
        assert exc_info.value.hint == f"chmod 600 {file}"


def test_overwriting_requires_replace(file: Path) -> None:
    before = file.read_text()
    other = prepare("prod", HOSTS)[0]
    with pytest.raises(FileExistsError):
        write(file, other)
    assert file.read_text() == before

    write(file, other, replace=True)
    assert read(file) == other
    assert os.listdir(file.parent) == [file.name]


def test_truncated_file_is_rejected(file: Path) -> None:
    lines = file.read_text().splitlines(keepends=True)
    # Keep the two comment lines and the format line, which identifies it as a join file.
    for count in range(3, len(lines)):
        assert "corrupt" in read_invalid(file, "".join(lines[:count])).message


@pytest.mark.parametrize("name", ["m9", "../m1"], ids=["not a member", "path traversal"])
def test_edited_member_name_is_rejected(file: Path, name: str) -> None:
    text = file.read_text().replace('name = "m1"', f'name = "{name}"')
    assert "corrupt" in read_invalid(file, text).message


def test_unknown_key_is_named_in_error(file: Path) -> None:
    text = file.read_text().replace("allow = ", "allows = ")
    assert "allows" in read_invalid(file, text).message


def test_invalid_utf8_is_rejected(file: Path) -> None:
    file.write_bytes(b"\xff" + file.read_bytes())
    with pytest.raises(ConfigError, match="corrupt"):
        read(file)


def test_unrelated_or_missing_file_is_rejected(file: Path, tmp_path: Path) -> None:
    assert "is not a join file" in read_invalid(file, 'slots = 2\nallow = "shell"\n').message
    assert "is not a join file" in read_invalid(file, "").message
    with pytest.raises(ConfigError, match="cannot read the join file"):
        read(tmp_path / "missing.join")


@pytest.mark.parametrize("number", [1, FORMAT + 1], ids=["too old", "too new"])
def test_unsupported_format_is_rejected(file: Path, number: int) -> None:
    """The format is checked first, so the unknown key ``new`` is not reported as corruption."""
    file.write_text(file.read_text().replace(f"join_file = {BASE_FORMAT}", f"join_file = {number}\nnew = 1"))
    with pytest.raises(IncompatibleVersion):
        read(file)


def test_path_traversal_in_cluster_name_is_rejected(file: Path) -> None:
    assert "corrupt" in read_invalid(file, file.read_text().replace('"prod"', '"../../etc"')).message


def write_invitation(path: Path, role: str, *addresses: str) -> Path:
    """Write an invitation's join file."""
    members = tuple(f"n{number}={number}@{address}" for number, address in enumerate(addresses, 1))
    content = JoinFile(
        role=role,
        name="gpu",
        cluster="prod",
        cluster_id="c1",
        members=members,
        token="t",
        signing_certificates="",
    )
    write(path / "gpu.join", content)
    return path / "gpu.join"


def test_worker_name_defaults_to_hostname(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "node_7.example.org")
    config = load_config(write_invitation(tmp_path, "worker", "127.0.0.1:7401", "127.0.0.1:7402"))
    assert config.name == "node-7"
    assert config.data_dir.name == "node-7"


def test_user_join_file_cannot_start_node(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is for a user, not for a node: its role is viewer") as exc_info:
        load_config(write_invitation(tmp_path, "viewer", "m1:7411"))
    assert "raftctl --join-file" in exc_info.value.hint


def test_checksum_is_required(file: Path) -> None:
    text = file.read_text().replace(CHECKSUM_KEY, f"# {CHECKSUM_KEY}")
    # Ignore the path, which contains the name of this test and thus the word "checksum".
    assert "checksum" in read_invalid(file, text).message.replace(str(file), "")
