"""``from raftctl import Client``: the clients of ``raftctl.client``, which find a cluster by its name."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from raftctl import client
from raftctl.client.calls.driver import UNREACHABLE_TIMEOUT_S
from raftctl.discovery.find import find_endpoints

if TYPE_CHECKING:
    from multiprocessing.context import BaseContext


class AsyncClient(client.AsyncClient):
    """A client of one cluster, for programs with an event loop.

        async with AsyncClient() as client:
            power = await client.call(pow, 2, 10)

    It has the methods of `Client`, as coroutines.
    """

    def __init__(
        self,
        cluster: str | None = None,
        *,
        address: str | None = None,
        token: str | None = None,
        timeout_s: float | None = None,
        unreachable_timeout_s: float = UNREACHABLE_TIMEOUT_S,
    ) -> None:
        """Create a client. It connects with the first request. The arguments are those of `Client`."""
        endpoints = find_endpoints(cluster, address, token)
        super().__init__(
            endpoints,
            timeout_s=endpoints.timeout_s(timeout_s),
            unreachable_timeout_s=unreachable_timeout_s,
        )


class Client(client.Client):
    """A client of one cluster. It can be used by several threads at the same time.

        with Client() as client:
            power = client.call(pow, 2, 10).result()
            accepted = client.submit(Submission("shell", ("echo", "hello")))
            output = client.result(accepted.task_id)

    ``Client("test")`` chooses another cluster than the default. ``call`` and ``map`` run Python functions, ``submit``
    runs tasks of any kind, and ``status``, ``task``, ``tasks``, ``job`` and ``watch`` show what happens.
    """

    def __init__(
        self,
        cluster: str | None = None,
        *,
        address: str | None = None,
        token: str | None = None,
        timeout_s: float | None = None,
        unreachable_timeout_s: float = UNREACHABLE_TIMEOUT_S,
    ) -> None:
        """Create a client. It connects with the first request.

        Args:
            cluster: the name of a local cluster. If ``cluster`` and ``address`` are None, the cluster is that of
                RAFTCTL_ADDRESS, RAFTCTL_JOIN_FILE or RAFTCTL_CLUSTER, that of ``raftctl cluster use``, or ``default``.
            address: ``@FILE`` for a join file. ``host:port,...``, alone or before the ``@``, chooses the nodes to ask.
                An address alone does not say which cluster is meant, so it also needs ``cluster``, RAFTCTL_JOIN_FILE,
                or a default cluster that has these nodes.
            token: the secret that each call contains. None uses that of the local cluster, the join file or the task.
            timeout_s: how long to repeat a request before it fails, in seconds. None is 10 seconds, or longer if the
                elections of the cluster take long.
            unreachable_timeout_s: if no node answers for this many seconds, the futures of all calls fail.

        Raises:
            CliError: there is no such cluster.
            UsageError: an address or the token is not valid, or the cluster of an address is not known.
        """
        endpoints = find_endpoints(cluster, address, token)
        super().__init__(
            endpoints,
            timeout_s=endpoints.timeout_s(timeout_s),
            unreachable_timeout_s=unreachable_timeout_s,
        )


class RaftExecutor(client.RaftExecutor):
    """Runs calls on a cluster. It can replace ``concurrent.futures.ProcessPoolExecutor``.

        with RaftExecutor() as executor:
            squares = list(executor.map(lambda x: x * x, range(10)))

    ``RaftExecutor(cluster="test", retries=2)`` chooses a cluster, and options for all calls.
    """

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: BaseContext | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        *,
        cluster: str | None = None,
        address: str | None = None,
        token: str | None = None,
        unreachable_timeout_s: float = UNREACHABLE_TIMEOUT_S,
        **options: Any,
    ) -> None:
        """Create an executor. It connects with the first call.

        Args:
            max_workers: how many calls may run at a time. By default, all slots of the cluster can be used.
            mp_context: with the context "spawn" or "forkserver" of ``multiprocessing``, each interpreter imports the
                main file, and finds functions and classes there by name.
            initializer: a function that each interpreter calls before its first call. If it fails, the executor is
                broken.
            initargs: its arguments.
            cluster: the name of a local cluster; see `Client`.
            address: a join file, or the nodes to ask; see `Client`.
            token: the secret that each call contains; see `Client`.
            unreachable_timeout_s: if no node answers for this many seconds, the executor is broken.
            options: ``cancel_on_disconnect=True`` cancels all calls, also running ones, after Ctrl-C or if this process
                dies. The cluster notices the death after a minute (the setting ``client_timeout_ms``).
                ``project="DIRECTORY"`` runs all calls in copies of a Python project, with its packages; see
                `Client.upload_project`. All others are fields of the `Submission` of each call, such as ``priority``
                and ``retries``.

        Raises:
            ValueError: ``max_workers`` is not positive.
            TypeError: a submission has no such field.
            CliError: there is no such cluster.
        """
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        super().__init__(
            find_endpoints(cluster, address, token),
            max_workers,
            mp_context,
            initializer,
            initargs,
            unreachable_timeout_s=unreachable_timeout_s,
            **options,
        )
