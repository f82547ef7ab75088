"""Join files: all that a machine or a person needs to take part in a cluster, in one file.

``raftctl cluster prepare`` writes one for each member of a new cluster, and ``raftctl cluster invite`` one for workers
or for a person. ``raftctl cluster up`` writes those of a local cluster. A join file is TOML::

    # Member m1 of cluster farm. This file contains secrets.
    # To use it: raftd run --join-file m1.join
    join_file = 6
    signing_checksum = "..."
    role = "member"
    name = "m1"
    cluster = "farm"
    cluster_id = "00000000000000c1"
    members = ["m1=000000000000001a@m1:7411", "m2=000000000000002b@m2:7411", "m3=000000000000003c@m3:7411"]
    token = "..."
    allow = ["all"]
    signing_certificates = '''...'''
    signing_key = '''...'''

Only its owner may read it. ``join_file`` is the format (``raftd.base.formats``). So a node of a version that cannot
take part in the cluster refuses the file, before it creates a data directory or calls a member.
"""

from __future__ import annotations

import json
import os
import re
import socket
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zlib import crc32

import msgspec

from raftd.base.addresses import node_port
from raftd.base.bounded_read import decode, read_small
from raftd.base.config import (
    ALLOW_ALL,
    check_name,
    is_loopback,
    parse_hex_id,
    parse_member,
    split_reachable_address,
)
from raftd.base.formats import BASE_FORMAT, check_format
from raftd.base.replacing import replacing
from raftd.errors import ConfigError, RaftdError

if TYPE_CHECKING:
    from raftd.security.certificates import Signer

FORMAT_KEY = "join_file"
CHECKSUM_KEY = "signing_checksum"

MEMBER = "member"
WORKER = "worker"
INVITED_ROLES = (WORKER, "submitter", "viewer", "operator")
"""The roles of invitations. All except the first are for persons. ``raftd.rpc.permissions`` has their rights."""

_RECOPY_HINT = "copy the file to this machine again"


class JoinFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The contents of a join file.

    Attributes:
        role: ``MEMBER`` or one of ``INVITED_ROLES``.
        name: the name of the member, or of the invitation.
        cluster: the name of the cluster, for people.
        cluster_id: 16 hex digits.
        members: the members when the file was written, each as ``NAME=STORE_ID@HOST:PORT``.
        token: the token of the cluster, or that of the invitation.
        allow: the kinds of tasks to allow, as for ``raftd run --allow``.
        signing_certificates: the certificates with which those of nodes are verified (``raftd.security.certificates``).
        signing_key: the private key that signs certificates; only for members. While the key is being replaced, this
            and ``signing_certificates`` contain the old one and the new one.
        backup: the backup from which the cluster is made, as ``EPOCH:CHECKSUM:NAME`` (``raftd.backup.archive``). At its
            first start, each member reads the file with this name in the directory of the join file. Empty if the
            cluster begins without tasks.
        address: the ``HOST:PORT`` of a member that joins a running cluster. It is not in ``members``, and chooses its
            store id itself. So if its disk is lost, its next store is another one, which has no votes.
    """

    role: str
    name: str
    cluster: str
    cluster_id: str
    members: tuple[str, ...]
    token: str
    allow: tuple[str, ...] = ()
    signing_certificates: str
    signing_key: str = ""
    backup: str = ""
    address: str = ""

    def __repr__(self) -> str:
        return f"JoinFile({self.role} {self.name} of {self.cluster})"  # without the secrets

    @property
    def signer(self) -> Signer:
        """The key that signs certificates. Only members have it."""
        from raftd.security.certificates import Signer  # not at the top, because it is slow to import

        return Signer(self.signing_key.encode(), self.signing_certificates.encode())

    def node_settings(self, path: Path) -> dict[str, Any]:
        """Return the settings of the node (``raftd.base.config.Config``).

        Args:
            path: this file.

        Raises:
            ConfigError: the file belongs to a person.
        """
        common = {"join_file": path.absolute(), "allow": self.allow}
        if self.role == MEMBER:
            return {**common, **self._member_settings()}
        if self.role == WORKER:
            return {**common, "name": _worker_name(), "temporary": True, "any_host": True, "any_port": True}
        raise ConfigError(
            f"{path} is for a person, not for a node: its role is {self.role}",
            try_=f"raftctl --join-file {path} status. For workers: raftctl cluster invite NAME --role worker",
        )

    def _member_settings(self) -> dict[str, Any]:
        address = self.address or dict(self.addresses)[self.name]
        host, port = split_reachable_address("members", address)
        # The name of a machine often belongs to a loopback address on that machine itself (Debian's /etc/hosts). So
        # listen on all addresses, unless the others are on this machine, too.
        wildcard = "[::]" if ":" in host else "0.0.0.0"
        return {
            "name": self.name,
            "listen": address if is_loopback(host) else f"{wildcard}:{port}",
            "advertise": address,
        }

    def for_new_member(self, name: str, address: str, members: tuple[str, ...]) -> JoinFile:
        """Return the file of a node that is going to be added to the cluster. This must be the file of a member.

        Args:
            members: the present members. This file may be old, and name members that were replaced.
        """
        return msgspec.structs.replace(self, name=name, address=address, members=members, backup="")

    def for_invitation(
        self, name: str, role: str, token: str, members: tuple[str, ...], allow: tuple[str, ...] = ()
    ) -> JoinFile:
        """Return the file of an invitation to the same cluster. It contains none of the secrets of this file."""
        return JoinFile(
            role=role,
            name=name,
            cluster=self.cluster,
            cluster_id=self.cluster_id,
            members=members,
            token=token,
            allow=allow,
            signing_certificates=self.signing_certificates,
        )

    def command(self, path: str) -> str:
        """Return the command that uses this file."""
        if self.role in (MEMBER, WORKER):
            return f"raftd run --join-file {path}"
        return f"raftctl --join-file {path} status"

    @property
    def addresses(self) -> tuple[tuple[str, str], ...]:
        """The name and the address of each member."""
        return tuple((name, address) for name, _, address in map(_parse, self.members))

    @property
    def store_id(self) -> int:
        """The store id of a founding member."""
        return next(store_id for name, store_id, _ in map(_parse, self.members) if name == self.name)

    @property
    def nodes_dir(self) -> Path:
        """The directory for the data of this cluster's members on this machine, unless ``--data-dir`` names another."""
        home = os.environ.get("XDG_STATE_HOME") or Path("~/.local/state").expanduser()
        # The name of a cluster is not enough: a cluster that is prepared again has the same name and new members.
        return Path(home) / "raftd" / f"{self.cluster}-{self.cluster_id}"


def _worker_name() -> str:
    """Return the name of this machine, and the id of the job if this process runs in one. A pod has its own name."""
    job = os.environ.get("SLURM_JOB_ID") or os.environ.get("NOMAD_ALLOC_ID", "").partition("-")[0]
    name = f"{socket.gethostname().partition('.')[0]}-{job}"
    return re.sub(r"[^A-Za-z0-9-]", "-", name).strip("-")[-64:].lstrip("-") or "worker"


def prepare(
    cluster: str,
    addresses: Sequence[str],
    allow: Sequence[str] | None = None,
    backup: str = "",
    names: Sequence[str] = (),
) -> tuple[JoinFile, ...]:
    """Return the join files of the members of a new cluster.

    Args:
        cluster: the name of the cluster.
        addresses: ``HOST:PORT`` of each member.
        allow: the kinds of tasks to allow; None allows all that a machine offers.
        backup: see ``JoinFile``.
        names: the name of each member; by default, they are taken from the addresses.

    Raises:
        ConfigError: an address is wrong, or there are none.
    """
    import secrets  # these two are slow to import, and each command of raftctl imports this module

    from raftd.security.certificates import create_signer

    if not addresses:
        raise ConfigError("a cluster needs at least one member", try_="give HOST:PORT of each machine")
    cluster_id = secrets.randbits(63) + 1
    default_names = _member_names(addresses)  # this also checks the addresses
    names = names or default_names
    members = tuple(
        f"{name}={secrets.randbits(63) + 1:016x}@{address}"
        for name, address in zip(names, addresses, strict=True)
    )
    for member in members:
        _parse(member)  # this refuses addresses such as 0.0.0.0, which other nodes cannot call
    signer = create_signer(cluster_id)
    token = secrets.token_urlsafe(32)
    return tuple(
        JoinFile(
            role=MEMBER,
            name=name,
            cluster=cluster,
            cluster_id=f"{cluster_id:016x}",
            members=members,
            token=token,
            allow=allow_list(allow),
            signing_certificates=signer.certificate.decode(),
            signing_key=signer.key.decode(),
            backup=backup,
        )
        for name in names
    )


def allow_list(kinds: Sequence[str] | None) -> tuple[str, ...]:
    """Return the value of ``JoinFile.allow`` for these kinds of tasks; None means all that a machine offers."""
    return (ALLOW_ALL,) if kinds is None else tuple(kinds)


def _member_names(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return a name for each member: the first part of its host name, or n1, n2, ... if these are not all different.

    Raises:
        ConfigError: an address is not valid, or two members would use the same port.
    """
    endpoints = [split_reachable_address("member", address) for address in addresses]
    used = Counter((host, number) for host, port in endpoints for number in (port, node_port(port)))
    if conflicts := [endpoint for endpoint, count in used.items() if count > 1]:
        host, port = conflicts[0]
        raise ConfigError(
            f"two members would use port {port} of {host}: each needs its own port, and the next one",
            try_="choose other ports",
        )
    names = [host.partition(".")[0] for host, _ in endpoints]
    if len(set(names)) == len(names) and all(re.fullmatch(r"[A-Za-z][A-Za-z0-9-]*", name) for name in names):
        return tuple(names)
    return tuple(f"n{number}" for number in range(1, len(addresses) + 1))


def write(path: Path, content: JoinFile, *, replace: bool = False) -> None:
    """Write a join file that only its owner can read.

    Args:
        replace: whether to replace an existing file. Without this, it is never changed.

    Raises:
        FileExistsError: the file exists.
        OSError: it cannot be written.
    """
    data = _encode(path.name, content).encode("ascii")
    if not replace:
        path.touch(0o600, exist_ok=False)  # fails if another process creates the file at the same time
    try:
        with replacing(path, mode=0o600, durable=True) as file:
            file.write(data)
    except BaseException:
        if not replace:
            path.unlink()
        raise


def read(path: Path, *, verify: bool = False) -> JoinFile:
    """Read a join file.

    Args:
        verify: whether to load the keys and certificates, too. This is too slow for each command of raftctl, which
            relies on their checksum.

    Raises:
        ConfigError: the file cannot be read, is damaged or is not a join file, or other users can read it.
        UnknownFormat: the file is too old or too new for this version.
    """
    try:
        mode, data = path.stat().st_mode, read_small(path)
    except OSError as error:
        raise ConfigError(f"cannot read the join file {path}: {error.strerror}") from None
    if mode & 0o077:
        raise ConfigError(f"other users can read {path}, which contains secrets", try_=f"chmod 600 {path}")
    try:
        document = decode(data, dict[str, Any], toml=True)
    except ValueError as error:
        raise ConfigError(f"{path} is damaged, or is not a join file: {error}", try_=_RECOPY_HINT) from None
    if not isinstance(number := document.pop(FORMAT_KEY, None), int):
        raise ConfigError(f"{path} is not a join file", try_="raftctl cluster prepare writes join files")
    check_format(f"the join file {path}", number, "")
    checksum = document.pop(CHECKSUM_KEY, None)
    try:
        content = decode(msgspec.json.encode(document), JoinFile)
        _check(content)
        if checksum not in (None, _checksum(content)):
            raise ValueError("a key or a certificate in it was changed")
        if verify:
            from raftd.security.certificates import check_pem  # slow to import

            check_pem((content.signing_key + content.signing_certificates).encode(), signing=True)
    except (ValueError, ConfigError) as error:
        raise ConfigError(f"the join file {path} is damaged: {error}", try_=_RECOPY_HINT) from None
    return content


def reread(path: Path, fallback: JoinFile) -> JoinFile:
    """Return what a join file contains now; ``fallback`` if it cannot be read any more, or is that of another cluster."""
    with suppress(RaftdError):
        if (current := read(path)).cluster_id == fallback.cluster_id:
            return current
    return fallback


def _check(content: JoinFile) -> None:
    """Raise ``ConfigError`` if a value is not valid."""
    check_name("cluster", content.cluster)
    parse_hex_id("cluster_id", content.cluster_id)
    check_name("name", content.name)
    if content.role not in (MEMBER, *INVITED_ROLES):
        raise ConfigError(f"there is no role {content.role!r}")
    names = [name for name, _ in content.addresses]
    if not names:
        raise ConfigError("it names no members")
    if content.address:
        split_reachable_address("address", content.address)
    if content.role == MEMBER and not (content.signing_key and (content.address or content.name in names)):
        raise ConfigError("it does not contain the identity of a member")
    if not (content.token.isascii() and content.token.isprintable()):
        raise ConfigError("its token contains characters that are not printable ASCII")


def _checksum(content: JoinFile) -> str:
    """Return the checksum of the keys and certificates. People may edit the other values."""
    return f"{crc32((content.signing_key + content.signing_certificates).encode()):08x}"


def _parse(member: str) -> tuple[str, int, str]:
    return parse_member("members", member)


def _encode(file_name: str, content: JoinFile) -> str:
    """Return the file as text."""
    lines = [
        f"# {content.role.capitalize()} {content.name} of cluster {content.cluster}. This file contains secrets.",
        f"# To use it: {content.command(file_name)}",
        f"{FORMAT_KEY} = {BASE_FORMAT}",
        f'{CHECKSUM_KEY} = "{_checksum(content)}"',
    ]
    if content.backup:
        name = content.backup.split(":", 2)[-1]  # the name can contain colons
        lines.insert(2, f"# The first start reads the backup {name}, which must be in the same directory.")
    for key, value in msgspec.to_builtins(content).items():
        if isinstance(value, str) and "\n" in value:
            lines.append(f"{key} = '''\n{value}'''")
        else:  # ASCII text and lists look the same in JSON and TOML
            lines.append(f"{key} = {json.dumps(value)}")
    return "\n".join(lines) + "\n"
