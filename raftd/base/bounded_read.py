"""Size-limited reading and typed decoding of small inputs that may be corrupt or hostile.

Callers wrap ``OSError`` and ``ValueError`` in an error that names the file and gives a hint.
"""

import errno
import os
import tomllib
from pathlib import Path
from typing import BinaryIO, TypeVar

import msgspec

from raftd.base.text_files import decode_text, validate_text

T = TypeVar("T")

MAX_BYTES = 16 * 1024 * 1024
MAX_TOML_BYTES = 256 * 1024
MAX_TOML_DOTS = 2000
"""``tomllib`` needs quadratic memory for dotted keys such as ``a.a.a``: 4 GB for a 64 KB key."""


def open_input(path: Path) -> BinaryIO:
    """Open a file for reading. A FIFO without a writer reads as empty instead of blocking. Raises ``OSError``."""
    return open(path, "rb", opener=_open_nonblocking)


def _open_nonblocking(path: str, flags: int) -> int:
    descriptor = os.open(path, flags | os.O_NONBLOCK)
    os.set_blocking(descriptor, True)
    return descriptor


def read_small(path: Path) -> bytes:
    """Return a file's contents. Raises ``OSError`` if it is unreadable or exceeds ``MAX_BYTES``."""
    with open_input(path) as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise OSError(errno.EFBIG, f"file exceeds {MAX_BYTES >> 20} MiB", str(path))
    if not data and path.is_fifo():
        raise OSError(errno.ENODATA, "pipe has no writer", str(path))
    return data


def decode(data: bytes, expected: type[T], *, toml: bool = False, strict: bool = True) -> T:
    """Decode JSON or TOML as the ``expected`` type.

    Args:
        strict: whether to reject numbers given as strings.

    Raises:
        ValueError: the input is malformed or has the wrong type. The message is one short line.
    """
    try:
        if not toml:
            return msgspec.json.decode(data, type=expected, strict=strict)
        if len(data) > MAX_TOML_BYTES or data.count(b".") > MAX_TOML_DOTS:
            raise ValueError(f"file exceeds {MAX_TOML_BYTES >> 10} KiB or {MAX_TOML_DOTS} dots")
        document = tomllib.loads(validate_text(decode_text(data)))
        repr(document)  # fail early: errors quote values, and Python cannot print a 5,000-digit integer
        return msgspec.convert(document, expected, strict=strict)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    except ValueError as error:
        raise ValueError("".join(filter(str.isprintable, str(error)[:200]))) from None
