"""Runs a command in a model of macOS, on Linux: ``python -m tests.support.macos scripts/demo``.

``macos_site/sitecustomize.py`` is the model. It applies to every Python process that inherits PYTHONPATH, and needs no
privileges. Native code and other programs still see Linux. A failure in the model is strong evidence of a bug, but a
pass proves only that our fallback code runs.
"""

import os
import resource
import signal
import sys
from pathlib import Path

IN_MODEL = (sys.executable, "-P", __file__)
"""The prefix that runs a command in the model."""

_DEFAULT_OPEN_FILES = 256


def main(command: list[str]) -> None:
    """Replace this process with the command."""
    if not command:
        sys.exit("usage: python -m tests.support.macos COMMAND...")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (_DEFAULT_OPEN_FILES, hard))
    entries = (str(Path(__file__).with_name("macos_site")), os.environ.get("PYTHONPATH"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, entries))
    os.environ["GRPC_POLL_STRATEGY"] = "poll"  # instead of epoll
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, which the command would inherit
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(sys.argv[1:])
