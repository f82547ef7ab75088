"""Temporary files whose disk-full errors point to ``$TMPDIR``, which is often much smaller than other disks."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryFile, gettempdir
from typing import BinaryIO

from raftctl.base.failures import is_disk_full


@contextmanager
def temp_dir_errors(name: str = "") -> Iterator[None]:
    """Attribute a disk-full error to the temporary directory. The block must not write anywhere else.

    Args:
        name: the file or directory whose contents the block writes.
    """
    try:
        yield
    except OSError as error:
        if error.errno and is_disk_full(error):
            error.filename = gettempdir()
            purpose = f" for {name}" if name else ""
            error.strerror = f"{os.strerror(error.errno)}{purpose} (set TMPDIR to use another directory)"
        raise


@contextmanager
def open_temp_file(name: str = "") -> Iterator[BinaryIO]:
    """Yield an anonymous file, which cannot leak if this process is killed. Write to it under `temp_dir_errors`."""
    with temp_dir_errors(name):
        file = TemporaryFile()  # noqa: SIM115  # closed below
    try:
        yield file
    finally:
        with temp_dir_errors(name):  # closing retries a failed flush
            file.close()
