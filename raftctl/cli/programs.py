"""Heuristics that detect a program invocation in a command line, so that errors can suggest ``raftctl run``."""

import os
import re
import shutil

_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")


def is_assignment(arg: str) -> bool:
    """Return whether `arg` is a shell variable assignment, as in ``SEED=1 python train.py``."""
    return _ASSIGNMENT.match(arg) is not None


def looks_unsplit(arg: str) -> bool:
    """Return whether `arg` contains whitespace but is not an existing path."""
    # Lenient: only selects a hint.
    return any(map(str.isspace, arg)) and not os.path.exists(arg)


def is_script(kind: str, *args: str) -> bool:
    """Return whether a script is being passed to the ``python`` kind, which only calls functions."""
    if args[:1] == ("--",):
        args = args[1:]
    return kind == "python" and bool(args) and args[0].endswith(".py")


def looks_like_program(kind: str) -> bool:
    """Return whether an unknown task kind is probably a program, a script or a command line."""
    return bool(re.search(r"[\s/]|\.(py|sh)$", kind) or shutil.which(kind))
