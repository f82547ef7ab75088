"""Calling functions on the cluster: the methods that `AsyncClient` and `Client` share."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, ParamSpec, TypeVar

from raftctl.client.calls.futures import Future
from raftctl.client.calls.named_map import MapRegistry, NamedMap
from raftctl.client.calls.submitter import DEFAULT_TEMPLATE, CallSubmitter
from raftctl.client.models import Submission
from raftctl.client.program.runtime_env import RuntimeEnv

P = ParamSpec("P")
T = TypeVar("T")


class Caller:
    """Calls functions on the cluster, on nodes that allow tasks of the kind ``python``."""

    def __init__(
        self, maps: MapRegistry, surroundings: RuntimeEnv, template: Submission = DEFAULT_TEMPLATE
    ) -> None:
        self._submitter = CallSubmitter(maps, surroundings, template)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._submitter.maps.driver}>"

    def call(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Run ``fn(*args, **kwargs)`` on the cluster. Returns its future at once.

            quotient, remainder = client.call(divmod, 17, 5).result()

        The function and its arguments are pickled with cloudpickle before this method returns. The pickle includes
        lambdas, closures and everything that the main program defines. Functions and classes of modules are imported on
        the node. Only nodes with your minor version of Python get it. If a node is lost, the function may run more than
        once; only one result counts.

        An argument can be the future of another call. The new call then starts when the other one has ended, and gets
        its result as the argument. If the other call fails, the new one fails with the same error. Type checkers accept
        a future as an argument if `fn` is a ``Callable[..., T]``.

        All errors, including those of pickling, are raised by the future.
        """
        return self._submitter.send(self._submitter.prepare(fn, args, kwargs))

    def map(self, fn: Callable[..., T], /, *iterables: Iterable[Any]) -> list[Future[T]]:
        """Run `fn` once for each tuple of ``zip(*iterables)``; return the futures in that order.

        All calls get the environment and the directory that this program has now.

        With the option ``name``, the calls are one job, which `futures` finds again in any program. Errors of pickling
        are then raised at once. A `Client` returns when the cluster has accepted the job, and raises a refusal.
        """
        rows = self._submitter.prepare_map(fn, zip(*iterables, strict=False))
        if isinstance(rows, NamedMap):
            futures = rows.futures
            rows.submit()
            return futures
        with self._submitter.batch():
            return [self.call(fn, *row) for row in rows]

    def with_options(self, **options: Any) -> Caller:
        """Return a caller whose calls have these options. An option is a field of `Submission`, such as ``retries``.

            client.with_options(retries=3, priority=5).map(fn, xs)

        There is one more option, ``send_modules``. With False, nodes on other machines do not get the modules of this
        program. Choose this if the modules are installed there.

        Raises:
            TypeError: `Submission` has no such field, or `call` itself sets this field, for example ``args``.
            InvalidRequest: there is no such directory, or the value of an option is invalid.
        """
        submitter = self._submitter.with_options(**options)
        return Caller(submitter.maps, submitter.runtime_env, submitter.template)
