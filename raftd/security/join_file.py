"""Join files: the addresses and credentials that a node or user needs to access a cluster.

``raftctl cluster prepare`` writes one per initial member, ``raftctl cluster invite`` one for workers or a user, and
``raftctl cluster up`` those of a local cluster. The syntax is TOML::

    # Member m1 of cluster farm. This file contains secrets.
    # To use it: raftd run --join-file m1.join
    join_file = 8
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

The file must be readable only by its owner. ``join_file`` is the format version (``raftd.base.formats``), which lets an
incompatible node fail before it creates a data directory or contacts a member.
"""

from __future__ import annotations

import json
import os
import re
import shlex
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
"""The roles that an invitation can grant (``raftd.rpc.permissions``). All but the first are for users."""

MULTI_HOST_LEASE_MS = 20_000
"""The default lease of a new cluster that spans machines. It outlasts a failover under load."""

MIN_LEASE_MS, MAX_LEASE_MS = 6_000, 600_000
"""The range of a new cluster's lease. The setting starts at the minimum, and can only be raised."""

_RECOPY_HINT = "copy the file to this machine again"


class JoinFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The contents of a join file.

    Attributes:
        role: ``MEMBER`` or one of ``INVITED_ROLES``.
        name: the member or invitation name.
        cluster: the human-readable cluster name.
        cluster_id: 16 hex digits.
        members: the members at the time of writing, as ``NAME=STORE_ID@HOST:PORT``. A worker's file may list a
            member twice; see ``extra_addresses``.
        token: the cluster token or the invitation token.
        allow: the allowed task kinds, as for ``raftd run --allow``.
        signing_certificates: the CA certificates (``raftd.security.certificates``).
        signing_key: the CA's private key; members only. During key rotation, this field and ``signing_certificates``
            hold both the old and the new one.
        backup: the backup to restore, if any, as ``EPOCH:CHECKSUM:NAME`` (``RestoreSource``). On first start,
            each member reads ``NAME`` from the join file's directory.
        address: the ``HOST:PORT`` of a member that joins a running cluster. It is not listed in ``members`` and
            generates its own store id, so after losing its disk it returns as a new, non-voting store.
        lease_ms: the lease that the cluster's creator chose, if any. The default is not written.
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
    lease_ms: int = 0

    def __repr__(self) -> str:
        return f"JoinFile({self.role} {self.name} of {self.cluster})"  # omit the secrets

    def __rich_repr__(self) -> list[tuple[str, object]]:
        # The inherited method would make rich print the secrets.
        return [("role", self.role), ("name", self.name), ("cluster", self.cluster)]

    @property
    def signer(self) -> Signer:
        """The signing key; members only."""
        from raftd.security.certificates import Signer  # slow to import

        return Signer(self.signing_key.encode(), self.signing_certificates.encode())

    def node_settings(self, path: Path) -> dict[str, Any]:
        """Return the node settings (``raftd.base.config.NodeConfig``) for this join file, located at ``path``.

        Raises:
            ConfigError: the file is for a user, not a node.
        """
        common = {"join_file": path.absolute(), "allow": self.allow}
        if self.role == MEMBER:
            return {**common, **self._member_settings()}
        if self.role == WORKER:
            return {**common, "name": _worker_name(), "temporary": True, "any_host": True, "any_port": True}
        raise ConfigError(
            f"{path} is for a user, not for a node: its role is {self.role}",
            hint=f"raftctl --join-file {shlex.quote(str(path))} status. "
            "For workers: raftctl cluster invite NAME --role worker",
        )

    def initial_lease_ms(self, *, single_host: bool) -> int:
        """Return the lease to commit if the cluster is new, or 0 to keep the default setting."""
        return self.lease_ms or (0 if single_host else MULTI_HOST_LEASE_MS)

    def _member_settings(self) -> dict[str, Any]:
        address = self.address or dict(self.addresses)[self.name]
        host, port = split_reachable_address("members", address)
        # A host's own name often resolves to a loopback address (Debian's /etc/hosts), so bind to all interfaces unless
        # the cluster is local.
        wildcard = "[::]" if ":" in host else "0.0.0.0"
        return {
            "name": self.name,
            "listen": address if is_loopback(host) else f"{wildcard}:{port}",
            "advertise": address,
        }

    def for_new_member(self, name: str, address: str, members: tuple[str, ...]) -> JoinFile:
        """Derive the join file for a new member from an existing member's.

        Args:
            members: the current members; the list in this file may be stale.
        """
        return msgspec.structs.replace(self, name=name, address=address, members=members, backup="")

    def for_invitation(
        self, name: str, role: str, token: str, members: tuple[str, ...], allow: tuple[str, ...] = ()
    ) -> JoinFile:
        """Derive the join file for an invitation. It inherits none of this file's secrets."""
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
            return f"raftd run --join-file {shlex.quote(path)}"
        return f"raftctl --join-file {shlex.quote(path)} status"

    @property
    def addresses(self) -> tuple[tuple[str, str], ...]:
        """Each member's name and address."""
        return tuple((name, address) for name, _, address in map(_parse_member, self.members))

    @property
    def extra_addresses(self) -> dict[str, str]:
        """The addresses from ``--member-address``, by member name. They precede the advertised ones in ``members``."""
        advertised = dict(self.addresses)
        return {name: address for name, address in self.addresses if address != advertised[name]}

    @property
    def store_id(self) -> int:
        """The store id; initial members only."""
        return next(store_id for name, store_id, _ in map(_parse_member, self.members) if name == self.name)

    @property
    def nodes_dir(self) -> Path:
        """The default location of this cluster's member data directories. ``--data-dir`` overrides it."""
        home = os.environ.get("XDG_STATE_HOME") or Path("~/.local/state").expanduser()
        # Include the id: preparing a cluster again reuses its name, but creates new members.
        return Path(home) / "raftd" / f"{self.cluster}-{self.cluster_id}"


def _worker_name() -> str:
    """Return the host name, plus the Slurm job or Nomad allocation id, if any. Pods have their own host names."""
    job = os.environ.get("SLURM_JOB_ID") or os.environ.get("NOMAD_ALLOC_ID", "").partition("-")[0]
    name = f"{socket.gethostname().partition('.')[0]}-{job}"
    return re.sub(r"[^A-Za-z0-9-]", "-", name).strip("-")[-64:].lstrip("-") or "worker"


def prepare(
    cluster: str,
    addresses: Sequence[str],
    allow: Sequence[str] | None = None,
    backup: str = "",
    names: Sequence[str] = (),
    lease_ms: int = 0,
) -> tuple[JoinFile, ...]:
    """Create the join files for a new cluster's initial members.

    Args:
        cluster: the cluster name.
        addresses: each member's ``HOST:PORT``.
        allow: the allowed task kinds; None allows all.
        backup, lease_ms: see ``JoinFile``.
        names: the member names; derived from the addresses by default.

    Raises:
        ConfigError: an address is invalid, or there are none.
    """
    import secrets  # both imports are slow, and every raftctl command loads this module

    from raftd.security.certificates import create_signer

    if not addresses:
        raise ConfigError("a cluster requires at least one member", hint="pass each machine's HOST:PORT")
    cluster_id = secrets.randbits(63) + 1
    default_names = _member_names(addresses)  # also validates the addresses
    names = names or default_names
    members = tuple(
        f"{name}={secrets.randbits(63) + 1:016x}@{address}"
        for name, address in zip(names, addresses, strict=True)
    )
    for member in members:
        _parse_member(member)  # rejects unroutable addresses such as 0.0.0.0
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
            lease_ms=lease_ms,
        )
        for name in names
    )


def check_lease(lease_ms: int) -> None:
    """Raise ``ConfigError`` if a new cluster cannot have this lease."""
    if not MIN_LEASE_MS <= lease_ms <= MAX_LEASE_MS:
        raise ConfigError(
            f"invalid lease of {lease_ms} ms", hint=f"{MIN_LEASE_MS // 1000}s to {MAX_LEASE_MS // 1000}s"
        )


def allow_list(kinds: Sequence[str] | None) -> tuple[str, ...]:
    """Return the value for ``JoinFile.allow``. None allows every kind installed on the node."""
    return (ALLOW_ALL,) if kinds is None else tuple(kinds)


def _member_names(addresses: Sequence[str]) -> tuple[str, ...]:
    """Name the members after their short host names, or n1, n2, ... if those are not unique, valid names.

    Raises:
        ConfigError: an address is invalid, or two members would share a port.
    """
    endpoints = [split_reachable_address("member", address) for address in addresses]
    port_counts = Counter((host, number) for host, port in endpoints for number in (port, node_port(port)))
    if conflicts := [endpoint for endpoint, count in port_counts.items() if count > 1]:
        host, port = conflicts[0]
        raise ConfigError(
            f"two members would use port {port} of {host}: each requires two consecutive ports",
            hint="choose other ports",
        )
    names = [host.partition(".")[0] for host, _ in endpoints]
    if len(set(names)) == len(names) and all(re.fullmatch(r"[A-Za-z][A-Za-z0-9-]*", name) for name in names):
        return tuple(names)
    return tuple(f"n{number}" for number in range(1, len(addresses) + 1))


def write(path: Path, content: JoinFile, *, replace: bool = False) -> None:
    """Write a join file with mode 0600.

    Raises:
        FileExistsError: the file exists and ``replace`` is false.
        OSError: the write failed.
    """
    data = _encode(path.name, content).encode("ascii")
    if not replace:
        path.touch(0o600, exist_ok=False)  # exclusive create, in case of a concurrent writer
    try:
        with replacing(path, mode=0o600) as file:
            file.write(data)
    except BaseException:
        if not replace:
            path.unlink()
        raise


def read(path: Path, *, verify: bool = False) -> JoinFile:
    """Read and validate a join file.

    Args:
        verify: also parse the keys and certificates. This is too slow to do in every raftctl command, which relies on
            the checksum instead.

    Raises:
        ConfigError: the file is unreadable, corrupt, not a join file, or accessible to other users.
        IncompatibleVersion: this version does not support the file's format.
    """
    try:
        mode, data = path.stat().st_mode, read_small(path)
    except OSError as error:
        raise ConfigError(
            f"cannot read the join file {path}: {error.strerror}",
            hint="check its path and permissions, or restore it",
        ) from None
    if mode & 0o077:
        raise ConfigError(f"other users can read {path}, which contains secrets", hint=f"chmod 600 {path}")
    try:
        document = decode(data, dict[str, Any], toml=True)
    except ValueError as error:
        raise ConfigError(f"{path} is corrupt, or is not a join file: {error}", hint=_RECOPY_HINT) from None
    if not isinstance(version := document.pop(FORMAT_KEY, None), int):
        raise ConfigError(f"{path} is not a join file", hint="raftctl cluster prepare NAME HOST:PORT...")
    check_format(f"the join file {path}", version, "")
    checksum = document.pop(CHECKSUM_KEY, None)
    try:
        content = decode(msgspec.json.encode(document), JoinFile)
        _check_fields(content)
        if checksum != _checksum(content):
            raise ValueError("key or certificate checksum mismatch")
        if verify:
            from raftd.security.certificates import check_pem  # slow to import

            check_pem((content.signing_key + content.signing_certificates).encode(), signing=True)
    except (ValueError, ConfigError) as error:
        raise ConfigError(f"the join file {path} is corrupt: {error}", hint=_RECOPY_HINT) from None
    return content


def reread(path: Path, fallback: JoinFile) -> JoinFile:
    """Reload a join file. Return ``fallback`` if it has become unreadable or belongs to another cluster."""
    with suppress(RaftdError):
        if (current := read(path)).cluster_id == fallback.cluster_id:
            return current
    return fallback


def _check_fields(content: JoinFile) -> None:
    """Raise ``ConfigError`` if a field is invalid."""
    check_name("cluster", content.cluster)
    parse_hex_id("cluster_id", content.cluster_id)
    check_name("name", content.name)
    if content.role not in (MEMBER, *INVITED_ROLES):
        raise ConfigError(f"unknown role {content.role!r}")
    names = [name for name, _ in content.addresses]
    if not names:
        raise ConfigError("no members listed")
    if content.lease_ms:
        check_lease(content.lease_ms)
    if content.address:
        split_reachable_address("address", content.address)
    if content.role == MEMBER and not (content.signing_key and (content.address or content.name in names)):
        raise ConfigError("missing member identity")
    if not (content.token.isascii() and content.token.isprintable()):
        raise ConfigError("the token is not printable ASCII")


def _checksum(content: JoinFile) -> str:
    """Checksum only the keys and certificates; users may edit the other fields."""
    return f"{crc32((content.signing_key + content.signing_certificates).encode()):08x}"


def _parse_member(member: str) -> tuple[str, int, str]:
    return parse_member("members", member)


def _encode(file_name: str, content: JoinFile) -> str:
    """Serialize a join file as TOML."""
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
        else:  # JSON and TOML encode ASCII strings and lists identically
            lines.append(f"{key} = {json.dumps(value)}")
    return "\n".join(lines) + "\n"
