"""Guards a Dask graph against local paths that a node does not share with the client. Dask is imported lazily.

Such a node would keep the files that it writes, and read a Zarr array as fill values. So each task first checks for a
path that the client sees: a Zarr array's metadata file, or a *marker* that the client creates in a target directory.

Rejecting a write is too late, because Dask and xarray delete the old data while they build the graph. One node is
therefore probed first. If it cannot see a marker, the client computes the graph.

Relative paths stay relative, so that a node resolves them as the task will.
"""

from __future__ import annotations

import logging
import operator
import os
import sys
import uuid
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any

from raftctl.backends.dask.dask_nodes import STORE_FUNCTIONS, Graph, is_from, resolve
from raftd.base.paths import exists
from raftd.calls.copies.private_copy import current_copy
from raftd.calls.sharing.entries import PROBE_PREFIX
from raftd.errors import NotFound

log = logging.getLogger(__name__)  # not `warnings`: a filter could raise after the old data is gone

_FUSED_TASK = "dask._task_spec._execute_subgraph"  # its inner tasks are recorded instead
_FILE_WRITERS = {  # their second argument is an fsspec ``OpenFile``
    "dask.bag.avro._write_avro_part",
    "dask.bag.core._to_textfiles_chunk",
    "dask.dataframe.io.csv._write_csv",
    "dask.dataframe.io.json.write_json_partition",
}
_ZARR_METADATA_NAMES = ("zarr.json", ".zarray")  # of formats 3 and 2
_ZARR_WRAPPER_MODULES = ("xarray.backends.", "xarray.coding.", "xarray.core.indexing")


class GraphPaths(ExitStack):
    """The local paths that one graph uses. Removes its markers on exit.

    Args:
        call_on_node: runs ``function(argument)`` as it would run one of the graph's tasks, and returns the result.

    Attributes:
        needs_client: whether the client must compute the graph. Final after `probe`.
        required: the markers and metadata files that each key's task must see.
    """

    def __init__(self, call_on_node: Callable[[Any, Any], Any]) -> None:
        super().__init__()
        self.needs_client = False
        self.required: defaultdict[Any, set[str]] = defaultdict(set)
        self._call_on_node = call_on_node
        self._has_zarr = "zarr" in sys.modules
        self._markers: dict[str, str | None] = {}  # by target directory
        self._find_metadata = cache(_find_metadata)

    def record(self, key: object, name: str, task: Any, scope: Graph) -> None:
        """Record the paths of a task within `key`, whose function has the qualified name `name`."""
        if name in STORE_FUNCTIONS and is_from(resolve(task.args[1], scope), "xarray.backends."):
            # The client has the netCDF file open, and its lock excludes only threads.
            self.needs_client = True
        elif (directory := _find_target_directory(name, task, scope)) is not None:
            if directory not in self._markers:
                self._markers[directory] = self._create_marker(directory)
            if marker := self._markers[directory]:
                self.required[key].add(marker)
        elif self._has_zarr and name != _FUSED_TASK:
            for argument in (*task.args, *task.kwargs.values()):
                directory = _find_zarr_directory(resolve(argument, scope))
                if directory is not None and (metadata := self._find_metadata(directory)):
                    self.required[key].add(metadata)

    def probe(self) -> None:
        """Decide where the graph runs, and warn if that is the client."""
        if self.needs_client:
            log.warning(
                "computing this Dask graph in your process, because only one process can write a netCDF file\n"
                "try: to_zarr on storage that all nodes share, or compute() before to_netcdf"
            )
        elif markers := list(filter(None, self._markers.values())):
            find_unshared, _ = _create_node_functions()
            if directory := self._call_on_node(find_unshared, markers):
                self.needs_client = True
                log.warning(
                    "computing this Dask graph in your process, because a node cannot see its target directory %r\n"
                    "try: an absolute path on storage that all nodes share, or compute() before you write",
                    directory,
                )

    def _create_marker(self, directory: str) -> str | None:
        """Return a new marker's path, or None if the client cannot write there, so that the path is for the nodes."""
        # pandas expands "~", and Zarr creates a directory of that name. Lenient: `access` decides.
        location = os.path.abspath(directory if os.path.isdir(directory) else os.path.expanduser(directory))
        if not os.access(location, os.W_OK):
            return None
        name = PROBE_PREFIX + uuid.uuid4().hex
        self.callback(_remove_marker, os.path.join(location, name))  # first, in case of Ctrl-C
        os.mkdir(os.path.join(location, name))  # `read_csv("out/*")` would read an empty file
        return os.path.join(directory, name)


def add_check(key: object, node: Any, paths: set[str]) -> Any:
    """Return a task with the value of `node` that first raises ``NotFound`` unless these paths exist."""
    from dask.task_spec import List, Task

    _, require_shared = _create_node_functions()
    return Task(key, operator.getitem, List(Task(None, require_shared, sorted(paths)), node), 1)


def _remove_marker(path: str) -> None:
    with suppress(OSError):  # the graph may have removed or renamed its target
        os.rmdir(path)


@cache
def _create_node_functions() -> tuple[Callable[..., str], Callable[..., None]]:
    """Return the probe and the check. As closures, they do not make the node import ``raftctl``."""

    def find_unshared(paths: list[str]) -> str:
        for path in paths:
            if (copy := current_copy()) is not None and copy.paths.is_unshared(path):
                return os.path.dirname(path) or os.curdir
            # Lenient: a directory that the node cannot access is not shared either.
            if not (os.path.exists(path) or os.path.exists(os.path.expanduser(path))):
                return os.path.dirname(path) or os.curdir
        return ""

    def require_shared(paths: list[str]) -> None:
        if directory := find_unshared(paths):
            raise NotFound(
                f"the node {os.environ.get('RAFTD_NODE')} cannot see your directory {directory!r}, "
                "which a Dask task reads or writes",
                "an absolute path on storage that all nodes share, RaftExecutor(require=...) to select the nodes "
                "that have it, share= if it is only read, or scheduler='threads'",
            )

    return find_unshared, require_shared


def _find_target_directory(name: str, task: Any, scope: Graph) -> str | None:
    """Return the local directory to which one of Dask's writers saves data, if any."""
    if name in STORE_FUNCTIONS:
        return _find_zarr_directory(resolve(task.args[1], scope))
    if name in _FILE_WRITERS:
        file = resolve(task.args[1], scope)
        return os.path.dirname(file.path) if _is_local(file.fs) else None
    if name == "dask.dataframe.io.hdf._pd_to_hdf":
        path = resolve(task.args[2].args[1], scope)
        return os.path.dirname(path) if isinstance(path, str) else None
    if type(task.func).__name__ == "ToParquetFunctionWrapper":
        return task.func.path if _is_local(task.func.fs) else None
    if name == "dask.utils.apply" and _has_name(task.args[0], "ArrowDatasetEngine.write_metadata"):
        _, _, file_system, path = (resolve(argument, scope) for argument in task.args[1].args)
        return path if _is_local(file_system) else None
    if name == "dask.utils.apply" and _has_name(task.args[0], "ArrowORCEngine.write_partition"):
        _, path, file_system, _ = (resolve(argument, scope) for argument in task.args[1].args)
        return path if _is_local(file_system) else None
    return None


def _has_name(function: object, name: str) -> bool:
    return getattr(function, "__qualname__", "") == name


def _find_zarr_directory(array: Any) -> str | None:
    """Return the directory of a local Zarr array, which xarray may have wrapped. Return None for anything else."""
    while str(type(array).__module__).startswith(_ZARR_WRAPPER_MODULES):
        array = getattr(array, "array", getattr(array, "_array", None))
    if type(array).__name__ != "Array" or not is_from(array, "zarr."):
        return None
    store = getattr(array, "chunk_store", array.store)  # Zarr 2 can keep the metadata elsewhere
    while (wrapped := getattr(store, "_store", None)) is not None:
        store = wrapped
    class_names = {cls.__name__ for cls in type(store).__mro__}
    if "LocalStore" in class_names:
        return os.path.join(str(store.root), array.path)
    if "DirectoryStore" in class_names or _is_local(getattr(store, "fs", None)):
        return os.path.join(str(store.path), array.path)
    return None


def _find_metadata(directory: str) -> str | None:
    return next(filter(exists, (os.path.join(directory, name) for name in _ZARR_METADATA_NAMES)), None)


def _is_local(file_system: object) -> bool:
    """Return whether an fsspec file system, or its wrapper for Arrow or asyncio, is the operating system's."""
    protocols = getattr(file_system, "protocol", ())
    return "local" in ([protocols] if isinstance(protocols, str) else protocols)
