"""Explains a ``FileNotFoundError`` in a call that runs without its caller's working directory."""

from __future__ import annotations

import os
import re
from pathlib import Path
from traceback import walk_tb

from raftd.tasks.context import current_context

_NOTE = (
    "this call ran in a temporary directory on a remote node, not in your working directory\n"
    "try: set cwd= to a directory on the node, or pass files=client.upload_files([NAME]) and open "
    "raftd.tasks.context.current_context().files[NAME]"
)

_ABSOLUTE_PATH = re.compile(r"(?<![\w.])/")


def add_note(error: BaseException) -> None:
    """Attach a hint if the error is about a relative path in a remote node's temporary directory."""
    if not isinstance(error, FileNotFoundError):
        return
    try:
        directory = current_context()._remote_workdir
        is_explained = directory is not None and _is_inside(_missing_path(error), directory)
    except (RuntimeError, OSError):  # no task is running, or the call deleted its working directory
        return
    # Avoid `add_note`: the class may forbid attribute assignment. A nested call's error may have the note already.
    if is_explained and _NOTE not in vars(error).setdefault("__notes__", []):
        vars(error)["__notes__"].append(_NOTE)


def _missing_path(error: FileNotFoundError) -> str:
    """Return the path that was not found: "." if it is only known to be relative, and "" if there is none."""
    if not isinstance(error.filename, str | bytes | os.PathLike):
        # NumPy, for example, names the file only in the message.
        return "" if _ABSOLUTE_PATH.search(str(error)) else "."
    path = os.fsdecode(error.filename)
    is_program = any(
        frame.f_globals.get("__name__") == "subprocess" for frame, _ in walk_tb(error.__traceback__)
    )
    return "" if is_program and "/" not in path else path  # a bare program name is looked up on the PATH


def _is_inside(path: str, directory: Path) -> bool:
    """Return whether a path is in the directory, or relative to it."""
    if not path:
        return False
    location = Path(path) if os.path.isabs(path) else Path.cwd()
    return location.resolve().is_relative_to(directory.resolve())
