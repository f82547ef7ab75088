"""Replace a file completely or not at all: write a new one beside it, then rename that.

The files of a node's log and identity use ``raftd.storage.identity.replace_file`` instead. It goes through
``raftd.base.filesystem``, which waits if no descriptor is free, and which tests can crash at every step.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BufferedRandom
from pathlib import Path


@contextmanager
def replacing(
    path: Path, *, private: bool = False, executable: bool = False, durable: bool = False
) -> Iterator[BufferedRandom]:
    """Open a new file that gets this name at the end of the ``with`` block. After an error it is deleted.

    Args:
        private: whether only the owner can read the file. Otherwise the umask decides, and others get no rights
            that they did not have for the old file.
        durable: whether to wait until the file and its name would survive a loss of power.

    Raises:
        OSError: it names ``path``. Otherwise the error of a write would not say which disk is full.
    """
    partial = path.with_name(f".{path.name[:50]}.{os.urandom(4).hex()}.part")  # a name has 255 bytes
    mode = 0o600 if private else 0o777 if executable else 0o666
    with suppress(OSError):  # usually there is no old file
        mode &= path.stat().st_mode | 0o700
    try:
        with open(partial, "x+b", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            if durable:
                file.flush()
                os.fsync(file.fileno())
        partial.replace(path)
        if durable:
            directory = os.open(path.parent, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)
    except BaseException as error:
        with suppress(OSError):  # it may not exist, and the first error matters more
            partial.unlink()
        if isinstance(error, OSError) and error.filename in (None, str(partial)):
            error.filename = str(path)
        raise
