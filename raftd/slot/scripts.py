"""Which shell runs a command line; why a program cannot be executed, and what to type to change that.

The kernel only says that a file does not exist, that there is no permission, or that the format is unknown. Usually the
file is a script that was written on another system.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence

SHELLS = ("sh", "bash", "dash", "ksh", "zsh")
"""A shell that reads a script needs neither ``#!`` nor permission to execute it, but the right line ends."""

_USER_SHELLS = {"bash": "--norc", "zsh": "--no-rcs"}
"""The shells that can replace sh. With these options, they skip the user's files, which could change ``PATH``."""

UTF_8_BOM, UTF_16_BOMS = b"\xef\xbb\xbf", (b"\xff\xfe", b"\xfe\xff")

DOS2UNIX = r"perl -pi -e 's/^\xEF\xBB\xBF|\r$//g'"
"""Removes a byte order mark and the line ends of Windows from a file, on Linux and macOS. Their ``sed`` differ."""

_HEADER_BYTES = 256
"""The kernel reads this many bytes of a file to find out how to execute it."""


def with_shell(argv: Sequence[str], shell: str, path: str) -> Sequence[str]:
    """Replace ``sh`` in a command that ends with ``sh -c LINE``, if this node has the user's shell and it can do that.

    Args:
        shell: the path of the shell on the user's machine. On this machine, it may be in another directory.
        path: the directories in which the system looks for programs.
    """
    name = os.path.basename(shell)
    if name in _USER_SHELLS and tuple(argv[-3:-1]) == ("sh", "-c"):
        for file in (_which(shell, "/", path), _which(name, "/", path)):
            if os.path.isfile(file) and os.access(file, os.X_OK):
                return (*argv[:-3], file, _USER_SHELLS[name], *argv[-2:])
    return argv


def describe_exec_error(error: OSError, argv: Sequence[str], directory: str, path: str) -> str:
    """Return why the system has refused to start a program.

    Args:
        error: the error of the system.
        argv: the program and its arguments.
        directory: the working directory of the program.
        path: the value of ``PATH``: the directories in which the system looks for programs.
    """
    program = argv[0]
    if not os.path.isdir(directory):
        return f"the directory {directory!r} does not exist any more"
    if problem := diagnose_script(argv, directory, path):
        return problem
    if not isinstance(error, FileNotFoundError):
        return f"{program!r} cannot be executed on this node: {error.strerror}"
    if "/" not in program and os.path.isfile(os.path.join(directory, program)):
        hint = (
            diagnose_script([f"./{program}"], directory, path)
            or f"for the file in this directory: ./{program}"
        )
        return f"no program {program!r} on this node; {hint}"
    return f"no program {program!r} on this node"


def exec_error_status(error: OSError) -> int:
    """Return the exit status that a shell has if the system refuses to start a program with this error."""
    return 127 if isinstance(error, FileNotFoundError) else 126


def diagnose_script(argv: Sequence[str], directory: str, path: str) -> str:
    """Return what is wrong with the file of a program, and what to type; an empty string if nothing is found.

    Call it also if a program has failed: some faults only show after the start. For example, the system starts ``env``
    for a script with ``#!/usr/bin/env python3``. The arguments are those of ``describe_exec_error``.
    """
    via_shell = os.path.basename(argv[0]) in SHELLS and len(argv) > 1
    name = argv[1] if via_shell else argv[0]
    file = _which(name, directory, "" if via_shell else path)
    if not os.path.isfile(file):
        return f"{name!r} is a directory" if os.path.isdir(file) and not via_shell else ""
    try:
        with open(file, "rb") as stream:
            header = stream.read(_HEADER_BYTES)
    except PermissionError:
        header = b"\0"  # the system can execute programs that it may not read, but not scripts
    quoted = shlex.quote(name if "/" in name or via_shell else file)
    problem = _diagnose_encoding(header, quoted)
    if not problem and not via_shell:
        problem = _diagnose_shebang(header, quoted, directory, path)
    if not problem and not via_shell and not os.access(file, os.X_OK):
        problem = f"is not executable; to change that: chmod +x {quoted}"
    return problem and f"{name!r} {problem}"


def _which(name: str, directory: str, path: str) -> str:
    """Return the path of the file that the system executes for a name; an empty string if there is none."""
    search_dirs = [""] if "/" in name else path.split(os.pathsep)
    files = (os.path.join(directory, entry, name) for entry in search_dirs)
    return next((file for file in files if os.path.exists(file)), "")


def _diagnose_encoding(header: bytes, quoted: str) -> str:
    if header.startswith(UTF_16_BOMS):
        return (
            f"is a text in UTF-16; to change that: iconv -f UTF-16 -t UTF-8 {quoted} > new, and use that file"
        )
    hint = f"to repair it: {DOS2UNIX} {quoted}"
    if header.startswith(UTF_8_BOM):
        return f"begins with a byte order mark; {hint}"
    if header.partition(b"\n")[0].endswith(b"\r"):
        return f"has the line ends of Windows; {hint}"
    return ""


def _diagnose_shebang(header: bytes, quoted: str, directory: str, path: str) -> str:
    """Return what is wrong with the line that names the interpreter of a script."""
    line = os.fsdecode(header.partition(b"\n")[0])
    args = line.removeprefix("#!").split()
    if not line.startswith("#!") or not args:
        if any((byte < 32 and byte not in b"\t\n\f\r") or byte == 127 for byte in header):
            return ""  # a program, not a script
        runner = "python" if quoted.rstrip("'").endswith(".py") else "sh"
        return f"does not begin with #! and an interpreter; to run it: raftctl run {runner} {quoted}"
    interpreter = args[0]
    if os.path.basename(interpreter) == "env":
        interpreter = next((arg for arg in args[1:] if arg[0] != "-" and "=" not in arg), interpreter)
    elif "/" not in interpreter:
        interpreter = f"./{interpreter}"
    if _which(interpreter, directory, path):
        return ""
    hint = "install it, or name another one in the first line"
    if _which(basename := os.path.basename(interpreter), directory, path):
        hint = f"begin it with #!/usr/bin/env {basename}"
    return f"needs the interpreter {interpreter!r}, which this node does not have; {hint}"
