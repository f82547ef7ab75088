"""Dashboard recordings: the timestamped messages from `feed`, compressed with gzip."""

from __future__ import annotations

import gzip
import zlib
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from pathlib import Path
from typing import BinaryIO

import msgspec

from raftctl.base.hints import prog
from raftctl.errors import CliError, attach_filename
from raftd.base.bounded_read import decode, open_input

GZIP_LEVEL = 6
"""Higher levels are much slower on a large history and save little space."""

MAX_MESSAGE_BYTES = 128 * 1024 * 1024
MAX_TOTAL_BYTES = 1024 * 1024 * 1024
MAX_MESSAGES = 2_000_000
"""Decompression limits: a file can expand a thousandfold, and the browser holds all of it in memory."""


class _Message(msgspec.Struct):
    """The fields that identify a recording. Only messages of type ``everything`` have `columns`."""

    type: str
    now: int
    columns: tuple[str, ...] = ()


async def write_messages(messages: AsyncGenerator[bytes, None], file: BinaryIO) -> None:
    """Write messages until cancelled. Each is flushed, so the file stays readable even if the process is killed."""
    with gzip.GzipFile(fileobj=file, mode="wb", compresslevel=GZIP_LEVEL) as compressed:
        async with aclosing(messages):
            async for message in messages:
                compressed.write(message)
                compressed.flush()


def read_messages(path: Path, warn: Callable[[str], None] = lambda _: None) -> Iterator[bytes]:
    """Yield a recording's messages as JSON lines, calling `warn` if it is truncated.

    Raises:
        CliError: the file is not a recording, is corrupt, or is too large or too old.
    """
    count = total_bytes = 0
    with attach_filename(path), open_input(path) as compressed, gzip.open(compressed) as file:
        try:
            while line := file.readline(MAX_MESSAGE_BYTES):
                total_bytes += len(line)
                if len(line) == MAX_MESSAGE_BYTES or total_bytes > MAX_TOTAL_BYTES or count == MAX_MESSAGES:
                    raise CliError(f"{path} is too large to replay", f"{prog()} record FILE --for 1h")
                message = decode(line, _Message)
                if message.type != "everything" and not count:
                    break
                if "ended" in message.columns:  # renamed in 1.0, along with other keys that the page reads
                    raise CliError(
                        f"{path} is too old: it requires version 0.5.0", "replay it with that version"
                    )
                count += 1
                yield line
        except EOFError:
            if count:
                warn(f"warning: {path} is incomplete: still being recorded, truncated or corrupt")
        except (ValueError, zlib.error, gzip.BadGzipFile) as error:
            if count:
                raise CliError(f"{path} is corrupt: {error}", "copy the file again") from None
    if not count:
        raise CliError(f"{path} is not a recording", f"{prog()} record FILE")
