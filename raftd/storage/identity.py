"""A data directory's identity and incarnation files, and the startup checks based on them.

``identity.json`` is immutable. ``incarnation.json`` holds a counter that increases on every start and whenever the
node's lease expires. It is replaced atomically and durably (write, fsync, rename, fsync the directory), so an
incarnation is never reused. Both files are a single line of JSON with a checksum, which also detects manual edits.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from zlib import crc32

from raftd import __version__
from raftd.base.bounded_read import MAX_BYTES, decode
from raftd.base.filesystem import FileSystem, Inode
from raftd.base.formats import BASE_FORMAT, check_format
from raftd.errors import WrongIdentity
from raftd.storage.errors import CopiedDirectory, CorruptStore, StoreTombstoned

IDENTITY_FILE = "identity.json"
INCARNATION_FILE = "incarnation.json"
TOMBSTONE_FILE = "tombstone.json"
MAX_ID = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class Identity:
    """The immutable identity of a data directory.

    Attributes:
        cluster_id: a nonzero 64-bit id.
        store_id: a nonzero 64-bit id, chosen at random when the directory is created.
        name: the human-readable node name.
        worker: whether the directory belongs to a worker, which has no log.
    """

    cluster_id: int
    store_id: int
    name: str
    worker: bool = False

    def __post_init__(self) -> None:
        if not (0 < self.cluster_id <= MAX_ID and 0 < self.store_id <= MAX_ID):
            raise ValueError("cluster_id and store_id must be nonzero 64-bit integers")
        if not self.name:
            raise ValueError("a node requires a name")

    def __str__(self) -> str:
        kind = "worker" if self.worker else "node"
        return f"{kind} {self.name}, store {self.store_id:016x} of cluster {self.cluster_id:016x}"


def write_identity(fs: FileSystem, directory: str, identity: Identity) -> None:
    """Write the identity file durably. Raises ``OSError``."""
    fields = {
        "cluster_id": f"{identity.cluster_id:016x}",
        "store_id": f"{identity.store_id:016x}",
        "name": identity.name,
        **({"worker": True} if identity.worker else {}),
    }
    replace_file(fs, directory, IDENTITY_FILE, encode_json(fields))


def read_identity(fs: FileSystem, directory: str) -> Identity:
    """Read the identity file. Raises ``CorruptStore``, ``IncompatibleVersion``, ``OSError``."""
    path = f"{directory}/{IDENTITY_FILE}"
    fields = decode_json(path, read_file(fs, path))
    try:
        return Identity(
            int(fields["cluster_id"], 16),
            int(fields["store_id"], 16),
            str(fields["name"]),
            bool(fields.get("worker", False)),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise CorruptStore(path, 0, f"invalid identity fields: {error}") from error


@dataclass(frozen=True, slots=True)
class Incarnation:
    """The contents of ``incarnation.json``.

    Attributes:
        number: the current incarnation.
        inodes: the inodes of the data directory and its identity file, to detect copies. None before the first start.
        own_inode: the inode of ``incarnation.json`` itself, if recorded. Every write creates a new file, so a mismatch
            reveals an older copy that was restored in place.
    """

    number: int
    inodes: tuple[Inode, ...] | None = None
    own_inode: Inode | None = None


def write_incarnation(fs: FileSystem, directory: str, store_id: int, incarnation: Incarnation) -> None:
    """Durably write the incarnation, including the new file's own inode. Raises ``OSError``."""
    fields = {
        "store_id": f"{store_id:016x}",
        "incarnation": incarnation.number,
        "inodes": incarnation.inodes,
    }
    replace_file(
        fs, directory, INCARNATION_FILE, lambda temp: encode_json({**fields, "own_inode": fs.inode(temp)})
    )
    path = f"{directory}/{INCARNATION_FILE}"
    if decode_json(path, read_file(fs, path))["own_inode"] != list(fs.inode(path)):
        # Some FUSE file systems derive inodes from paths, so the renamed file would be mistaken for a copy.
        replace_file(fs, directory, INCARNATION_FILE, encode_json(fields))


def read_incarnation(fs: FileSystem, directory: str, store_id: int) -> Incarnation:
    """Read the incarnation file.

    Raises:
        CorruptStore: the file is missing or corrupt.
        OSError: the file cannot be read.
    """
    path = f"{directory}/{INCARNATION_FILE}"
    try:
        fields = decode_json(path, read_file(fs, path))
    except FileNotFoundError as error:
        detail = "the file is missing (raftd deletes it to ban a rejected store if the disk is full)"
        raise CorruptStore(path, 0, detail) from error
    incarnation = fields.get("incarnation")
    if fields.get("store_id") != f"{store_id:016x}" or not isinstance(incarnation, int) or incarnation < 0:
        raise CorruptStore(path, 0, "the file belongs to another store")
    inodes = fields.get("inodes")
    try:
        parsed = None if inodes is None else tuple(Inode(*map(int, inode)) for inode in inodes)
        file_inode = Inode(*map(int, fields["own_inode"])) if "own_inode" in fields else None
    except (TypeError, ValueError) as error:
        raise CorruptStore(path, 0, f"invalid inodes: {error}") from error
    return Incarnation(incarnation, parsed, file_inode)


def read_inodes(fs: FileSystem, directory: str) -> tuple[Inode, ...]:
    """Return the inodes that distinguish this data directory from a copy. Raises ``OSError``.

    Neither is sufficient alone: all volume roots have the same inode, and hard-link backups preserve the identity
    file's.
    """
    return fs.inode(directory), fs.inode(f"{directory}/{IDENTITY_FILE}")


def check_not_copied(fs: FileSystem, directory: str, identity: Identity, saved: Incarnation) -> None:
    """Check that the store last ran in this directory. Raises ``CopiedDirectory``, ``OSError``."""
    if saved.inodes is None:
        return
    inodes = read_inodes(fs, directory)
    is_restored = saved.own_inode and not _same_inode(
        saved.own_inode, fs.inode(f"{directory}/{INCARNATION_FILE}")
    )
    if len(inodes) == len(saved.inodes) and all(map(_same_inode, inodes, saved.inodes)) and not is_restored:
        return
    raise CopiedDirectory(directory, identity.name, identity.store_id, is_worker=identity.worker)


def _same_inode(a: Inode, b: Inode) -> bool:
    return a.number == b.number and (a.version == b.version or 0 in (a.version, b.version))


def write_tombstone(fs: FileSystem, directory: str, reason: str, code: str) -> None:
    """Durably ban this store from starting. Raises ``OSError``.

    On a full disk, this falls back to deleting the incarnation file, which needs no space and also prevents startup.
    """
    try:
        replace_file(fs, directory, TOMBSTONE_FILE, encode_json({"reason": reason, "code": code}))
    except OSError:
        path = f"{directory}/{INCARNATION_FILE}"
        if fs.exists(path):
            fs.unlink(path)
        fs.fsync_dir(directory)


def check_tombstone(fs: FileSystem, directory: str) -> None:
    """Check that the store is not banned. Raises ``StoreTombstoned``, ``CorruptStore``, ``OSError``."""
    path = f"{directory}/{TOMBSTONE_FILE}"
    if fs.exists(path):
        fields = decode_json(path, read_file(fs, path))
        raise StoreTombstoned(directory, str(fields.get("reason", "")), str(fields.get("code", "")))


def check_identity(
    actual: Identity,
    path: str,
    *,
    name: str | None,
    cluster_id: int | None,
    store_id: int | None = None,
    worker: bool = False,
) -> None:
    """Raise ``WrongIdentity`` unless the identity has the expected values. None matches any value."""
    if actual.worker != worker:
        raise WrongIdentity(
            f"{path} belongs to {actual}, which {'is a worker' if actual.worker else 'is not a worker'}",
            hint="start this node with its own join file and data directory",
        )
    if name is not None and name != actual.name:
        raise WrongIdentity(
            f"{path} belongs to {actual}, not to node {name}",
            hint=f"start it as {actual.name}, or give {name} its own data directory",
        )
    if cluster_id is not None and cluster_id != actual.cluster_id:
        raise WrongIdentity(
            f"{path} belongs to {actual}, not to cluster {cluster_id:016x}",
            hint="use a data directory of that cluster",
        )
    if store_id is not None and store_id != actual.store_id:
        raise WrongIdentity(
            f"{path} belongs to {actual}, not to store {store_id:016x}",
            hint="start this node with its own join file and data directory",
        )


def read_file(fs: FileSystem, path: str) -> bytes:
    """Read a small file, truncated to ``MAX_BYTES``. Raises ``OSError``."""
    with closing(fs.open_read(path)) as file:
        return file.pread(MAX_BYTES, 0)


def replace_file(fs: FileSystem, directory: str, name: str, data: bytes | Callable[[str], bytes]) -> None:
    """Atomically and durably replace a small file. Raises ``OSError``.

    ``data`` is the new contents, or a function that computes them from the temporary file's path.
    """
    temp = f"{directory}/{name}.tmp"
    if fs.exists(temp):
        fs.unlink(temp)
    with closing(fs.create(temp)) as file:
        file.pwrite(data(temp) if callable(data) else data, 0)
        file.sync()
    fs.rename(temp, f"{directory}/{name}")
    fs.fsync_dir(directory)


def encode_json(fields: dict[str, Any]) -> bytes:
    """Encode fields as one line of JSON, adding the format, the raftd version and a checksum."""
    versioned = {"format": BASE_FORMAT, "version": __version__, **fields}
    return json.dumps({**versioned, "checksum": _checksum(versioned)}).encode() + b"\n"


def decode_json(path: str, data: bytes) -> dict[str, Any]:
    """Verify and decode the output of ``encode_json``. Raises ``CorruptStore``, ``IncompatibleVersion``."""
    try:
        fields = decode(data, dict[str, Any])
        checksum = fields.pop("checksum")
    except (ValueError, KeyError) as error:
        raise CorruptStore(path, 0, f"invalid content: {error}") from error
    if checksum != _checksum(fields):
        raise CorruptStore(path, 0, "checksum mismatch")
    try:
        check_format(path, int(fields["format"]), str(fields.get("version", "")))
    except (KeyError, TypeError, ValueError) as error:
        raise CorruptStore(path, 0, f"invalid format: {error}") from error
    return fields


def _checksum(fields: dict[str, Any]) -> str:
    return f"{crc32(json.dumps(fields, sort_keys=True).encode()):08x}"
