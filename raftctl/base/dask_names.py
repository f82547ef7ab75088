"""The SDK's equivalents of Dask's names, for error messages. A test compares them with the cheat sheet."""

from collections.abc import Iterable

DASK_EQUIVALENTS = {
    "adapt": "raftctl pool --help",
    "as_completed": "client.as_completed(futures)",
    "compute": "collection.compute(scheduler=RaftExecutor())",
    "dashboard_link": "raftctl dashboard",
    "fire_and_forget": "client.enqueue(f, x)",
    "get_client": "raftctl.Client()",
    "memory_limit=": 'client.with_options(mem="8G")',
    "n_workers=": "LocalCluster(nodes=3, slots=2)",
    "resources=": "client.with_options(gpus=1)",
    "scale": "raftctl node add --worker",
    "scatter": "RaftExecutor(initializer=load)",
    "scheduler_info": "client.status()",
    "threads_per_worker=": "LocalCluster(nodes=3, slots=2)",
    "wait": "concurrent.futures.wait(futures)",
}
"""Keyword arguments end with ``=``."""


def reject_dask_keywords(names: Iterable[str]) -> None:
    """Raise a TypeError that names the equivalent if one of these keyword arguments is Dask's."""
    for name in names:
        if equivalent := DASK_EQUIVALENTS.get(f"{name}="):
            raise TypeError(f"unexpected keyword argument {name!r}; try: {equivalent}")
