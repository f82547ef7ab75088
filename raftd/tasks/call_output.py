"""Forwarding of a call's stdout, stderr and log records to the submitting program.

Like warnings (`call_warnings`), they travel as a prefix of the pickled result. The interpreter collects the log records
(`call_logging`); raftd, which reads the pipes, adds the streams. A silent call has no prefix.
"""

from __future__ import annotations

import pickle
import sys
import zlib

from msgspec import Struct, msgpack

MAX_STREAM_BYTES = 256 * 1024
MAX_ECHOES = 5_000
_ECHO_PREFIX_BYTES = 200

MARK = pickle.PROTO + b"\x05" + pickle.NEWTRUE + pickle.POP + pickle.BINBYTES
"""The prefix of a result with output. It differs from ``call_warnings.MARK``, which may follow."""


class CallOutput(Struct, array_like=True):
    """The forwarded output of one task.

    Attributes:
        records: the attributes of each log record, as JSON lines.
        echoes: the parts of stderr that the caller must skip, as (first bytes, length, CRC-32). See `mark_echo`.
        streams: stdout and stderr, as (first bytes, length).
    """

    records: bytearray = bytearray()
    echoes: list[tuple[bytes, int, int]] = []
    streams: list[tuple[bytes, int]] = []


active: list[CallOutput] = []
"""Holds the running task's output if its caller asked for it. The interpreter moves it to the report."""


def mark_echo(text: str) -> None:
    """Mark stderr text that is only for ``raftctl logs``: the caller gets it as a warning, record or exception."""
    for output in active:
        if len(output.echoes) < MAX_ECHOES:
            data = text.encode(getattr(sys.__stderr__, "encoding", "utf-8"), "backslashreplace")
            output.echoes.append((data[:_ECHO_PREFIX_BYTES], len(data), zlib.crc32(data)))


def encode(output: CallOutput) -> bytes:
    """Return the result prefix. Compression usually keeps a chunk's result small enough to be stored inline."""
    data = zlib.compress(msgpack.encode(output), level=1)
    return b"".join((MARK, len(data).to_bytes(4, "little"), data, pickle.POP))


def split(result: bytes) -> tuple[CallOutput, bytes]:
    """Split a result that starts with `MARK` into its output and the rest."""
    start = len(MARK) + 4
    end = start + int.from_bytes(result[len(MARK) : start], "little")
    return msgpack.decode(zlib.decompress(result[start:end]), type=CallOutput), result[end + 1 :]
