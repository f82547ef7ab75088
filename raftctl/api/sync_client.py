"""The blocking client.

Each method runs its `AsyncClient` counterpart on a `LoopThread`, and inherits its signature and docstring.

The methods are derived at runtime, because a generated file would duplicate every signature and docstring.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
import weakref
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from raftctl.api.administration import Administration
from raftctl.api.async_client import AsyncClient
from raftctl.api.caller import BlockingCaller
from raftctl.base.arguments import Duration, to_s, validate_call
from raftctl.calls.blocking_session import BlockingSession
from raftctl.calls.futures import Future, record_interrupted_wait
from raftctl.calls.interrupts import current_interrupt
from raftctl.calls.progress import CallProgress, show_progress
from raftctl.calls.session import is_failure
from raftctl.calls.submitter import CallSubmitter
from raftctl.calls.waiting import collect_results, wait_all
from raftctl.client.blobs.api import Blobs
from raftctl.client.process.loop_thread import LoopThread, guard_callback
from raftctl.client.reads.dependencies import resolve_dependencies
from raftctl.client.routing.channels import attempt_token
from raftctl.client.stream.outages import UNREACHABLE_TIMEOUT_S
from raftctl.client.stream.task_stream import MAX_IN_FLIGHT
from raftctl.discovery.endpoints import Endpoints
from raftctl.discovery.find import find_endpoints

if TYPE_CHECKING:
    from raftctl.api.internal.api import InternalApi

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
P = ParamSpec("P")
T = TypeVar("T")


class _SyncWrapper(Generic[A_co]):
    """Base class for blocking wrappers around an asynchronous object."""

    _async: A_co
    _thread: LoopThread


def _guard_callbacks(kwargs: dict[str, Any]) -> Any:
    return {name: guard_callback(value) for name, value in kwargs.items()}


def _blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_SyncWrapper[A], P], T]:
    """Wrap a coroutine method in a blocking method."""
    # Consume iterable arguments on the calling thread, because they may block or use the client.
    start: Callable[..., Coroutine[Any, Any, T]] = getattr(method, "eager", method)

    @functools.wraps(method)
    def wait(self: _SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.run(start(self._async, *args, **_guard_callbacks(kwargs)))

    return wait


def _blocking_iter(
    method: Callable[Concatenate[A, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[_SyncWrapper[A], P], Iterator[T]]:
    """Wrap an async generator method in one that returns a blocking iterator."""

    @functools.wraps(method)
    def iterate(self: _SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return self._thread.iterate(method(self._async, *args, **_guard_callbacks(kwargs)), self)

    # Correct the return type that `help` shows.
    signature = inspect.signature(method)
    return_type = re.sub(r"AsyncGenerator\[(.*), None\]", r"Iterator[\1]", signature.return_annotation)
    vars(iterate)["__signature__"] = signature.replace(return_annotation=return_type)
    return iterate


class _Lifetime:
    """Shared by a client and its namespaces, which remain usable without it. Its finalizer closes the connection."""


class _Namespace(_SyncWrapper[A]):
    """Base class for a group of blocking methods, such as ``client.admin``."""

    def __init__(self, methods: A, thread: LoopThread, lifetime: _Lifetime) -> None:
        self._async = methods
        self._thread = thread
        self._lifetime = lifetime


class BlockingBlobs(_Namespace[Blobs]):
    """Content-addressed storage for large inputs and results, available as ``client.blobs``."""

    put = _blocking(Blobs.put)
    get = _blocking(Blobs.get)
    download = _blocking(Blobs.download)
    list = _blocking(Blobs.list)
    name = _blocking(Blobs.name)
    remove = _blocking(Blobs.remove)


class BlockingAdministration(_Namespace[Administration]):
    """Cluster administration, available as ``client.admin``.

    In all methods, `timeout` is the retry deadline in seconds (None uses the client's timeout), and `node` is a node
    name. They raise `RaftdError` if no node responds in time.
    """

    members = _blocking(Administration.members)
    transfer_leadership = _blocking(Administration.transfer_leadership)
    backup = _blocking(Administration.backup)
    set_eligibility = _blocking(Administration.set_eligibility)
    set_labels = _blocking(Administration.set_labels)
    declare_dead = _blocking(Administration.declare_dead)
    settings = _blocking(Administration.settings)
    set_settings = _blocking(Administration.set_settings)
    invite = _blocking(Administration.invite)
    revoke = _blocking(Administration.revoke)
    invitations = _blocking(Administration.invitations)


class Client(BlockingCaller, _SyncWrapper[AsyncClient]):
    """A blocking, thread-safe client for one cluster.

    Example::

        with Client() as client:
            power = client.call(pow, 2, 10).result()
            accepted = client.submit(Submission("shell", ("echo", "hello")))
            output = client.result(accepted.task_id)

    ``Client("test")`` selects a cluster by name. Use ``call``, ``map`` and ``enqueue`` to run Python functions,
    ``submit`` to run tasks of any kind, and ``status``, ``task``, ``tasks``, ``job`` and ``watch`` to monitor them.
    Operator methods are under ``admin``, and blob storage is under ``blobs``.

    The client discovers the leader automatically. It retries transient failures for up to `timeout` seconds, and then
    raises `RaftdError`.
    """

    @validate_call
    def __init__(
        self,
        cluster: str | Endpoints | None = None,
        *,
        address: str | None = None,
        token: str | None = None,
        timeout: Duration | None = None,
        unreachable_timeout: Duration = UNREACHABLE_TIMEOUT_S,
        max_in_flight: int = MAX_IN_FLIGHT,
    ) -> None:
        """Create a client. It connects on the first request.

        Args:
            cluster: a local cluster's name. Without `cluster` and `address`, the client falls back to
                RAFTCTL_ADDRESS, RAFTCTL_JOIN_FILE, RAFTCTL_CLUSTER, the ``raftctl cluster use`` selection, and finally
                ``default``, or the only local cluster.
            address: ``@FILE`` for a join file. ``host:port,...``, alone or before the ``@``, selects the nodes to
                contact. Addresses alone do not identify a cluster, so they also require `cluster`, RAFTCTL_JOIN_FILE,
                or a default cluster that contains these nodes.
            token: the access token. Defaults to the token from the local cluster, the join file or the current task.
            timeout: seconds to retry a request. Defaults to 10, or more if the cluster has slow elections.
            unreachable_timeout: seconds without a response from any node after which all futures fail.
            max_in_flight: the maximum number of function calls in the cluster. Additional calls queue locally.

        Raises:
            NotFound: the cluster does not exist.
            InvalidRequest: an address or the token is invalid, or an address belongs to no known cluster.
        """
        endpoints = find_endpoints(cluster, address, token)

        async def connect() -> AsyncClient:
            return AsyncClient(
                endpoints,
                timeout=timeout,
                unreachable_timeout=unreachable_timeout,
                max_in_flight=max_in_flight,
            )

        current_interrupt()  # so that it spares this client's calls, and counts as older than an executor
        self._thread = LoopThread()
        try:
            self._async = self._thread.run(connect())
        except BaseException:
            self._thread.close()
            raise
        self._connection, session = self._async._connection, self._async._session  # noqa: SLF001  # this class wraps it
        self._blocking = BlockingSession(session, self._thread)
        run, resolve = self._thread.run, functools.partial(resolve_dependencies, weakref.proxy(self._async))
        super().__init__(
            CallSubmitter(
                session, session.runtime_env, resolve_dependencies=lambda submission: run(resolve(submission))
            )
        )
        lifetime = _Lifetime()
        self.admin = BlockingAdministration(self._async.admin, self._thread, lifetime)
        self.blobs = BlockingBlobs(self._async.blobs, self._thread, lifetime)
        self._finalizer = weakref.finalize(lifetime, self._blocking.abandon)
        self._finalizer.atexit = False
        self.cluster = endpoints.cluster  # the cluster's name; empty if only addresses are known

    @property
    def _internal(self) -> InternalApi:
        """See `AsyncClient._internal`. Its coroutines must run on this client's event loop."""
        return self._async._internal

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._close(error)

    def close(self) -> None:
        """Wait until the cluster has acknowledged all calls, and close the client.

        This includes calls that are waiting for a future argument or for `max_in_flight`. Their tasks continue, but
        unfinished futures, and requests in progress on other threads, fail with `ClientClosed`.

        The program's exit waits in the same way, and has a non-zero status if calls were lost or rejected. Calls that
        callbacks or other threads submit meanwhile may be too late, and then cause a warning.

        A ``with`` block that raises only warns, but inside a task it waits for named calls.
        Ctrl-C also cancels the unnamed calls.
        Does nothing if the client is already closed, or in a forked child.
        It does not repeat an error that a future has already delivered.

        Raises:
            ClusterLost: calls may not run, because no node responded for `unreachable_timeout`.
            ClientClosed: the cluster rejected calls.
            OSError: a call's output could not be written to stdout.
        """
        self._close(None)

    def _close(self, error: BaseException | None) -> None:
        session, interrupt = self._blocking.calls, current_interrupt()
        try:
            if interrupt is not None:
                session.canceller.cancel_uncollected(interrupt=interrupt)
            if interrupt is not None or not is_failure(error):
                session.flush_from_thread(interrupt)
            elif attempt_token():
                session.flush_from_thread(named_only=True)
        except BaseException:
            if current_interrupt() is not interrupt:
                session.canceller.cancel_uncollected()
            raise
        finally:
            self._blocking.close()
        self._finalizer.detach()
        session.report_unretrieved(error or interrupt)

    submit = _blocking(AsyncClient.submit)
    submit_many = _blocking(AsyncClient.submit_many)
    retry = _blocking(AsyncClient.retry)
    purge = _blocking(AsyncClient.purge)
    cancel = _blocking(AsyncClient.cancel)
    set_priority = _blocking(AsyncClient.set_priority)
    pause = _blocking(AsyncClient.pause)
    resume = _blocking(AsyncClient.resume)
    signal = _blocking(AsyncClient.signal)
    stack = _blocking(AsyncClient.stack)

    whoami = _blocking(AsyncClient.whoami)
    task = _blocking(AsyncClient.task)
    tasks = _blocking_iter(AsyncClient.tasks)
    job = _blocking(AsyncClient.job)
    jobs = _blocking_iter(AsyncClient.jobs)
    explain = _blocking(AsyncClient.explain)
    status = _blocking(AsyncClient.status)

    watch = _blocking_iter(AsyncClient.watch)
    wait = _blocking(AsyncClient.wait)
    wait_job = _blocking(AsyncClient.wait_job)
    result = _blocking(AsyncClient.result)
    logs = _blocking_iter(AsyncClient.logs)
    future = _blocking(AsyncClient.future)
    futures = _blocking(AsyncClient.futures)
    as_completed = _blocking_iter(AsyncClient.as_completed)

    upload_files = _blocking(AsyncClient.upload_files)
    download_files = _blocking(AsyncClient.download_files)
    download_checkpoint = _blocking(AsyncClient.download_checkpoint)

    @validate_call
    def gather(
        self,
        futures: Iterable[Future[Any]],
        *,
        return_exceptions: bool = False,
        timeout: Duration | None = None,
        progress: bool = False,
    ) -> list[Any]:
        """Wait for calls and return their results in the order of `futures`.

        Args:
            futures: futures from `call` or `map`.
            return_exceptions: return exceptions as results, instead of raising the first one immediately.
            timeout: seconds to wait. None waits forever.
            progress: show a progress bar in a terminal or notebook.

        Raises:
            WaitTimedOut: the timeout expired. The calls continue.

        Example:
            >>> futures = client.map(int, ["1", "two", "3"])
            >>> client.gather(futures, return_exceptions=True)
            [1, ValueError("invalid literal for int() with base 10: 'two'"), 3]
        """
        calls = list(futures)
        with show_progress(CallProgress(calls)) if progress else contextlib.nullcontext():
            try:
                done = self._thread.run(
                    wait_all(calls, return_exceptions=return_exceptions, timeout_s=to_s(timeout))
                )
            except KeyboardInterrupt as interrupt:
                record_interrupted_wait(calls, interrupt)
                raise
        # Raise a call's exception on this thread: a SystemExit would stop the event loop.
        return collect_results(done, return_exceptions=return_exceptions)
