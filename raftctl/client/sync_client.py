"""`Client`: the same methods as `AsyncClient`, for programs without an event loop.

Each method runs the method of an `AsyncClient` in a `LoopThread`, and has its arguments, types and docstring.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from raftctl.base.arguments import validate_call
from raftctl.client.administration import Administration
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls.caller import Caller
from raftctl.client.calls.driver import MAX_IN_FLIGHT, UNREACHABLE_TIMEOUT_S
from raftctl.client.calls.futures import Future, collect_results, wait_all
from raftctl.client.calls.progress import CallProgress, show_progress
from raftctl.client.connection import get_connection
from raftctl.client.process.loop_thread import LoopThread
from raftctl.discovery.endpoints import Endpoints
from raftctl.discovery.find import find_endpoints

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
P = ParamSpec("P")
T = TypeVar("T")


class _SyncWrapper(Generic[A_co]):
    """An object whose methods wait for those of an asynchronous object."""

    _async: A_co
    _thread: LoopThread


def _blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_SyncWrapper[A], P], T]:
    """Return a method that waits for the result of the coroutine `method`."""

    @functools.wraps(method)
    def wait(self: _SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.run(method(self._async, *args, **kwargs))

    return wait


def _blocking_iter(
    method: Callable[Concatenate[A, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[_SyncWrapper[A], P], Iterator[T]]:
    """Return a method that iterates over the asynchronous generator `method`."""

    @functools.wraps(method)
    def iterate(self: _SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return self._thread.iterate(method(self._async, *args, **kwargs))

    # Without this, `help` would say that the method returns an asynchronous generator.
    signature = inspect.signature(method)
    return_type = re.sub(r"AsyncGenerator\[(.*), None\]", r"Iterator[\1]", signature.return_annotation)
    vars(iterate)["__signature__"] = signature.replace(return_annotation=return_type)
    return iterate


class BlockingAdministration(_SyncWrapper[Administration]):
    """The methods for operators. A `Client` has them as ``client.admin``.

    In all methods, `timeout_s` is how long to try, in seconds; None means the client's own timeout. `node` is the
    name or the address of a node. All methods raise a `RaftdError` if no node answers in time.
    """

    def __init__(self, admin: Administration, thread: LoopThread) -> None:
        self._async = admin
        self._thread = thread

    members = _blocking(Administration.members)
    add_member = _blocking(Administration.add_member)
    promote_member = _blocking(Administration.promote_member)
    remove_member = _blocking(Administration.remove_member)
    check_departure = _blocking(Administration.check_departure)
    transfer_leadership = _blocking(Administration.transfer_leadership)
    why_no_leader = _blocking(Administration.why_no_leader)
    node_info = _blocking(Administration.node_info)
    node_infos = _blocking(Administration.node_infos)
    ask_all_nodes = _blocking(Administration.ask_all_nodes)
    watch_raft = _blocking_iter(Administration.watch_raft)
    read_log = _blocking(Administration.read_log)
    take_snapshot = _blocking(Administration.take_snapshot)
    backup = _blocking(Administration.backup)
    set_eligibility = _blocking(Administration.set_eligibility)
    set_labels = _blocking(Administration.set_labels)
    declare_node_dead = _blocking(Administration.declare_node_dead)
    forget_node = _blocking(Administration.forget_node)
    settings = _blocking(Administration.settings)
    set_settings = _blocking(Administration.set_settings)
    invite = _blocking(Administration.invite)
    uninvite = _blocking(Administration.uninvite)
    renew_key = _blocking(Administration.renew_key)
    invitations = _blocking(Administration.invitations)


class Client(Caller, _SyncWrapper[AsyncClient]):
    """A client of one cluster. It can be used by several threads at the same time.

        with Client() as client:
            power = client.call(pow, 2, 10).result()
            accepted = client.submit(Submission("shell", ("echo", "hello")))
            output = client.result(accepted.task_id)

    ``Client("test")`` chooses another cluster than the default. ``call`` and ``map`` run Python functions, ``submit``
    runs tasks of any kind, and ``status``, ``task``, ``tasks``, ``job`` and ``watch`` show what happens. ``admin`` has
    the methods for operators.

    Each method finds the leader by itself. If a request fails but may succeed later, the method repeats it for up to
    `timeout_s` seconds, and then raises a `RaftdError`.
    """

    @validate_call
    def __init__(
        self,
        cluster: str | Endpoints | None = None,
        *,
        address: str | None = None,
        token: str | None = None,
        timeout_s: float | None = None,
        unreachable_timeout_s: float = UNREACHABLE_TIMEOUT_S,
        max_in_flight: int = MAX_IN_FLIGHT,
    ) -> None:
        """Create a client. It connects with the first request.

        Args:
            cluster: the name of a local cluster, or `Endpoints`. If ``cluster`` and ``address`` are None, the cluster
                is that of RAFTCTL_ADDRESS, RAFTCTL_JOIN_FILE or RAFTCTL_CLUSTER, that of ``raftctl cluster use``, or
                ``default``.
            address: ``@FILE`` for a join file. ``host:port,...``, alone or before the ``@``, chooses the nodes to ask.
                An address alone does not say which cluster is meant, so it also needs ``cluster``, RAFTCTL_JOIN_FILE,
                or a default cluster that has these nodes.
            token: the secret that each call contains. None uses that of the local cluster, the join file or the task.
            timeout_s: how long to repeat a request before it fails, in seconds. None is 10 seconds, or longer if the
                elections of the cluster take long.
            unreachable_timeout_s: if no node answers for this many seconds, the futures of all calls fail.
            max_in_flight: how many calls of functions may be in the cluster at a time; others wait in this process.

        Raises:
            CliError: there is no such cluster.
            UsageError: an address or the token is not valid, or the cluster of an address is not known.
        """
        endpoints = find_endpoints(cluster, address, token)

        async def connect() -> AsyncClient:
            return AsyncClient(
                endpoints,
                timeout_s=timeout_s,
                unreachable_timeout_s=unreachable_timeout_s,
                max_in_flight=max_in_flight,
            )

        self._thread = LoopThread()
        self._async = self._thread.run(connect())
        self._connection = get_connection(self._async)
        self._connection.attach(self._thread)
        super().__init__(self._connection.maps, self._connection.runtime_env)
        self.admin = BlockingAdministration(self._async.admin, self._thread)
        self.cluster = endpoints.cluster  # the cluster's name; empty if only addresses are known

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Requests that other threads are making fail with `ClientClosed`. Idempotent.

        Does nothing in a fork of the process that created the client.
        """
        self._thread.close(self._connection.close, self._connection.driver.join)

    submit = _blocking(AsyncClient.submit)
    submit_many = _blocking(AsyncClient.submit_many)
    submit_graph = _blocking(AsyncClient.submit_graph)
    retry = _blocking(AsyncClient.retry)
    purge = _blocking(AsyncClient.purge)
    cancel = _blocking(AsyncClient.cancel)
    set_priority = _blocking(AsyncClient.set_priority)
    pause = _blocking(AsyncClient.pause)
    resume = _blocking(AsyncClient.resume)
    signal = _blocking(AsyncClient.signal)
    keep_alive = _blocking(AsyncClient.keep_alive)

    whoami = _blocking(AsyncClient.whoami)
    task = _blocking(AsyncClient.task)
    tasks = _blocking_iter(AsyncClient.tasks)
    job = _blocking(AsyncClient.job)
    reused_tasks = _blocking(AsyncClient.reused_tasks)
    jobs = _blocking_iter(AsyncClient.jobs)
    explain = _blocking(AsyncClient.explain)
    demand = _blocking(AsyncClient.demand)
    status = _blocking(AsyncClient.status)
    cluster_view = _blocking(AsyncClient.cluster_view)
    attempts = _blocking(AsyncClient.attempts)

    watch = _blocking_iter(AsyncClient.watch)
    wait = _blocking(AsyncClient.wait)
    current_task_ids = _blocking(AsyncClient.current_task_ids)
    wait_job = _blocking(AsyncClient.wait_job)
    result = _blocking(AsyncClient.result)
    logs = _blocking_iter(AsyncClient.logs)
    release_output = _blocking(AsyncClient.release_output)
    futures = _blocking(AsyncClient.futures)
    as_completed = _blocking_iter(AsyncClient.as_completed)

    blob_put = _blocking(AsyncClient.blob_put)
    blob_put_file = _blocking(AsyncClient.blob_put_file)
    blob_get = _blocking(AsyncClient.blob_get)
    blob_get_file = _blocking(AsyncClient.blob_get_file)
    blob_stat = _blocking(AsyncClient.blob_stat)
    blobs = _blocking(AsyncClient.blobs)
    blob_name = _blocking(AsyncClient.blob_name)
    blob_keep = _blocking(AsyncClient.blob_keep)
    blob_verify = _blocking(AsyncClient.blob_verify)
    blob_remove = _blocking(AsyncClient.blob_remove)
    upload_files = _blocking(AsyncClient.upload_files)
    upload_project = _blocking(AsyncClient.upload_project)
    download_files = _blocking(AsyncClient.download_files)

    @validate_call
    def gather(
        self,
        futures: Iterable[Future[Any]],
        *,
        return_exceptions: bool = False,
        timeout_s: float | None = None,
        progress: bool = False,
    ) -> list[Any]:
        """Wait for calls; return their results in the order of `futures`.

        Args:
            futures: what `call` or `map` returned.
            return_exceptions: return exceptions in the place of results. Otherwise, raise the first exception at once.
            timeout_s: how long to wait, in seconds; None waits forever.
            progress: show a line with the number of calls that have ended, if stdout is a terminal or a notebook.

        Raises:
            WaitTimedOut: not all have ended in time; they continue.
        """
        calls = list(futures)
        with show_progress(CallProgress(calls)) if progress else contextlib.nullcontext():
            done = self._thread.run(wait_all(calls, return_exceptions=return_exceptions, timeout_s=timeout_s))
        # Raise the exception of a failed call here, not on the event loop: a SystemExit would stop the loop.
        return collect_results(done, return_exceptions=return_exceptions)
