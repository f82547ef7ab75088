"""Heuristics that detect a program invocation in a command line, so that errors can suggest ``raftctl run``."""

import contextlib
import os
import re
import shlex
import shutil
from collections.abc import Sequence

_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_SHELL_SYNTAX = re.compile(r"[|&;<>$`*?~\n]|^\w+=")
"""Matches syntax that requires a shell, such as a pipe."""


def is_assignment(arg: str) -> bool:
    """Return whether `arg` is a shell variable assignment, as in ``SEED=1 python train.py``."""
    return _ASSIGNMENT.match(arg) is not None


def looks_unsplit(arg: str) -> bool:
    """Return whether `arg` contains whitespace but is not an existing path."""
    # Lenient: only selects a hint.
    return any(map(str.isspace, arg)) and not os.path.exists(arg)


def is_command_line(arg: str) -> bool:
    """Return whether `arg` is an entire command line that was quoted as one argument."""
    return looks_unsplit(arg) and bool(guess_argv([arg]))


def is_script(kind: str, *args: str) -> bool:
    """Return whether a script is being passed to the ``python`` kind, which only calls functions."""
    if args[:1] == ("--",):
        args = args[1:]
    return kind == "python" and bool(args) and args[0].endswith(".py")


def guess_argv(argv: Sequence[str]) -> list[str]:
    """Guess the intended arguments for ``raftctl run``, or return an empty list if no local program matches.

    For example, both ``train.py`` and the quoted ``'python train.py'`` become ``python train.py``.
    """
    program, *arguments = argv or [""]
    # Lenient: only selects a hint.
    if any(map(str.isspace, program)) and not os.path.isfile(program):
        if _SHELL_SYNTAX.search(program):
            return [" ".join((program, *map(shlex.quote, arguments)))]  # `run` passes this to a shell
        try:
            tokens = shlex.split(program)
        except ValueError:  # unterminated quote
            return []
        # shlex does not split at no-break spaces.
        return [] if tokens == [program] else guess_argv([*tokens, *arguments])
    if program.endswith(".py"):
        return ["python", program, *arguments]
    if program and shutil.which(program):
        return list(argv)
    # Lenient: only selects a hint.
    if os.path.isfile(program) and os.access(program, os.X_OK):
        return [f"./{program}", *arguments]
    if program.endswith(".sh"):
        return ["bash" if _has_bash_shebang(program) else "sh", program, *arguments]
    return []


def _has_bash_shebang(path: str) -> bool:
    """Return whether a script is readable and has a bash shebang."""
    with contextlib.suppress(OSError):
        # Lenient: only selects a hint.
        if os.path.isfile(path):  # opening a named pipe would block
            with open(path, "rb") as script:
                return re.match(rb"#!.*\bbash\b", script.readline(256)) is not None
    return False
