"""The cluster node: a Raft peer, scheduler and executor in one process, with a gRPC API."""

import sys

# Keep the form of this line: running nodes, including older ones, look for it to detect a new installation.
__version__ = "3.0.0"

# Every command and the SDK import this package before any module that Windows lacks.
if sys.platform == "win32":
    from ntpath import basename

    _MESSAGE = "raft-scheduler does not run on Windows: install it inside WSL 2 (wsl --install)"
    # While `python -m` imports a package, only `orig_argv` has the module's name.
    _program = sys.orig_argv[-len(sys.argv)] if sys.argv[0] == "-m" else basename(sys.argv[0])
    if _program.partition(".")[0].lower() in ("raftctl", "raftd"):
        sys.exit(f"error: {_MESSAGE}")
    raise ImportError(_MESSAGE)
