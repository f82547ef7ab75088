"""Inspects the nodes of a Dask graph. Dask is imported lazily."""

from __future__ import annotations

from collections.abc import Iterator
from types import FunctionType
from typing import Any

Graph = dict[Any, Any]
"""Dask's graph nodes by key."""

STORE_FUNCTIONS = {"dask.array.core.load_store_chunk", "dask.array.core.store_chunk"}
"""These write a chunk to their second argument."""


def qualified_name(function: object) -> str:
    """Return a plain function's module and name, or "" for any other callable."""
    return f"{function.__module__}.{function.__qualname__}" if isinstance(function, FunctionType) else ""


def iter_tasks(node: Any, scope: Graph) -> Iterator[tuple[Any, Graph]]:
    """Yield a node's task and all nested or fused ones, each with the graph that its references point into."""
    from dask._task_spec import _execute_subgraph
    from dask.task_spec import Task

    if not isinstance(node, Task):
        return
    yield node, scope
    for argument in (*node.args, *node.kwargs.values()):
        if isinstance(argument, Task):  # saves a generator for most arguments
            yield from iter_tasks(argument, scope)
    if node.func is _execute_subgraph:
        subgraph, _, input_keys, *inputs = node.args
        values = {key: resolve(value, scope) for key, value in zip(input_keys, inputs, strict=True)}
        inner_scope = subgraph | values
        for inner_node in subgraph.values():
            yield from iter_tasks(inner_node, inner_scope)


def resolve(argument: Any, scope: Graph) -> Any:
    """Return an argument's value, or the task that will compute it."""
    from dask._task_spec import Alias
    from dask.task_spec import DataNode, TaskRef

    visited = set()  # Dask reports a cycle later
    while isinstance(argument, Alias | TaskRef):
        key = argument.target if isinstance(argument, Alias) else argument.key
        argument = None if key in visited else scope.get(key)
        visited.add(key)
    return argument.value if isinstance(argument, DataNode) else argument


def is_from(value: object, *module_prefixes: str) -> bool:
    """Return whether a value's class or a base class is from one of these modules, without importing them."""
    return any(f"{cls.__module__}.".startswith(module_prefixes) for cls in type(value).__mro__)
