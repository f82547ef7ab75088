"""Verified reads of blob files. This module blocks on disk I/O; ``local`` is the async interface."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from io import FileIO
from pathlib import Path
from typing import BinaryIO, Self

from raftd.base.digests import Hash
from raftd.base.stall_detection import record_progress
from raftd.blobs.ref import FRAME_BYTES, BlobCorrupt, ReplicaUnreadable

VERIFY_STEP_BYTES = 8 * 1024 * 1024
"""How much of a file is verified per thread handoff."""


class Download:
    """Streams a blob file, verifying it in full up front and again while it is read. Thread-safe.

    Call ``verify_step`` until it returns True, and then ``read``. The blob remains readable if it is evicted or deleted
    in the meantime.

    Args:
        file: an open, unbuffered file, which the download takes ownership of.
        digest: the expected digest.
        on_corrupt: called with the digest and the file's inode on a digest mismatch.
        on_unreadable: called with the digest and the error if a read fails.

    Attributes:
        size_bytes: how much has been verified.
    """

    def __init__(
        self,
        file: BinaryIO,
        digest: str,
        on_corrupt: Callable[[str, int], None] = lambda *_: None,
        on_unreadable: Callable[[str, OSError], None] = lambda *_: None,
    ) -> None:
        self._file = file
        self.digest = digest
        self._on_corrupt = on_corrupt
        self._on_unreadable = on_unreadable
        self._lock = threading.Lock()
        self._hash = Hash()
        self._remaining_bytes = 0
        self.size_bytes = 0

    def __del__(self) -> None:
        # Downloads are opened in a thread. If the awaiting caller is cancelled, nobody else can close the file.
        self._file.close()

    def verify_step(self) -> bool:
        """Verify the next part of the file, and return whether it was the last. An error closes the file.

        Raises:
            BlobCorrupt: the file does not match the digest.
            ReplicaUnreadable: the file cannot be read.
        """
        with self._lock:
            if self._file.closed:  # the caller was cancelled before this thread ran
                return False
            try:
                while frame := self._file.read(FRAME_BYTES):
                    self._hash.update(frame)
                    self.size_bytes += len(frame)
                    record_progress()
                    if self.size_bytes % VERIFY_STEP_BYTES < len(frame):
                        return False
                self._file.seek(0)
            except OSError as error:
                with self._file:
                    self._on_unreadable(self.digest, error)
                raise ReplicaUnreadable(self.digest) from error
            if self._hash.digest() != self.digest:
                with self._file:
                    raise self._report_corrupt()
            self._hash, self._remaining_bytes = Hash(), self.size_bytes
            return True

    def _report_corrupt(self) -> BlobCorrupt:
        self._on_corrupt(self.digest, os.fstat(self._file.fileno()).st_ino)
        return BlobCorrupt(self.digest)

    def read(self, size_bytes: int = FRAME_BYTES) -> bytes:
        """Return the next frame, or ``b""`` at EOF. The last frame closes the file. Raises like ``verify_step``."""
        with self._lock:
            if self._file.closed:
                return b""
            try:
                frame = self._file.read(min(size_bytes, self._remaining_bytes))
            except OSError as error:
                self._on_unreadable(self.digest, error)
                raise ReplicaUnreadable(self.digest) from error
            self._hash.update(frame)
            self._remaining_bytes -= len(frame)
            # Withhold the last frame until the digest has been verified again.
            if not frame or not self._remaining_bytes:
                if self._hash.digest() != self.digest:
                    raise self._report_corrupt()
                self._file.close()
            return frame

    @property
    def closed(self) -> bool:
        """Whether the last frame has been read or ``close`` has been called."""
        return self._file.closed

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._file.close()

    def try_close(self) -> bool:
        """Close the file without blocking, unless a thread is reading it. Return whether it is closed."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            self._file.close()
        finally:
            self._lock.release()
        return True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def open_offline(path: Path, digest: str) -> Download | None:
    """Open a blob read-only in a stopped node's ``blobs`` directory. Return None if there is no intact file."""
    for subdir in ("pinned", "cache"):
        try:
            download = Download(FileIO(path / subdir / digest, "rb"), digest)
            while not download.verify_step():
                pass
        except (OSError, BlobCorrupt, ReplicaUnreadable):
            continue
        return download
    return None
