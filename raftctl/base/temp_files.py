"""Temporary files whose disk-full errors point to ``$TMPDIR``, which is often much smaller than other disks."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryFile, gettempdir
from typing import BinaryIO

from raftctl.base.failures import is_disk_full


@contextmanager
def temp_dir_errors() -> Iterator[None]:
    """Attribute a disk-full error to the temporary directory. The block must not write anywhere else."""
    try:
        yield
    except OSError as error:
        if error.errno and is_disk_full(error):
            error.filename = gettempdir()
            error.strerror = f"{os.strerror(error.errno)} (set TMPDIR to use another directory)"
        raise


@contextmanager
def open_temp_file() -> Iterator[BinaryIO]:
    """Yield an anonymous file, which cannot leak if this process is killed. Write to it under `temp_dir_errors`."""
    with temp_dir_errors():
        file = TemporaryFile()  # noqa: SIM115  # closed below
    try:
        yield file
    finally:
        with temp_dir_errors():  # closing retries a failed flush
            file.close()
