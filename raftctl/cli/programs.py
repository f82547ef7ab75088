"""Recognizes programs in a command line, so that an error can suggest ``raftctl run``."""

import contextlib
import os
import re
import shlex
import shutil
from collections.abc import Sequence

_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_SHELL_SYNTAX = re.compile(r"[|&;<>$`*?~\n]|^\w+=")
"""Finds text that only a shell understands, such as a pipe."""


def is_assignment(arg: str) -> bool:
    """Return whether a shell would set a variable, as in ``SEED=1 python train.py``."""
    return _ASSIGNMENT.match(arg) is not None


def looks_unsplit(arg: str) -> bool:
    """Return whether one argument contains blanks, and is not the name of a file."""
    return any(map(str.isspace, arg)) and not os.path.exists(arg)


def is_command_line(arg: str) -> bool:
    """Return whether a word is a program with its arguments, because the user has put all of it into quotes."""
    return looks_unsplit(arg) and bool(guess_argv([arg]))


def is_script(kind: str, *args: str) -> bool:
    """Return whether a task of the kind ``python`` would get a script. This kind only calls functions."""
    return kind == "python" and any(arg.endswith(".py") for arg in args[args[:1] == ("--",) :][:1])


def guess_argv(argv: Sequence[str]) -> list[str]:
    """Return what to type after ``raftctl run``: ``python train.py`` for ``train.py``, or for both in quotes.

    Return an empty list if this machine has no such program.
    """
    program, *arguments = argv or [""]
    if any(map(str.isspace, program)) and not os.path.isfile(program):
        if _SHELL_SYNTAX.search(program):
            return [
                " ".join((program, *map(shlex.quote, arguments)))
            ]  # `run` passes one such word to a shell
        try:
            tokens = shlex.split(program)
        except ValueError:  # a quote is missing
            return []
        return (
            [] if tokens == [program] else guess_argv([*tokens, *arguments])
        )  # a no-break space does not split
    if program.endswith(".py"):
        return ["python", program, *arguments]
    if program and shutil.which(program):
        return list(argv)
    if os.path.isfile(program) and os.access(program, os.X_OK):
        return [f"./{program}", *arguments]
    if program.endswith(".sh"):
        return ["bash" if _has_bash_shebang(program) else "sh", program, *arguments]
    return []


def _has_bash_shebang(path: str) -> bool:
    """Return whether the first line of a script names bash. False if it cannot be read."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path):  # opening a named pipe would block
            with open(path, "rb") as script:
                return re.match(rb"#!.*\bbash\b", script.readline(256)) is not None
    return False
