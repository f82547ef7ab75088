"""Warns the caller about files that its calls leave in a temporary working directory."""

from __future__ import annotations

import os
from pathlib import Path

from raftd.slot.work_dirs import visible_files
from raftd.tasks import call_warnings


class UndeclaredFiles:
    """Watches one attempt of a call that declares no outputs.

    Args:
        node: the node's name.
        project_dir: the copy of the project that it runs in, or None if it runs in an empty directory.
    """

    def __init__(self, node: str, project_dir: Path | None) -> None:
        self._node = node
        self._project_dir = project_dir
        self._inputs = set(visible_files(project_dir)) if project_dir else set()

    def add_warning(self, result: bytes, deleted_name: str) -> bytes:
        """Return the pickled result or exception, with a warning if the attempt left a new file.

        Every such attempt carries the warning, and the caller shows only the first.

        Args:
            deleted_name: the result of ``WorkDir.clean``, which does not cover a project.
        """
        name, hint = deleted_name, "return such files with outputs=[...]"
        if self._project_dir is None:
            hint += ", or set cwd= to a directory on the node ('private' for scratch files)"
        elif new_files := set(visible_files(self._project_dir)) - self._inputs:
            name = os.path.relpath(min(new_files), self._project_dir)
        if not name:
            return result
        text = f"a call or initializer wrote {name!r} to a temporary directory on the node {self._node}"
        call_warnings.warn_once("undeclared files", f"{text}, so the file is lost\ntry: {hint}")
        return call_warnings.add_to(result)
