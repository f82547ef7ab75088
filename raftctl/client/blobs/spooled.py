"""A blob that is too large for memory, but is uploaded like one that is not."""

from __future__ import annotations

import io
import os
import weakref
from typing import IO, Any, BinaryIO, TypeAlias


class SpooledBlob:
    """The contents of a temporary file. It takes its own descriptor, which is closed with this object.

    Attributes:
        position: how far its last upload has read.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self.position = 0
        self._fd = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._fd).atexit = False

    def __len__(self) -> int:
        return os.fstat(self._fd).st_size

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """Read a range. Thread-safe."""
        data = os.pread(self._fd, size_bytes, offset)
        self.position = offset + len(data)
        return data


BlobData: TypeAlias = bytes | SpooledBlob


def open_data(data: BlobData) -> BinaryIO:
    """Return a reader with its own position, because several clients may upload one blob concurrently."""
    return io.BytesIO(data) if isinstance(data, bytes) else io.BufferedReader(_Reader(data))


class _Reader(io.RawIOBase):
    def __init__(self, blob: SpooledBlob) -> None:
        self._blob, self._offset = blob, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._offset = offset + (0, self._offset, len(self._blob))[whence]
        return self._offset

    def readinto(self, buffer: Any) -> int:
        data = self._blob.read_at(self._offset, len(buffer))
        buffer[: len(data)] = data
        self._offset += len(data)
        return len(data)
