"""Explains a missing file or a failed program in a call that runs without its caller's working directory."""

from __future__ import annotations

import os
import re
from pathlib import Path
from traceback import walk_tb

from raftd.base.instances import is_instance
from raftd.calls.running_call import RUNNING
from raftd.spec.file_names import FILES_GUIDE
from raftd.tasks.failure import safe_str

_NOTE = (
    "this call ran in a temporary directory on a remote node, not in your working directory\n"
    f"try: set cwd= to shared storage, or pass the file's bytes as an argument; {FILES_GUIDE}"
)

_OTHER_PATH_NOTE = (
    "this path refers to a remote node's file system\n"
    f"try: if only your machine has it, use shared storage, or pass the file's bytes; {FILES_GUIDE}"
)

_ABSOLUTE_PATH = re.compile(r"(?<![\w.])/")


def add_note(error: BaseException) -> None:
    """Attach a hint if the error may be about a path, and the call runs in a remote node's temporary directory."""
    cause = (
        error.__cause__ if is_instance(error, "concurrent.futures.process", "BrokenProcessPool") else error
    )
    is_program_error = is_instance(cause, "subprocess", "CalledProcessError")  # it does not say why
    if not (is_program_error or isinstance(cause, FileNotFoundError)):
        return
    try:
        directory = RUNNING.remote_workdir
        path = _missing_path(cause) if isinstance(cause, FileNotFoundError) else "."
        if directory is None or not path:
            return
        note = _NOTE if _is_inside(path, directory) else _OTHER_PATH_NOTE
    except OSError:  # the call deleted its working directory
        return
    # Avoid `add_note`: the class may forbid attribute assignment. A nested call's error may have the note already.
    if note not in vars(error).setdefault("__notes__", []):
        vars(error)["__notes__"].append(note)


def _missing_path(error: FileNotFoundError) -> str:
    """Return the path that was not found: "." or "/" if only its kind is known, and "" if there is none."""
    if not isinstance(error.filename, str | bytes | os.PathLike):
        # NumPy, for example, names the file only in the message.
        return "/" if _ABSOLUTE_PATH.search(safe_str(error)) else "."
    path = os.fsdecode(error.filename)
    is_program = any(
        frame.f_globals.get("__name__") == "subprocess" for frame, _ in walk_tb(error.__traceback__)
    )
    return "" if is_program and "/" not in path else path  # a bare program name is looked up on the PATH


def _is_inside(path: str, directory: Path) -> bool:
    """Return whether a path is in the directory, or relative to it."""
    location = Path(path) if os.path.isabs(path) else Path.cwd()
    return location.resolve().is_relative_to(directory.resolve())
