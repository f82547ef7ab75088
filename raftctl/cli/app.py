"""The entry point of the ``raftctl`` command: signals, standard streams and the exit of the process.

The import of typer and the commands takes long enough for a user to press Ctrl-C. So ``main`` first makes sure that
Ctrl-C ends the process without a traceback, and imports them afterwards.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from io import TextIOWrapper


def main() -> None:
    """Run the command line of this process and exit."""
    if sys.argv[1:2] == ["__complete"]:
        from raftctl.cli import completion

        completion.main(sys.argv[2:])
    handles_sigint = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if handles_sigint:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the process without a traceback
    # Each import creates many objects, so that Python would search for garbage a hundred times before a command begins.
    gc.set_threshold(100_000)
    from raftctl.cli import dispatch, interrupts
    from raftd.errors import ExitCode

    _prepare_streams()
    try:
        if handles_sigint:
            interrupts.install()
        code = dispatch.run(sys.argv[1:])
    except KeyboardInterrupt:  # `dispatch.run` does not catch it during its first and last statements
        code = ExitCode.INTERRUPTED
    if handles_sigint:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # the command has ended: Ctrl-C just ends the process
        if code == ExitCode.INTERRUPTED and sys.stderr.isatty():
            # Die from the signal, as other programs do. Otherwise, Ctrl-C would not end a loop in the user's shell. The
            # shell shows the same exit status.
            signal.raise_signal(signal.SIGINT)
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except OSError:
        if code != ExitCode.INTERRUPTED:
            sys.exit(code)  # Python reports the error, and exits with code 120
    # Skip Python's normal exit: it takes up to 0.1 s, and it can crash after Ctrl-C has interrupted an import or a gRPC
    # call.
    os._exit(code)


def _prepare_streams() -> None:
    """Replace closed standard streams, and let stdout and stderr accept every character."""
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:  # closed by the caller: drop the output, and run the command
            devnull = os.open(os.devnull, os.O_RDWR)
            setattr(sys, name, os.fdopen(devnull, "r" if name == "stdin" else "w", encoding="utf-8"))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # print ? if the encoding lacks a character
