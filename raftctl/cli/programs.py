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


def is_assignment(word: str) -> bool:
    """Return whether a shell would set a variable, as in ``SEED=1 python train.py``."""
    return _ASSIGNMENT.match(word) is not None


def looks_unsplit(word: str) -> bool:
    """Return whether one argument contains blanks, and is not the name of a file."""
    return any(map(str.isspace, word)) and not os.path.exists(word)


def is_command_line(word: str) -> bool:
    """Return whether a word is a program with its arguments, because the user has put all of it into quotes."""
    return looks_unsplit(word) and bool(guess_argv([word]))


def is_script(kind: str, *args: str) -> bool:
    """Return whether a task of the kind ``python`` would get a script. This kind only calls functions."""
    return kind == "python" and any(word.endswith(".py") for word in args[args[:1] == ("--",) :][:1])


def guess_argv(words: Sequence[str]) -> list[str]:
    """Return what to type after ``raftctl run``: ``python train.py`` for ``train.py``, or for both in quotes.

    Return an empty list if this machine has no such program.
    """
    first, *arguments = words or [""]
    if any(map(str.isspace, first)) and not os.path.isfile(first):
        if _SHELL_SYNTAX.search(first):
            return [" ".join((first, *map(shlex.quote, arguments)))]  # `run` passes one such word to a shell
        try:
            split = shlex.split(first)
        except ValueError:  # a quote is missing
            return []
        return [] if split == [first] else guess_argv([*split, *arguments])  # a no-break space does not split
    if first.endswith(".py"):
        return ["python", first, *arguments]
    if first and shutil.which(first):
        return list(words)
    if os.path.isfile(first) and os.access(first, os.X_OK):
        return [f"./{first}", *arguments]
    if first.endswith(".sh"):
        return ["bash" if _is_for_bash(first) else "sh", first, *arguments]
    return []


def _is_for_bash(path: str) -> bool:
    """Return whether the first line of a script names bash. False if it cannot be read."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path):  # opening a named pipe would block
            with open(path, "rb") as script:
                return re.match(rb"#!.*\bbash\b", script.readline(256)) is not None
    return False
