"""Makes ``linecache`` return the submitted source of a file, which may have been edited since, or be missing here."""

import io
import linecache
import os
from contextlib import suppress
from importlib.util import decode_source

_submitted: dict[str, list[str]] = {}  # by normalized path


def record(file: str, source: bytes) -> None:
    """Use this source for a file from now on."""
    with suppress(SyntaxError, UnicodeDecodeError):  # not source code: the main file can be a .pyc
        _submitted[os.path.normpath(file)] = io.StringIO(decode_source(source)).readlines()
        load(file)


def load(file: str) -> str:
    """Return the source that ``linecache`` now has for a ``co_filename``: the submitted one, or else the file's."""
    if lines := _submitted.get(os.path.normpath(file)):
        linecache.cache[file] = 0, None, lines, file  # an entry without a modification time never expires
    return "".join(linecache.getlines(file))
