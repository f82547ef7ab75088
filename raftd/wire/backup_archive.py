"""The backup format: a tar archive with a trailing checksum.

::

    manifest.json       see ``Manifest``
    state/N             tasks, jobs and settings: a snapshot (``raftd.codec.snapshot``), split into parts
    single-host         an empty marker, present in backups of a local cluster
    blobs/DIGEST        task inputs and results
    missing             the digests of the blobs that were unavailable, one per line
    sha256              the hex SHA-256 of everything before this member

``tar --list`` shows the members. Backups are streamed in a single pass, so they can be larger than memory.
"""

from __future__ import annotations

import errno
import hashlib
import json
import tarfile
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec

from raftd.base.bounded_read import decode, open_input
from raftd.base.filesystem import RealFileSystem
from raftd.base.formats import BASE_FORMAT, check_format
from raftd.base.paths import exists, is_dir, is_file
from raftd.base.replacing import replacing
from raftd.errors import ConfigError, IncompatibleVersion, Rejected, StorageError

MANIFEST = "manifest.json"
STATE = "state"
SINGLE_HOST = "single-host"
BLOBS = "blobs"
MISSING = "missing"
CHECKSUM = "sha256"

CHUNK_BYTES = 256 * 1024

MAX_DATA_BYTES = 64 * 1024 * 1024
"""The maximum size of a member that is read into memory in one piece."""

_BoundedInt = Annotated[int, msgspec.Meta(ge=0, le=10**14)]
"""A count or timestamp. In Unix milliseconds, the upper bound is in the year 5138."""

_BLOCK_BYTES = tarfile.BLOCKSIZE
_END_OF_ARCHIVE = bytes(2 * _BLOCK_BYTES)
"""Every tar archive ends with two empty blocks."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """A backup's manifest.

    Attributes:
        cluster_id: the source cluster, as 16 hex digits.
        epoch: its fencing token epoch.
        index: the last log entry reflected in the backup.
        created_at_ms: the creation time by the creating node's clock, in Unix milliseconds.
        version: the raftd version that created it.
        pending, running, succeeded, failed, cancelled: the number of tasks in each state.
        without_results: whether the results of finished tasks were omitted.
    """

    cluster_id: str
    epoch: _BoundedInt
    index: _BoundedInt
    created_at_ms: _BoundedInt
    version: str
    pending: _BoundedInt
    running: _BoundedInt
    succeeded: _BoundedInt
    failed: _BoundedInt
    cancelled: _BoundedInt
    without_results: bool = False


class _VersionInfo(msgspec.Struct):
    """The manifest fields that are common to all formats."""

    format: _BoundedInt
    version: Annotated[str, msgspec.Meta(pattern=r"^[!-~]{1,64}\Z")]


@dataclass(frozen=True, slots=True)
class BackupReport:
    """The summary of a backup whose checksum has been verified.

    Attributes:
        blob_count: the number of inputs and results it contains.
        missing_count: the number that were unavailable when it was created.
        single_host: whether it comes from a local cluster, whose programs depend on that machine's directories.
        checksum: the SHA-256 that identifies its contents.
    """

    manifest: Manifest
    size_bytes: int
    blob_count: int
    missing_count: int
    single_host: bool
    checksum: str


def encode_header(name: str, size_bytes: int) -> bytes:
    """Return a member's tar header."""
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    member.mode = 0o600
    return member.tobuf(tarfile.GNU_FORMAT)


def padding(size_bytes: int) -> bytes:
    """Return the padding that aligns a member's data to the tar block size."""
    return bytes(-size_bytes % _BLOCK_BYTES)


def encode_member(name: str, data: bytes) -> bytes:
    """Return a member's header, data and padding."""
    return encode_header(name, len(data)) + data + padding(len(data))


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode the manifest, which is the first member."""
    return encode_member(MANIFEST, json.dumps({"format": BASE_FORMAT, **asdict(manifest)}).encode())


def encode_trailer(checksum: str) -> bytes:
    """Encode the trailer. ``checksum`` is the hex SHA-256 of everything before it."""
    return encode_member(CHECKSUM, checksum.encode()) + _END_OF_ARCHIVE


class ArchiveMember:
    """A member of a streamed backup. Its data can be read only once, before advancing to the next member.

    Attributes:
        section: the first path component, such as ``blobs`` in ``blobs/DIGEST``.
        name: the rest of the path, if any.
    """

    def __init__(self, reader: _Reader, name: str, size_bytes: int) -> None:
        self.section, _, self.name = name.partition("/")
        self.size_bytes = size_bytes
        self._reader = reader
        self._remaining_bytes = size_bytes

    def chunks(self) -> Iterator[bytes]:
        """Yield the remaining data in chunks. Raises ``StorageError``."""
        while self._remaining_bytes:
            chunk = self._reader.read(min(self._remaining_bytes, CHUNK_BYTES))
            self._remaining_bytes -= len(chunk)
            yield chunk

    def data(self) -> bytes:
        """Read the data into memory. Raises ``StorageError``."""
        if self.size_bytes > MAX_DATA_BYTES:
            raise corrupt_error(
                self._reader.path, f"invalid size of {self.section!r}: {self.size_bytes} bytes"
            )
        return b"".join(self.chunks())


class _Reader:
    def __init__(self, path: Path, file: BinaryIO) -> None:
        self.path = path
        self._file = file
        self._hash = hashlib.sha256()

    def members(self) -> Iterator[ArchiveMember]:
        while True:
            checksum = self._hash.hexdigest()
            member = self._next()
            if member.section == CHECKSUM:
                stored = member.data().decode(errors="replace")
                end = padding(member.size_bytes) + _END_OF_ARCHIVE
                if stored != checksum or self._file.read(len(end) + 1) != end:
                    raise corrupt_error(self.path, "checksum mismatch")
                return
            yield member
            for _ in member.chunks():  # drain unread data, which the checksum also covers
                pass
            self.read(len(padding(member.size_bytes)))

    def _next(self) -> ArchiveMember:
        try:
            member = tarfile.TarInfo.frombuf(self.read(_BLOCK_BYTES), "utf-8", "surrogateescape")
        except tarfile.HeaderError as error:
            raise corrupt_error(self.path, str(error)) from None
        if member.size < 0:
            raise corrupt_error(self.path, f"invalid size of {member.name!r}: {member.size} bytes")
        return ArchiveMember(self, member.name, member.size)

    def read(self, size_bytes: int) -> bytes:
        """Read exactly ``size_bytes``."""
        data = self._file.read(size_bytes)
        if len(data) < size_bytes:
            raise corrupt_error(self.path, "missing trailer")
        self._hash.update(data)
        return data


def read_backup(path: Path) -> Generator[ArchiveMember, None, None]:
    """Yield a backup's members, except for the checksum.

    The checksum is verified last, so do not trust any data until the iteration has completed.

    Raises:
        StorageError: the file is corrupt or not a backup.
        IncompatibleVersion: it is too old or too new for this version.
        OSError: the file cannot be read.
    """
    with open_input(path) as file:
        members = _Reader(path, file).members()
        manifest = next(members, None)
        if manifest is None or manifest.section != MANIFEST:
            raise corrupt_error(path, f"it does not begin with {MANIFEST}")
        yield manifest
        yield from members


def decode_manifest(path: Path, member: ArchiveMember) -> Manifest:
    """Decode the manifest from a backup's first member.

    Raises:
        StorageError: the file is corrupt.
        IncompatibleVersion: it is too old or too new for this version.
    """
    try:
        info = decode(data := member.data(), _VersionInfo)
        check_format(str(path), info.format, info.version)
        return decode(data, Manifest)
    except ValueError as error:
        raise corrupt_error(path, f"cannot read {MANIFEST}: {error}") from None


def check_backup(path: Path) -> BackupReport:
    """Verify a backup's checksum and return its summary. Raises like ``read_backup``."""
    members = read_backup(path)
    manifest = decode_manifest(path, next(members))
    blob_count = missing_count = 0
    single_host = False
    for member in members:
        if member.section == BLOBS:
            blob_count += 1
        elif member.section == MISSING:
            missing_count = sum(chunk.count(b"\n") for chunk in member.chunks())
        elif member.section == SINGLE_HOST:
            single_host = True
    size_bytes = path.stat().st_size
    return BackupReport(manifest, size_bytes, blob_count, missing_count, single_host, read_checksum(path))


def check_replaceable(path: Path, cluster_id: str, hint: str, parameter: str = "") -> None:
    """Raise ``Rejected`` with this hint and parameter if the path exists and is not a backup of this cluster.

    Args:
        cluster_id: 16 hex digits.
    """
    if not RealFileSystem().exists(str(path)):
        return
    problem = "is not a backup"
    if is_file(path):  # reading a pipe would block
        try:
            with suppress(StorageError), closing(read_backup(path)) as members:
                if decode_manifest(path, next(members)).cluster_id == cluster_id:
                    return
                problem = "is a backup of another cluster"
        except IncompatibleVersion:
            problem = "is a backup from an incompatible version"
    raise Rejected(f"{path} already exists and {problem}", hint, parameter)


@contextmanager
def create_backup(path: Path) -> Iterator[BinaryIO]:
    """Open a temporary file that atomically replaces ``path`` on success, and is deleted on error.

    It is readable only by its owner, because it may contain passwords. Call ``finish_backup`` before leaving the block.
    Raises ``OSError``.
    """
    if exists(path) and not is_file(path):  # the final rename would fail, or replace /dev/null
        raise OSError(errno.EISDIR if is_dir(path) else errno.EINVAL, "not a regular file", str(path))
    with replacing(path, mode=0o600) as file:
        yield file


def finish_backup(file: BinaryIO) -> BackupReport:
    """Flush and verify a newly written backup. Raises like ``read_backup``."""
    file.flush()
    return check_backup(Path(file.name))


def read_checksum(path: Path) -> str:
    """Return a backup's stored checksum without verifying it. Raises ``OSError``."""
    length = len(encode_trailer("0" * 64))
    with open_input(path) as file:
        file.seek(max(file.seek(0, 2) - length + _BLOCK_BYTES, 0))
        return file.read(64).decode(errors="replace")


def corrupt_error(path: Path, detail: str) -> StorageError:
    """Return the error for a corrupt or truncated backup."""
    return StorageError(
        f"{path} is not a complete backup: {detail}", hint="copy the file again, or use another backup"
    )


@dataclass(frozen=True, slots=True)
class RestoreSource:
    """The backup that a cluster is bootstrapped from. All initial members must use the same one.

    Attributes:
        epoch: when the new cluster was planned, in Unix milliseconds. It prefixes fencing tokens, so two clusters
            restored from the same backup issue different ones.
        checksum: the expected checksum, in hex.
    """

    epoch: int
    checksum: str
    path: Path

    @classmethod
    def parse(cls, text: str, directory: Path) -> RestoreSource:
        """Parse ``EPOCH:CHECKSUM:FILE``. Raises ``ConfigError`` if it is malformed.

        ``FILE`` is resolved against ``directory``, which is where the join file is.
        """
        epoch, _, rest = text.partition(":")
        checksum, _, path = rest.partition(":")
        if not epoch.isdecimal() or len(epoch) > 14 or not path.isprintable() or not path:
            raise ConfigError(f"invalid backup {text!r:.200}: expected EPOCH:CHECKSUM:FILE")
        return cls(int(epoch), checksum, directory / path)

    def __str__(self) -> str:
        return f"{self.epoch}:{self.checksum}:{self.path}"

    def members(self) -> Iterator[ArchiveMember]:
        """Like ``read_backup``, but first check that this is the expected backup.

        Raises:
            StorageError: the file is missing, corrupt or a different backup.
            IncompatibleVersion: it is too old or too new for this version.
        """
        hint = (
            f"copy the cluster's initial backup to {self.path}. If this node has run before, its data is "
            "lost: raftctl node replace NODE"
        )
        try:
            if read_checksum(self.path) != self.checksum:
                raise StorageError(f"{self.path} is not this cluster's initial backup", hint=hint)
            yield from read_backup(self.path)
        except OSError as error:
            raise StorageError(f"cannot read the backup {self.path}: {error.strerror}", hint=hint) from None
