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
import copy
from collections.abc import Callable
from multiprocessing import get_context
from typing import Any

import raftctl  # not its classes: the processes that run batches import this module too, and do not need gRPC
from raftctl.client import memmaps

try:
    import joblib  # type: ignore[import-untyped]  # joblib has no types
    from joblib.parallel import FallbackToBackend, ParallelBackendBase  # type: ignore[import-untyped]  # the same
except ModuleNotFoundError as missing:
    if missing.name != "joblib":
        raise
    raise ModuleNotFoundError(
        "raftctl.joblib needs joblib 1.5 or later; try: pip install joblib", name="joblib"
    ) from None

Batch = Callable[[], Any]
_TARGET_OPTIONS = ("cluster", "address", "token")


class RaftBackend(ParallelBackendBase):  # type: ignore[misc]  # joblib has no types
    """Runs batches of joblib on the cluster. Its arguments are those of `RaftExecutor`."""

    supports_retrieve_callback = True
    default_n_jobs = -1
    parallel: Any = None

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return how many batches run at a time: `n_jobs`; -1 means all slots of the cluster, -2 all but one."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        target = {name: value for name, value in self.backend_kwargs.items() if name in _TARGET_OPTIONS}
        with raftctl.Client(**target) as client:
            slots = sum(node.slots for node in client.status().nodes if node.health == "up")
        return max(1, slots + 1 + (n_jobs or -1))

    def configure(self, n_jobs: int = 1, parallel: Any = None, **hints: Any) -> int:
        """Prepare for a call of `Parallel`. Ignores the hints that are for pools of processes on one machine."""
        if parallel is not self.parallel:
            # All `Parallel` objects under one `parallel_config` get the same backend, but each needs its own executor.
            backend = copy.copy(self)
            backend.parallel = parallel
            raise FallbackToBackend(backend)
        count = self.effective_n_jobs(n_jobs)
        self._options: dict[str, Any] = {
            "max_workers": None if n_jobs == -1 else count,
            # Like joblib's own backend, never import the main file because of `multiprocessing.set_start_method`.
            "mp_context": get_context("fork"),
            **self.backend_kwargs,
            **{name: hints[name] for name in ("initializer", "initargs") if name in hints},
        }
        self._start_executor()
        return count

    def _start_executor(self) -> None:
        self._executor = raftctl.RaftExecutor(**self._options)
        self._pool = self._executor._pool  # noqa: SLF001  # nodes load this module, so it cannot import an accessor

    def submit(
        self, func: Batch, callback: Callable[[concurrent.futures.Future[Any]], object] | None = None
    ) -> concurrent.futures.Future[Any]:
        """Run a batch and return its future. When the batch has ended, call `callback` with this future."""
        is_local = self._pool.submitter.runtime_env.is_local
        with memmaps.in_calls(is_local=is_local):
            future = self._executor.submit(memmaps.joblib_batch, func, is_local)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, future: concurrent.futures.Future[Any]) -> Any:
        """Return the results of a batch, or raise its exception."""
        return future.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel all batches, also running ones, after an exception, a timeout or Ctrl-C."""
        self._pool.interrupt(stop_running=True)
        if ensure_ready:
            self._start_executor()

    def terminate(self) -> None:
        """Shut the executor down. joblib calls this at the end of each `Parallel` call.

        All batches have ended then, so waiting for the threads of the executor is quick. In a function on the cluster,
        a thread that still runs would prevent the next function from using the same process.
        """
        self._executor.shutdown()


joblib.register_parallel_backend("raft", RaftBackend)
