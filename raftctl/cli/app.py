"""The ``raftctl`` entry point: signal handling, standard streams and process exit.

Importing typer and the commands is slow enough to be interrupted, so ``main`` defers those imports until Ctrl-C can no
longer cause a traceback.

Function-level imports are the only startup optimization. Lazy proxies for standard library or gRPC modules could break
with any update.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from io import TextIOWrapper


def main() -> None:
    """Run the command in ``sys.argv`` and exit."""
    if sys.argv[1:2] == ["__complete"]:
        from raftctl.cli import completion

        completion.main(sys.argv[2:])
    handles_sigint = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if handles_sigint:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # terminate without a traceback
    # Imports allocate enough objects to trigger about a hundred garbage collections at the default threshold.
    gc.set_threshold(100_000)
    from raftctl.cli import dispatch, interrupts
    from raftd.errors import ExitCode

    _prepare_streams()
    try:
        if handles_sigint:
            interrupts.install()
        code = dispatch.run(sys.argv[1:])
    except KeyboardInterrupt:  # raised just outside the try block in `dispatch.run`
        code = ExitCode.INTERRUPTED
    if handles_sigint:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # nothing is left to clean up
        if code == ExitCode.INTERRUPTED and sys.stderr.isatty():
            # Re-raise the signal so that Ctrl-C also breaks an enclosing shell loop. The shell reports the same exit
            # status.
            signal.raise_signal(signal.SIGINT)
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except OSError:
        if code != ExitCode.INTERRUPTED:
            sys.exit(code)  # Python reports the error and exits with code 120
    # Skip interpreter shutdown: it takes up to 0.1 s, and can crash if Ctrl-C interrupted an import or an RPC.
    os._exit(code)


def _prepare_streams() -> None:
    """Reopen closed standard streams on the null device, and make output tolerate encoding errors."""
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:  # closed by the parent process
            devnull = os.open(os.devnull, os.O_RDWR)
            setattr(sys, name, os.fdopen(devnull, "r" if name == "stdin" else "w", encoding="utf-8"))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # print ? for unencodable characters
