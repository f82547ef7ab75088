"""Lets a download, which starts over after a failover, write to something that cannot be rewound, such as a pipe."""

from __future__ import annotations

from collections.abc import Callable

from raftd.base.digests import Hash


class Passthrough:
    """A write-only file that passes each offset to `write` once, however often it is rewound.

    Attributes:
        hash: that of the bytes passed on.
    """

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self.hash = Hash()
        self._write = write
        self._position = self._passed_bytes = 0

    def write(self, data: bytes) -> None:
        """Pass on the part of `data` that is new."""
        new_data = data[max(self._passed_bytes - self._position, 0) :]
        self._position += len(data)
        if new_data:
            self._passed_bytes = self._position
            self.hash.update(new_data)
            self._write(new_data)

    def tell(self) -> int:
        """Return the position in the current try."""
        return self._position

    def seek(self, position: int) -> None:
        """Rewind for another try."""
        self._position = position

    def truncate(self) -> None:
        """Do nothing: what was passed on cannot be taken back."""

    def seekable(self) -> bool:
        """Return False, for the same reason."""
        return False
