"""Reading a program's standard input before it is submitted."""

import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from pathlib import Path
from threading import Timer
from typing import IO, TextIO

from raftctl.base.failures import attach_filename
from raftctl.base.temp_files import temp_dir_errors
from raftctl.base.text import sanitize
from raftctl.cli import interrupts
from raftctl.cli.input_files import MAX_STREAM_BYTES, MIN_FREE_BYTES, iter_chunks, read_prefix
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.errors import CliError, UsageError
from raftd.base.paths import is_file
from raftd.spec.limits import MAX_PAYLOAD_BYTES

_NOTICE_DELAY_S = 2.0
_DRAIN_TIMEOUT_S = 1.0
_MAX_BLANK_BYTES = 1024


def may_be_shared(*, detach: bool) -> bool:
    """Return whether our stdin may be meant for other commands, as in a ``while read`` loop.

    A file is if another command has started to read it. A pipe does not reveal that, but a foreground program is
    expected to read it, and a background one is not.
    """
    return os.lseek(sys.stdin.fileno(), 0, os.SEEK_CUR) > 0 if is_regular_file(sys.stdin) else detach


def is_regular_file(stream: TextIO) -> bool:
    """Return whether a standard stream is redirected to a file."""
    try:
        return stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    except OSError:  # closed, or an in-memory stream
        return False


def read_blank_input(options: GlobalOptions) -> bytes:
    """Return our stdin if it is empty, as under cron, or only the blank end of a script that a shell reads from it.

    Raises:
        UsageError: it has other data.
    """
    data = b""
    with _explain_wait(options, "standard input"), attach_filename(Path("-")):
        for chunk in iter_chunks(sys.stdin.buffer, options.explicit_timeout_s):
            data += chunk
            if data.strip() or len(data) > _MAX_BLANK_BYTES:
                break
        else:
            return data
    # Drain it to end the loop. Otherwise the loop would submit only its last line, and succeed.
    with suppress(CliError):
        read_prefix(iter_chunks(sys.stdin.buffer, _DRAIN_TIMEOUT_S), MAX_STREAM_BYTES)
    raise UsageError(
        "standard input has data that may not be meant for the program",
        "--stdin - to send it; in a `while read` loop, add </dev/null",
    )


@contextmanager
def spool_stdin(options: GlobalOptions, name: str) -> Iterator[bytes | Path]:
    """Yield the task's stdin as bytes, or as a path if it exceeds `MAX_PAYLOAD_BYTES`.

    `name` is a file, a pipe, or ``-`` for raftctl's own stdin.
    """
    path = Path(name)
    if name != "-" and is_file(path) and path.stat().st_size > MAX_PAYLOAD_BYTES:
        yield path
        return
    label = "standard input" if name == "-" else sanitize(name)
    with temp_dir_errors(), ExitStack() as cleanup:
        with _explain_wait(options, label), interrupts.interruptible(), attach_filename(path):
            stream = sys.stdin.buffer if name == "-" else cleanup.enter_context(path.open("rb"))
            chunks = iter_chunks(stream, options.explicit_timeout_s)
            payload, spool = read_prefix(chunks, MAX_PAYLOAD_BYTES), None
            if len(payload) > MAX_PAYLOAD_BYTES:
                spool = cleanup.enter_context(tempfile.NamedTemporaryFile(prefix="raftctl-"))
                is_device = stat.S_ISCHR(os.fstat(stream.fileno()).st_mode)
                _copy_stream(chain([payload], chunks), spool, label, is_device=is_device)
        yield payload if spool is None else Path(spool.name)


@contextmanager
def _explain_wait(options: GlobalOptions, label: str) -> Iterator[None]:
    """Explain a long wait for EOF: the program may not need any input."""
    text = f"waiting for EOF on {label}; if the program needs no input: </dev/null"
    notice = Timer(_NOTICE_DELAY_S, notify, (options, text))
    try:
        notice.start()
        yield
    finally:
        notice.cancel()


def _copy_stream(source: Iterable[bytes], target: IO[bytes], label: str, *, is_device: bool) -> None:
    """Copy a stream without letting an endless one, such as ``/dev/zero`` or ``yes``, fill the disk.

    Raises:
        UsageError: a device produced more than `MAX_STREAM_BYTES`, or the disk is nearly full.
    """
    for data in source:
        target.write(data)
        if is_device and target.tell() > MAX_STREAM_BYTES:
            raise UsageError(f"{label} exceeds {MAX_STREAM_BYTES >> 20} MiB", "write it to a file first")
        if shutil.disk_usage(target.name).free < MIN_FREE_BYTES:
            raise UsageError(
                f"the disk is nearly full after {target.tell() >> 20} MiB of {label}",
                "set TMPDIR to a directory on a larger disk",
            )
    target.flush()
