"""Gives an interpreter its submitter's umask, rlimits and working directory."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

from raftd.slot.attempt.launch import Launch, set_limits
from raftd.slot.program.programs import search_path
from raftd.slot.python.runner import Workspace
from raftd.tasks.kind import TaskKind


class Inheritance:
    """Applies the settings that every kind inherits. The ``Runner`` adds the variables and modules."""

    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        project_dir = workspace.project_dir
        self._project_path = [
            path for path in sys.path if project_dir and Path(path).is_relative_to(project_dir)
        ]
        self._applied_rlimits: object = None  # the submitter rlimits that were last applied

    def apply_limits(self, launch: Launch) -> None:
        """Set the umask, and the rlimits if the runtime environment has changed."""
        if launch.umask is not None:
            os.umask(launch.umask)
        if launch.runtime is not None and launch.runtime.limits is not self._applied_rlimits:
            self._applied_rlimits = None  # a failure may leave some of them applied
            set_limits(launch.limits())
            self._applied_rlimits = launch.runtime.limits

    def enter_directory(
        self, kind: TaskKind, launch: Launch, enter_copy: Callable[[Launch], tuple[str, str] | None]
    ) -> bool:
        """Change to the attempt's working directory, and allow checkpoints there. Return whether it is temporary."""
        request, link = launch.request, self._workspace.link
        # A task with output files runs in a private directory, so that it cannot return the submitter's own files. With
        # --project, that directory also holds the project, and its modules are imported from there.
        is_project = self._workspace.project_dir is not None
        is_private = is_project or bool(request.outputs)
        directory = None if is_private else launch.directory()
        # Not restored after the attempt: lingering threads may still open relative paths.
        if not directory and (copy := enter_copy(launch)) is not None:
            os.chdir(copy[1])
            private_dir: Path | None = Path(copy[0])
            output_dir = None
        else:
            workdir = link.make_workdir() if not directory and (kind.workdir or is_private) else None
            os.chdir(directory or workdir or self._workspace.tmp_dir)
            may_be_shared = is_project or (launch.has_directory and not request.outputs)  # if only elsewhere
            private_dir = output_dir = None if may_be_shared else workdir
        launch.allow_checkpoints(link.checkpoint_dir, private_dir, output_dir, is_project_call=is_project)
        if request.resume_from is not None:
            link.check_restore_space(request.resume_from)
        return directory is None

    def adjust_variables(self, launch: Launch) -> None:
        """Override the submitter's variables that are wrong in this process."""
        if self._workspace.project_dir is not None:  # the submitter's values point to another virtualenv
            launch.env[b"VIRTUAL_ENV"] = os.fsencode(sys.prefix)
            launch.env[b"PYTHONPATH"] = os.fsencode(os.pathsep.join(self._project_path))
            launch.env[b"PATH"] = os.fsencode(f"{sys.prefix}/bin{os.pathsep}{search_path(launch.env)}")
        if numba_threads := getattr(sys.modules.get("numba.core.config"), "NUMBA_NUM_THREADS", None):
            # Numba rereads the variable whenever it compiles, and raises if it changed after its threads started.
            launch.env[b"NUMBA_NUM_THREADS"] = b"%d" % numba_threads
