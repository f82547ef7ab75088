"""Makes the submitter's modules importable in an interpreter."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

from raftd.environment import tracebacks
from raftd.environment.module_bundle import write_modules
from raftd.environment.path_modules import FINDER, SubmittedSourceLoader
from raftd.environment.runtime_env import MainProgram, RuntimeEnv, SharedRoot
from raftd.environment.stored_env import FindBlob


class _Submitter:
    """The program whose calls this process runs.

    Attributes:
        name: see ``TaskSpec.submitter_id``.
        runtime: None until ``enter`` is called.
        modules: see ``RuntimeEnv.modules``.
        path: its ``sys.path``; None until ``enter`` is called.
        copy: the root of the private copy of its directory, and that directory.
    """

    def __init__(self) -> None:
        self.name = ""
        self.runtime: RuntimeEnv | None = None
        self.main: MainProgram | None = None
        self.modules = ""
        self.path: Sequence[str] | None = None
        self.sources: Mapping[str, bytes] = {}
        self.copy: tuple[str, SharedRoot] | None = None
        self._base_path: tuple[str, ...] = ()

    def set_modules(self, path: Sequence[str], sources: Mapping[str, bytes]) -> None:
        """Make the program's modules importable. The arguments are as in ``RuntimeEnv``."""
        if self.path is None:
            self._base_path = tuple(sys.path)
            sys.meta_path.insert(0, _SourceFinder())
        self.path, self.sources = path, sources
        tracebacks.add_sources(sources)
        sys.path[:] = [*path, *(entry for entry in self._base_path if entry not in path)]
        importlib.invalidate_caches()


_submitter = _Submitter()


class _SourceFinder:  # not a MetaPathFinder: importlib.abc costs 0.7 MB per slot
    """An import hook for modules whose source was submitted with the task."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See ``importlib.abc.MetaPathFinder.find_spec``."""
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None and PathFinder in sys.meta_path:  # editable installs can have their own finders
            finders = (
                finder
                for finder in sys.meta_path[sys.meta_path.index(PathFinder) + 1 :]
                if hasattr(finder, "find_spec")
            )
            spec = next(filter(None, (finder.find_spec(fullname, path, target) for finder in finders)), None)
        if (
            spec is not None
            and spec.origin
            and spec.origin.endswith(".py")
            and (place := find_place(spec.origin))
        ):
            spec.loader = SubmittedSourceLoader(fullname, place, Path(spec.origin).read_bytes())
            spec.origin = place
            return spec
        if spec is None or spec.origin is None or spec.origin not in _submitter.sources:
            return None  # defer to the next finder
        spec.loader = SubmittedSourceLoader(fullname, spec.origin, _submitter.sources[spec.origin])
        return spec


def enter(
    runtime: RuntimeEnv,
    directory: Path,
    find_blob: FindBlob,
    *,
    submitter_id: str = "",
    project: Path | None = None,
) -> None:
    """Make a program's modules importable in this process.

    Call this before unpickling the program's first call, and whenever its runtime environment changes. If that includes
    a main program, call ``CallProcess.enter`` next.

    Args:
        directory: a process-private directory for the module bundle, created on demand.
        find_blob: fetches the module bundle. Its errors propagate.
        submitter_id: ``TaskSpec.submitter_id``. Nested calls inherit it.
        project: a copy of the task's Python project, if any. Its modules must already be on ``sys.path``, and are used
            instead of the program's.
    """
    _submitter.name = submitter_id
    if runtime is _submitter.runtime:
        return
    if project is None and runtime.modules:
        if runtime.modules != _submitter.modules:
            write_modules(find_blob(runtime.modules).read_bytes(), directory)
            _submitter.set_modules((str(directory),), {})
            _submitter.modules = runtime.modules
    elif project is None and (runtime.path, runtime.sources) != (_submitter.path, _submitter.sources):
        # Only on a change, to preserve any ``sys.path`` entries that an initializer added.
        _submitter.set_modules(runtime.path, runtime.sources)
    FINDER.install(runtime.path_modules, has_copies=bool(project or runtime.modules))
    _submitter.runtime = runtime


def place_modules(root: str, shared: SharedRoot) -> None:
    """Give the bundled modules a ``__file__`` in a private copy, so that they find the files beside them."""
    _submitter.copy = root, shared


def find_place(file: str) -> str:
    """Return the path in the private copy for a file of the extracted bundle, or "" if it has none."""
    if _submitter.copy is None or not _submitter.modules or not _submitter.path:
        return ""
    root, shared = _submitter.copy
    name = shared.modules.get(os.fsencode(file.removeprefix(f"{_submitter.path[0]}/")))
    return f"{root}/{os.fsdecode(name)}" if name else ""


def shared_root() -> SharedRoot | None:
    """Return the current ``RuntimeEnv.shared``."""
    return None if _submitter.runtime is None else _submitter.runtime.shared


def submitted_source(file: str) -> bytes:
    """Return a file's entry in the current ``RuntimeEnv.sources``, or empty bytes."""
    return _submitter.sources.get(file, b"")


def git_ignored() -> tuple[str, ...]:
    """Return the current ``RuntimeEnv.git_ignored``."""
    return () if _submitter.runtime is None else _submitter.runtime.git_ignored


def note_main(main: MainProgram) -> None:
    """Record the main program installed by ``CallProcess.enter``."""
    _submitter.main = main


def entered() -> tuple[str, MainProgram | None]:
    """Return the current program's name and main program, or ``("", None)`` outside an interpreter."""
    return _submitter.name, _submitter.main


def _clear_name() -> None:
    _submitter.name = ""


os.register_at_fork(after_in_child=_clear_name)


def own_path() -> Sequence[str]:
    """Return the user program's module search path. Inside a task, this is the submitter's ``sys.path``."""
    return sys.path if _submitter.path is None else _submitter.path
