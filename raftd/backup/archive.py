"""The format of backups: a tar archive that ends with a checksum of everything before it.

::

    about.json          what is in the backup (``About``)
    state/N             the tasks, jobs and settings: a snapshot (``raftd.codec.snapshot``), cut into parts
    one-machine         an empty member, if a local cluster has made the backup
    blobs/DIGEST        the inputs and results of tasks
    missing             the digests of the blobs that no node could send, one on each line
    sha256              the SHA-256 of all bytes before this member, in hex

``tar --list`` shows the members. A backup can be written and read in one pass, so its size is not limited by memory.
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
from raftd.base.replacing import replacing
from raftd.errors import ConfigError, Rejected, StorageError, UnknownFormat

ABOUT = "about.json"
STATE = "state"
ONE_MACHINE = "one-machine"
BLOBS = "blobs"
MISSING = "missing"
CHECKSUM = "sha256"

CHUNK_BYTES = 256 * 1024

MAX_DATA_BYTES = 64 * 1024 * 1024
"""The limit for members that are read into memory as a whole."""

_Number = Annotated[int, msgspec.Meta(ge=0, le=10**14)]
"""A count or a time. In Unix milliseconds, the limit is in the year 5138."""

_ACCEPT_LOSS = "+accept-loss"
"""Follows the checksum in a join file. A 0.4.0 node, which cannot skip corrupt records, then rejects the backup."""

_BLOCK_BYTES = tarfile.BLOCKSIZE
_END = bytes(2 * _BLOCK_BYTES)
"""Every tar archive ends with two empty blocks."""


@dataclass(frozen=True, slots=True)
class About:
    """What is in a backup.

    Attributes:
        cluster_id: the cluster that made the backup, as 16 hex digits.
        epoch: the epoch of its fencing tokens.
        index: the last log entry whose effect is in the backup.
        made_at_ms: the time on the clock of the node that made it, in Unix milliseconds.
        version: the version of raftd that made it.
        pending, running, succeeded, failed, cancelled: the number of tasks in each state.
        without_results: whether the results of ended tasks were left out.
    """

    cluster_id: str
    epoch: _Number
    index: _Number
    made_at_ms: _Number
    version: str
    pending: _Number
    running: _Number
    succeeded: _Number
    failed: _Number
    cancelled: _Number
    without_results: bool = False


class _VersionInfo(msgspec.Struct):
    """The keys of ``about.json`` that every format has."""

    format: _Number
    version: Annotated[str, msgspec.Meta(pattern=r"^[!-~]{1,64}\Z")]


@dataclass(frozen=True, slots=True)
class Checked:
    """A backup that was read completely and has the right checksum.

    Attributes:
        blob_count: how many inputs and results it contains.
        missing_count: how many inputs and results no node could send when the backup was made.
        one_machine: whether a local cluster has made it. Then its programs need the directories of that machine.
        checksum: the checksum in the file. Two files with the same checksum contain the same.
        lost_task_count: the number of corrupt task records; only ``restore.check_restorable`` counts them.
    """

    about: About
    size_bytes: int
    blob_count: int
    missing_count: int
    one_machine: bool
    checksum: str
    lost_task_count: int = 0


def encode_header(name: str, size_bytes: int) -> bytes:
    """Return what comes before the data of a member."""
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    member.mode = 0o600
    return member.tobuf(tarfile.GNU_FORMAT)


def padding(size_bytes: int) -> bytes:
    """Return what comes after the data of a member."""
    return bytes(-size_bytes % _BLOCK_BYTES)


def encode_member(name: str, data: bytes) -> bytes:
    """Return a whole member."""
    return encode_header(name, len(data)) + data + padding(len(data))


def encode_about(about: About) -> bytes:
    """Return the first member of a backup."""
    return encode_member(ABOUT, json.dumps({"format": BASE_FORMAT, **asdict(about)}).encode())


def encode_end(checksum: str) -> bytes:
    """Return the end of a backup. ``checksum`` is the SHA-256 of everything before it, in hex."""
    return encode_member(CHECKSUM, checksum.encode()) + _END


class ArchiveMember:
    """A member of a backup that is being read. Its data can be read once, and only before the next member.

    Attributes:
        folder: ``blobs`` for the member ``blobs/DIGEST``; for other members, the whole name.
        name: ``DIGEST`` for that member; for other members, empty.
    """

    def __init__(self, reader: _Reader, name: str, size_bytes: int) -> None:
        self.folder, _, self.name = name.partition("/")
        self.size_bytes = size_bytes
        self._reader = reader
        self._remaining_bytes = size_bytes

    def chunks(self) -> Iterator[bytes]:
        """Yield the data that was not read yet, in small pieces. Raises ``StorageError``."""
        while self._remaining_bytes:
            chunk = self._reader.read(min(self._remaining_bytes, CHUNK_BYTES))
            self._remaining_bytes -= len(chunk)
            yield chunk

    def data(self) -> bytes:
        """Return all data. Raises ``StorageError``."""
        if self.size_bytes > MAX_DATA_BYTES:
            raise corrupt_error(self._reader.path, f"its member {self.folder!r} has {self.size_bytes} bytes")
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
            if member.folder == CHECKSUM:
                stored = member.data().decode(errors="replace")
                end = padding(member.size_bytes) + _END
                if stored != checksum or self._file.read(len(end) + 1) != end:
                    raise corrupt_error(self.path, "its checksum is wrong")
                return
            yield member
            for _ in member.chunks():  # skip what the caller did not read, but include it in the checksum
                pass
            self.read(len(padding(member.size_bytes)))

    def _next(self) -> ArchiveMember:
        try:
            member = tarfile.TarInfo.frombuf(self.read(_BLOCK_BYTES), "utf-8", "surrogateescape")
        except tarfile.HeaderError as error:
            raise corrupt_error(self.path, str(error)) from None
        if member.size < 0:
            raise corrupt_error(self.path, f"its member {member.name!r} has {member.size} bytes")
        return ArchiveMember(self, member.name, member.size)

    def read(self, size_bytes: int) -> bytes:
        """Return exactly this many bytes."""
        data = self._file.read(size_bytes)
        if len(data) < size_bytes:
            raise corrupt_error(self.path, "its end is missing")
        self._hash.update(data)
        return data


def read_backup(path: Path) -> Generator[ArchiveMember, None, None]:
    """Yield the members of a backup, without the checksum.

    The backup is intact only if the iteration ends without an error. So do not use anything from it before that.

    Raises:
        StorageError: the file is not a backup, or is damaged.
        UnknownFormat: it is too old or too new for this version.
        OSError: the file cannot be read.
    """
    with open_input(path) as file:
        members = _Reader(path, file).members()
        about = next(members, None)
        if about is None or about.folder != ABOUT:
            raise corrupt_error(path, f"it does not begin with {ABOUT}")
        yield about
        yield from members


def decode_about(path: Path, member: ArchiveMember) -> About:
    """Return what is in a backup. ``member`` is its first member.

    Raises:
        StorageError: the file is damaged.
        UnknownFormat: it is too old or too new for this version.
    """
    try:
        info = decode(data := member.data(), _VersionInfo)
        check_format(str(path), info.format, info.version)
        return decode(data, About)
    except ValueError as error:
        raise corrupt_error(path, f"{ABOUT} cannot be read: {error}") from None


def check_backup(path: Path) -> Checked:
    """Read a whole backup, and return what is in it. Raises the errors of ``read_backup``."""
    members = read_backup(path)
    about = decode_about(path, next(members))
    blob_count = missing_count = 0
    one_machine = False
    for member in members:
        if member.folder == BLOBS:
            blob_count += 1
        elif member.folder == MISSING:
            missing_count = sum(chunk.count(b"\n") for chunk in member.chunks())
        elif member.folder == ONE_MACHINE:
            one_machine = True
    size_bytes = path.stat().st_size
    return Checked(about, size_bytes, blob_count, missing_count, one_machine, read_checksum(path))


def check_replaceable(path: Path, cluster_id: str, try_: str) -> None:
    """Raise ``Rejected`` with this advice if the path exists, unless it is a backup of this cluster.

    Args:
        cluster_id: 16 hex digits.
    """
    if not RealFileSystem().exists(str(path)):
        return
    problem = "is not a backup"
    if path.is_file():  # reading a pipe would block
        with suppress(StorageError, UnknownFormat), closing(read_backup(path)) as members:
            if decode_about(path, next(members)).cluster_id == cluster_id:
                return
            problem = "is a backup of another cluster"
    raise Rejected(f"{path} exists already, and {problem}", try_=try_)


@contextmanager
def create_backup(path: Path) -> Iterator[BinaryIO]:
    """Open a new file that gets this name at the end of the ``with`` block. After an error it is deleted.

    Only its owner can read the file, because it may contain passwords. Call ``finish_backup`` at the end.

    Raises ``OSError``.
    """
    if path.exists() and not path.is_file():  # the rename at the end would fail, or would replace /dev/null
        raise OSError(errno.EISDIR if path.is_dir() else errno.EINVAL, "not a regular file", str(path))
    with replacing(path, mode=0o600, durable=True) as file:
        yield file


def finish_backup(file: BinaryIO) -> Checked:
    """Check what was written to a new backup. Raises the errors of ``read_backup``."""
    file.flush()
    return check_backup(Path(file.name))


def read_checksum(path: Path) -> str:
    """Return the checksum at the end of a backup, without checking it. Raises ``OSError``."""
    length = len(encode_end("0" * 64))
    with open_input(path) as file:
        file.seek(max(file.seek(0, 2) - length + _BLOCK_BYTES, 0))
        return file.read(64).decode(errors="replace")


def corrupt_error(path: Path, detail: str) -> StorageError:
    """Return the error for a file that cannot be used."""
    return StorageError(
        f"{path} is not a complete backup: {detail}", try_="copy the file again, or use another backup"
    )


@dataclass(frozen=True, slots=True)
class RestoreSource:
    """The backup from which a cluster is made. It must be the same for all founding members.

    Attributes:
        epoch: when the new cluster was planned, in Unix milliseconds. Fencing tokens begin with it, so those of two
            clusters that were made from one file differ.
        checksum: the checksum of the backup, in hex.
        path: the backup.
        accept_loss: whether to skip corrupt task records instead of rejecting the backup.
    """

    epoch: int
    checksum: str
    path: Path
    accept_loss: bool = False

    @classmethod
    def parse(cls, text: str, directory: Path) -> RestoreSource:
        """Parse ``EPOCH:CHECKSUM[+accept-loss]:FILE``.

        Args:
            directory: the directory of the join file that contains the word, and of the backup.

        Raises:
            ConfigError: the word has another form.
        """
        epoch, _, rest = text.partition(":")
        checksum, _, path = rest.partition(":")
        if not epoch.isdecimal() or len(epoch) > 14 or not path.isprintable() or not path:
            raise ConfigError(f"the backup must be EPOCH:CHECKSUM:FILE, not {text!r:.200}")
        return cls(
            int(epoch), checksum.removesuffix(_ACCEPT_LOSS), directory / path, checksum.endswith(_ACCEPT_LOSS)
        )

    def __str__(self) -> str:
        return f"{self.epoch}:{self.checksum}{_ACCEPT_LOSS if self.accept_loss else ''}:{self.path}"

    def members(self) -> Iterator[ArchiveMember]:
        """Yield the members of the backup, as ``read_backup`` does.

        Raises:
            StorageError: the file is missing or damaged, or is another backup.
            UnknownFormat: it is too old or too new for this version.
        """
        hint = (
            f"copy the backup with which the cluster was prepared to {self.path}; or, if this node has run before, it "
            "has lost its data: raftctl node replace NODE"
        )
        try:
            if read_checksum(self.path) != self.checksum:
                raise StorageError(
                    f"{self.path} is not the backup from which this cluster is made", try_=hint
                )
            yield from read_backup(self.path)
        except OSError as error:
            raise StorageError(f"cannot read the backup {self.path}: {error.strerror}", try_=hint) from None
