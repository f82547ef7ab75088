"""Adapts a Dask graph to processes that share neither memory nor files. Dask is imported lazily.

Dask assumes that an unknown scheduler runs threads in one process. On a cluster, four of its operations would then
silently give wrong results:

- A disk shuffle appends to files in one node's temporary directory. It is rejected.
- A write to an in-memory array changes the task's copy. It is rejected.
- A write lock excludes only threads. Dependencies between the writes replace it.
- A bag's task shuffle hashes a key's pickle, which can differ between processes. The hash function is replaced.

They are recognized by the function that a task calls, because Dask renames keys when it fuses tasks.
Add each such function to `dask_version`. The same pass finds the paths that `dask_paths` guards.

A distributed lock could replace Dask's too, but its waiters would occupy slots, and it would need its own leases.
"""

from __future__ import annotations

import inspect
import operator
from collections import defaultdict
from collections.abc import Callable, Mapping
from enum import Enum
from functools import cache, partial
from typing import Any

from raftctl.backends.dask.dask_nodes import (
    STORE_FUNCTIONS,
    Graph,
    is_from,
    iter_tasks,
    qualified_name,
    resolve,
)
from raftctl.backends.dask.dask_paths import GraphPaths, add_check
from raftctl.backends.dask.dask_shuffle import SETTING
from raftctl.backends.dask.dask_version import validate_version
from raftd.calls.pickling.pickles import MAIN_NAMES
from raftd.errors import InvalidArguments

CHUNKS_AHEAD_PER_SLOT = 2
"""Limits the chunks that are computed ahead of their locked writes, and would otherwise accumulate."""

_DISK_SHUFFLES = {"dask.bag.core.collect", "dask.dataframe.shuffle.collect"}

_WRITES = {*STORE_FUNCTIONS, "dask.dataframe.io.hdf._pd_to_hdf"}
"""Each has the parameter ``lock``. Those that write to an object call it ``out``."""

_IN_MEMORY_ARRAY_MODULES = (
    "cupy.",
    "numpy.",
    "pandas.",
    "scipy.sparse.",
    "sparse.",
    "torch.",
    "xarray.core.",
)
_IN_MEMORY_ZARR_STORES = {"dict", "MemoryStore", "MemoryFileSystem"}
_WRAPPED_STORE_ATTRIBUTES = ("_store", "_mutable_mapping", "fs", "sync_fs")  # of Zarr 2, Zarr 3 and fsspec


def adapt(expression: Any, keys: Any, count_slots: Callable[[], int], paths: GraphPaths) -> Graph:
    """Return a graph that computes `keys` correctly on a cluster, or on the client if ``paths.needs_client``.

    Args:
        expression: what Dask passes to a scheduler: a mapping, or an object with ``__dask_graph__``.
        paths: receives the graph's paths. It must stay open while the graph runs.

    Raises:
        InvalidArguments: `keys` depend on a disk shuffle or on a write to an in-memory array, or Dask is unsupported.
    """
    validate_version()
    from dask._task_spec import convert_legacy_graph, cull
    from dask.core import flatten

    graph: Graph = convert_legacy_graph(
        expression if isinstance(expression, Mapping) else expression.__dask_graph__()
    )
    locked_writes: defaultdict[Any, list[Any]] = defaultdict(list)
    targets = []
    has_disk_shuffle = False
    for key, node in cull(graph, set(flatten([keys]))).items():
        for task, scope in iter_tasks(node, graph):
            name = qualified_name(task.func)
            paths.record(key, name, task, scope)
            if name in _DISK_SHUFFLES:
                has_disk_shuffle = True
            if name == "dask.bag.core.map_chunk":
                _replace_key_hash(resolve(task.args[0], scope))
            if name in _WRITES:
                arguments = inspect.signature(task.func).bind(*task.args, **task.kwargs).arguments
                targets.append(resolve(arguments.get("out"), scope))
                if resolve(arguments["lock"], scope):
                    locked_writes[key].append(task)
    paths.probe()
    if paths.needs_client:  # Dask's assumptions hold there
        return graph
    if has_disk_shuffle:
        raise InvalidArguments(
            f"the Dask graph shuffles on disk ({SETTING}), which loses or duplicates rows on a cluster",
            f"dask.config.set({{{SETTING!r}: 'tasks'}}) before you build it; remove any 'disk' argument",
        )
    for target in targets:
        _validate_target(target)
    if len(locked_writes) > 1:
        _serialize_writes(graph, locked_writes, CHUNKS_AHEAD_PER_SLOT * count_slots())
    for key, checked_paths in paths.required.items():
        for part in graph.keys() & {key, _producer_key(key)}:  # a split write's parts can run on two nodes
            graph[part] = add_check(part, graph[part], checked_paths)
    return graph


def _replace_key_hash(function: object) -> None:
    """If `function` hashes a bag's ``groupby`` keys, change it in place. It stays valid for other schedulers."""
    if (
        isinstance(function, partial)
        and qualified_name(function.func) == "dask.bag.chunk.groupby_tasks_group_hash"
    ):
        function.keywords["hash"] = _create_key_hash()


@cache
def _create_key_hash() -> Callable[[object], int]:
    """Return Dask's hash function, made independent of the main file's classes.

    Dask pickles those by value, including each process's own ``__file__``, so equal keys would form several groups.
    The hash only selects a partition, so collisions are safe. As a closure, it needs no code of ours on the node.
    """
    from cloudpickle import dumps
    from dask.base import tokenize

    def strip_classes(key: Any) -> object:
        if not isinstance(key, type):
            if hasattr(key, "__dask_tokenize__"):
                return key
            if isinstance(key, Enum):
                return key.name
            if isinstance(key, tuple):
                return tuple(map(strip_classes, key))
        pickled = dumps(key)
        return None if any(name.encode() in pickled for name in MAIN_NAMES) else key

    return lambda key: int(tokenize(strip_classes(key)), 16)


def _validate_target(target: Any) -> None:
    """Raise if pickling is known to copy the target's data. That includes an ``np.memmap``."""
    is_zarr_in_memory = is_from(target, "zarr.") and _is_memory_store(getattr(target, "store", None))
    if is_zarr_in_memory or is_from(target, *_IN_MEMORY_ARRAY_MODULES):
        name = "in-memory Zarr array" if is_zarr_in_memory else type(target).__name__
        raise InvalidArguments(
            f"Dask cannot store into this {name} on a cluster: each task would write to its own copy",
            "call compute() and write its result, or use a Zarr array on storage that all nodes share",
        )


def _is_memory_store(store: object) -> bool:
    if any(cls.__name__ in _IN_MEMORY_ZARR_STORES for cls in type(store).__mro__):
        return True
    attributes = getattr(store, "__dict__", {})
    return any(_is_memory_store(attributes[name]) for name in _WRAPPED_STORE_ATTRIBUTES if name in attributes)


def _serialize_writes(graph: Graph, writes: Mapping[Any, list[Any]], max_chunks_ahead: int) -> None:
    """Make each key of `writes` depend on the previous one. Dask's order is topological, so this adds no cycle.

    Dask fuses a write with the computation of its chunk. Where possible, that is split off to keep it parallel.

    Args:
        writes: the locked writes within each key's task.
    """
    from dask._task_spec import _execute_subgraph
    from dask.order import order
    from dask.task_spec import Task, TaskRef

    keys = sorted(writes, key=order(graph).__getitem__)
    for position, key in enumerate(keys):
        task = graph[key]
        is_splittable = task.func is _execute_subgraph and len(writes[key]) == 1
        if is_splittable and (producer := _defer_write(task, writes[key][0])) is not None:
            producer_key = _producer_key(key)
            awaited = [keys[position - max_chunks_ahead]] if position >= max_chunks_ahead else []
            graph[producer_key] = _add_dependencies(producer_key, producer, awaited)
            task = Task(key, operator.call, TaskRef(producer_key))
        graph[key] = _add_dependencies(key, task, [keys[position - 1]] if position else [])


def _producer_key(key: object) -> object:
    """Return the key that computes the chunk if the write at `key` is split."""
    from dask.utils import key_split

    return f"prepare-{key_split(key)}", key


def _defer_write(task: Any, write: Any) -> Any:
    """Return a copy of `task` that returns `write` as a callable, or None if `write` is not its last step."""
    from dask._task_spec import _execute_subgraph
    from dask.task_spec import Task

    if task is write:
        return Task(task.key, partial, task.func, *task.args, **task.kwargs)
    if isinstance(task, Task) and task.func is _execute_subgraph:
        subgraph, output_key, *inputs = task.args
        if (output := _defer_write(subgraph[output_key], write)) is not None:
            return Task(task.key, task.func, subgraph | {output_key: output}, output_key, *inputs)
    return None


def _add_dependencies(key: object, task: Any, dependencies: list[Any]) -> Any:
    """Return a task with the value of `task` that also waits for these keys. It needs no code of ours on the node."""
    from dask.task_spec import List, Task, TaskRef

    return Task(key, operator.getitem, List(task, *map(TaskRef, dependencies)), 0)
