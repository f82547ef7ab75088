"""Records which git-ignored files each uploaded project omits, so that its tasks can explain a missing one.

The names travel in the runtime environment. In the archive, a new log file would change the request's digest.
"""

from collections.abc import Iterable, Mapping

from raftd.spec.file_names import PROJECT, input_files, without_index
from raftd.spec.git_ignored import select_names

_by_project: dict[str, tuple[str, ...]] = {}  # by the archive's digest


def record_omitted(digest: str, names: Iterable[str]) -> None:
    """Record the names that a project's archive omits."""
    _by_project[digest] = select_names(names)


def find_omitted(files: Mapping[str, str], inputs: Iterable[str], outputs: Iterable[str]) -> tuple[str, ...]:
    """Return the names that a task's project omits, except those that the task receives or produces anyway."""
    if not (names := _by_project.get(files.get(PROJECT, ""), ())):
        return ()
    paths = {without_index(name) for name in input_files(files) if name != PROJECT}
    paths.update(outputs, (text.partition(":")[2] for text in inputs))
    tops = {path.removeprefix("./").partition("/")[0] for path in paths}
    if "./" in paths:
        return ()
    return tuple(name for name in names if name not in paths and name.removesuffix("/") not in tops)
