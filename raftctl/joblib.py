"""``import raftctl.joblib`` adds the backend ``raft`` to joblib, which runs its batches on a cluster.

    import joblib
    import raftctl.joblib

    with joblib.parallel_config(backend="raft"):
        roots = joblib.Parallel()(joblib.delayed(math.sqrt)(n) for n in range(10))

The arguments of `RaftExecutor` can be added: ``parallel_config(backend="raft", cluster="test", retries=2)``. The nodes
need joblib too, because they unpickle its batches.
"""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from multiprocessing import get_context
from typing import Any

import raftctl  # not its classes: the processes that run batches import this module too, and do not need gRPC

try:
    import joblib  # type: ignore[import-untyped]  # joblib has no types
    from joblib.parallel import ParallelBackendBase  # type: ignore[import-untyped]  # the same
except ModuleNotFoundError as missing:
    if missing.name != "joblib":
        raise
    raise ModuleNotFoundError(
        "raftctl.joblib needs joblib 1.5 or later; try: pip install joblib", name="joblib"
    ) from None

Batch = Callable[[], Any]
_WHERE = ("cluster", "address", "token")


class RaftBackend(ParallelBackendBase):  # type: ignore[misc]  # joblib has no types
    """Runs batches of joblib on the cluster. Its arguments are those of `RaftExecutor`."""

    supports_retrieve_callback = True
    default_n_jobs = -1

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return how many batches run at a time: `n_jobs`, or as many as the cluster has slots if it is negative."""
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        where = {name: value for name, value in self.backend_kwargs.items() if name in _WHERE}
        with raftctl.Client(**where) as client:
            return max(1, sum(node.slots for node in client.status().nodes if node.health == "up"))

    def configure(self, n_jobs: int = 1, parallel: Any = None, **hints: Any) -> int:
        """Prepare for a call of `Parallel`. Ignores the hints, which are for pools of processes on one machine."""
        self.parallel = parallel
        # Like joblib's own backend, never import the main file because of `multiprocessing.set_start_method`.
        self._executor = raftctl.RaftExecutor(**{"mp_context": get_context("fork"), **self.backend_kwargs})
        self._is_aborted = False
        return self.effective_n_jobs(n_jobs)

    def submit(
        self, func: Batch, callback: Callable[[concurrent.futures.Future[Any]], object] | None = None
    ) -> concurrent.futures.Future[Any]:
        """Run a batch and return its future. When the batch has ended, call `callback` with this future."""
        future = self._executor.submit(func)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, future: concurrent.futures.Future[Any]) -> Any:
        """Return the results of a batch, or raise its exception."""
        return future.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel the batches that have not started, because one has failed."""
        self._executor.shutdown(wait=False, cancel_futures=True)
        self._is_aborted = True
        if ensure_ready:
            self.configure(parallel=self.parallel)

    def terminate(self) -> None:
        """Shut the executor down. joblib calls this at the end of each `Parallel` call.

        All batches have ended then, so waiting for the threads of the executor is quick. In a function on the cluster,
        a thread that still runs would prevent the next function from using the same process.
        """
        self._executor.shutdown(wait=not self._is_aborted)


joblib.register_parallel_backend("raft", RaftBackend)
