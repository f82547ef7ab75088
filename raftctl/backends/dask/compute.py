"""Chooses how to compute a Dask graph."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from raftctl.backends.dask import dask_graph, dask_paths, dask_scheduler
from raftctl.calls.executor.state import ExecutorState


def compute(
    executor: ExecutorState,
    submit: Callable[..., Any],
    count_slots: Callable[[], int],
    graph: Any,
    keys: Any,
    options: dict[str, Any],
    *,
    has_default_submit: bool,
) -> Any:
    """See `RaftExecutor.__call__`. `has_default_submit` is False for a subclass that overrides ``submit``."""
    with dask_paths.GraphPaths(partial(dask_scheduler.call_on_node, executor, submit)) as paths:
        graph = dask_graph.adapt(graph, keys, count_slots, paths)
        if paths.needs_client:
            return dask_scheduler.compute_on_client(graph, keys, options)
        # The subclass must see every call, with real values.
        if not has_default_submit:
            return dask_scheduler.compute_with_submit(executor, submit, count_slots(), graph, keys, options)
        if executor.allows_chunking and not dask_scheduler.has_chunksize(options):
            return dask_scheduler.compute_in_batches(executor, count_slots, graph, keys, options)
        return dask_scheduler.compute_unbatched(executor, submit, count_slots(), graph, keys, options)
