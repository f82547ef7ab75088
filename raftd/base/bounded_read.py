"""Read small files and other input that may be damaged or hostile: up to a size, and as a declared type.

Callers turn the two errors, ``OSError`` and ``ValueError``, into one that names the file and says what to do.
"""

import errno
import os
import tomllib
from pathlib import Path
from typing import BinaryIO, TypeVar

import msgspec

T = TypeVar("T")

MAX_BYTES = 16 * 1024 * 1024
MAX_TOML_BYTES = 256 * 1024
MAX_TOML_DOTS = 2000
"""For a key such as ``a.a.a``, ``tomllib`` needs memory that grows with the square of its length: 4 GB for 64 KB."""


def open_input(path: Path) -> BinaryIO:
    """Open a file for reading. A named pipe without a writer is empty, and does not block. Raises ``OSError``."""
    return open(path, "rb", opener=_open_without_waiting)


def _open_without_waiting(path: str, flags: int) -> int:
    descriptor = os.open(path, flags | os.O_NONBLOCK)
    os.set_blocking(descriptor, True)
    return descriptor


def read_small(path: Path) -> bytes:
    """Return the contents of a file. Raises ``OSError``, also if it has more than ``MAX_BYTES``."""
    with open_input(path) as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise OSError(errno.EFBIG, f"it has more than {MAX_BYTES >> 20} MiB", str(path))
    if not data and path.is_fifo():
        raise OSError(errno.ENODATA, "it is a pipe to which no program writes", str(path))
    return data


def decode(data: bytes, expected: type[T], *, toml: bool = False, strict: bool = True) -> T:
    """Return the value in a JSON or TOML text.

    Args:
        strict: whether to refuse numbers that are written as text.

    Raises:
        ValueError: the text is not valid, or has another type. The message is one short line.
    """
    try:
        if not toml:
            return msgspec.json.decode(data, type=expected, strict=strict)
        if len(data) > MAX_TOML_BYTES or data.count(b".") > MAX_TOML_DOTS:
            raise ValueError(f"it has more than {MAX_TOML_BYTES >> 10} KiB or {MAX_TOML_DOTS} dots")
        document = tomllib.loads(data.decode())
        repr(document)  # errors show wrong values, and Python cannot print a number with 5,000 digits
        return msgspec.convert(document, expected, strict=strict)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except (ValueError, msgspec.DecodeError) as error:
        raise ValueError("".join(filter(str.isprintable, str(error)[:200]))) from None
