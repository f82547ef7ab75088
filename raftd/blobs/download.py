"""Verified reads of blob files. These functions block; see ``local`` for coroutines."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from io import FileIO
from pathlib import Path
from typing import BinaryIO, Self

from raftd.base.digests import Hash
from raftd.base.stall_detection import record_progress
from raftd.blobs.ref import FRAME_BYTES, BlobCorrupt, BlobUnreadable
from raftd.errors import BlobNotFound


class Download:
    """Reads one blob. The whole file is verified before the first frame, and again while frames are read.

    The blob stays readable if it is evicted or removed in the meantime. Several threads can use a download.

    Args:
        file: the open, unbuffered file. ``close`` closes it.
        digest: the expected digest.
        damaged: called with the digest and the inode of the file if the blob is corrupt.
        unreadable: called with the digest and the error if a read fails.

    Raises:
        BlobCorrupt: the bytes have another digest.
        BlobUnreadable: the bytes cannot be read.
    """

    def __init__(
        self,
        file: BinaryIO,
        digest: str,
        on_corrupt: Callable[[str, int], None] = lambda *_: None,
        on_unreadable: Callable[[str, OSError], None] = lambda *_: None,
    ) -> None:
        self._file = file
        self._digest = digest
        self._on_corrupt = on_corrupt
        self._on_unreadable = on_unreadable
        self._lock = threading.Lock()
        self._hash = Hash()
        self._remaining_bytes = 0
        try:
            self._verify()
        except BaseException:
            self._file.close()
            raise

    def __del__(self) -> None:
        # A thread opens the download. If its caller is cancelled meanwhile, nothing else can close it.
        self._file.close()

    def _verify(self) -> None:
        hasher = Hash()
        try:
            while frame := self._file.read(FRAME_BYTES):
                hasher.update(frame)
                self._remaining_bytes += len(frame)
                record_progress()
            self._file.seek(0)
        except OSError as error:
            self._on_unreadable(self._digest, error)
            raise BlobUnreadable(self._digest) from error
        if hasher.digest() != self._digest:
            raise self._report_corrupt()

    def _report_corrupt(self) -> BlobCorrupt:
        self._on_corrupt(self._digest, os.fstat(self._file.fileno()).st_ino)
        return BlobCorrupt(self._digest)

    def read(self, size_bytes: int = FRAME_BYTES) -> bytes:
        """Return the next frame, or no bytes at the end. The last frame closes the file. Raises like the class."""
        with self._lock:
            if self._file.closed:
                return b""
            try:
                frame = self._file.read(min(size_bytes, self._remaining_bytes))
            except OSError as error:
                self._on_unreadable(self._digest, error)
                raise BlobUnreadable(self._digest) from error
            self._hash.update(frame)
            self._remaining_bytes -= len(frame)
            # Return the last frame only after the whole file was verified again.
            if not frame or not self._remaining_bytes:
                if self._hash.digest() != self._digest:
                    raise self._report_corrupt()
                self._file.close()
            return frame

    @property
    def closed(self) -> bool:
        """Whether the last frame was read, or ``close`` was called."""
        return self._file.closed

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def open_offline(path: Path, digest: str) -> Download | None:
    """Open a blob in the ``blobs`` directory of a node that is stopped, without changing anything there.

    Return None if there is no intact copy.
    """
    for folder in ("pinned", "cache", "quarantine"):
        try:
            return Download(FileIO(path / folder / digest, "rb"), digest)
        except (OSError, BlobNotFound):
            continue
    return None
