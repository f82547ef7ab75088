"""The function call API that `Client` and `AsyncClient` share."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, Unpack, overload

from raftctl.base.arguments import attribute_error
from raftctl.calls import background
from raftctl.calls.futures import Future
from raftctl.calls.maps.map_env import are_lazy
from raftctl.calls.submitter import (
    ENQUEUE_OPTIONS,
    CallSubmitter,
    enqueue_only_error,
)
from raftctl.client.models import Accepted
from raftctl.client.process.loop_thread import LoopThread
from raftctl.client.submission import CallOptions, EnqueueOptions

C = TypeVar("C", bound="Caller")
P = ParamSpec("P")
T = TypeVar("T")


class Caller:
    """Calls functions on the cluster nodes that allow ``python`` tasks."""

    _parent: Caller  # keeps the client from being garbage collected and closed

    def __init__(self, submitter: CallSubmitter) -> None:
        self._submitter = submitter
        self._enqueue_options = sorted(name for name in ENQUEUE_OPTIONS if getattr(submitter.template, name))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._submitter.session}>"

    if not TYPE_CHECKING:  # type checkers would accept misspelled names

        def __getattr__(self, name: str) -> object:
            raise attribute_error(
                self, name, "call(fn), client.submit(submission), or client.status() for nodes"
            )

    @overload
    def call(
        self, fn: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T]: ...
    @overload
    def call(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]: ...
    def call(self, fn: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule ``fn(*args, **kwargs)`` on the cluster and return its future immediately.

        The function and its arguments are serialized with cloudpickle before this method returns. Lambdas, closures and
        definitions in the main module are pickled by value; other functions and classes are imported on the node. Only
        nodes with the same Python minor version are eligible. Execution is at-least-once: if a node is lost, the
        function may run again, but only one result is used.

        An argument can be another call's future. The new call then waits for it and receives its result, or fails with
        the same error. Type checkers accept this if `fn` is a ``Callable[..., T]``.

        All errors, including pickling errors, are raised by the future.

        The call does not block on the network, and calls made in a loop are submitted in batches. A large argument that
        several calls share stays in the cluster for 20 seconds after the last one, and busy slots cache up to 256 MiB
        of such arguments. If no call starts within a few seconds, the client logs why, except for waits that ``delay``
        or ``after`` requested.

        Inside a task, a failed or stopped function's named calls continue, and so do calls to another cluster and those
        that you retry. A function that raises waits until its named calls are acknowledged, but those with an
        unfinished future argument are cancelled. For deep recursion, a nested `Client` starts fewer processes than an
        executor.

        Example:
            >>> power = client.call(pow, 2, 10)
            >>> power.result()
            1024
            >>> client.call(divmod, power, 1000).result()  # a future as an argument
            (1, 24)
        """
        if self._enqueue_options:
            raise enqueue_only_error(self._enqueue_options[0])
        return self._submitter.send(self._submitter.prepare(fn, args, kwargs))

    @overload
    def map(
        self, fn: Callable[..., Coroutine[Any, Any, T]], /, *iterables: Iterable[Any], chunksize: int = 1
    ) -> list[Future[T]]: ...
    @overload
    def map(
        self, fn: Callable[..., T], /, *iterables: Iterable[Any], chunksize: int = 1
    ) -> list[Future[T]]: ...
    def map(
        self, fn: Callable[..., Any], /, *iterables: Iterable[Any], chunksize: int = 1
    ) -> list[Future[T]]:
        """Call `fn` for each tuple in ``zip(*iterables)``, and return the futures in order.

        The environment and working directory are captured once for all calls.

        With the ``name`` option, the calls form one job, and any process can reattach to it with `futures`. Pickling
        errors are then raised immediately, and a `Client` blocks until the job is accepted or raises if it is rejected.

        A named map reads and uploads its whole input; with an `AsyncClient`, that happens after it returns. A chunk
        with a failed item counts as a failed task, and a retry reruns all of it. That item's asyncio tasks are
        cancelled before the next item, but its threads and children run until the chunk finishes.

        Args:
            fn: the function to call.
            *iterables: one iterable per positional argument.
            chunksize: run this many consecutive items in one task. Each still has its own future and exception, but
                cancellation, retries, limits, crashes and pickling errors affect the whole chunk. Arguments cannot be
                futures. Each future takes about 700 bytes of this program's memory.

        Raises:
            ValueError: `chunksize` is not positive.
            InvalidArguments: a named map is empty, or has a future as an argument. Nothing is submitted.

        Example:
            >>> futures = client.map(pow, [2, 3, 4], [5, 4, 3])
            >>> client.gather(futures)
            [32, 81, 64]
        """
        if self._enqueue_options:
            raise enqueue_only_error(self._enqueue_options[0])
        return self._submitter.map(fn, zip(*iterables, strict=False), chunksize, is_lazy=are_lazy(iterables))

    def with_options(self, **options: Unpack[CallOptions]) -> Caller:
        """Return a caller that applies these options to every call and background job.

        Args:
            **options: `Submission` fields such as ``retries``. In addition, ``send_modules=False`` skips uploading this
                program's modules to remote nodes that already have them installed, and ``forward_output=False``
                keeps the calls' stdout, stderr and log records out of this program's. ``request_id``, ``cron``,
                ``timezone`` and ``replace`` apply only to ``enqueue``. ``share`` lists the files, directories and
                glob patterns that calls see on a node that lacks this program's directory; ``"."`` shares all of it.
                ``share_limit`` bounds their size, and is ``"100M"`` by default.

        Raises:
            TypeError: an option is unknown, or is a field that `call` sets itself, such as ``args``.
            InvalidRequest: a directory does not exist, or an option value is invalid.

        Example:
            >>> urgent = client.with_options(priority=5, retries=3, run_timeout="10m")
            >>> urgent.call(pow, 2, 10).result()
            1024
            >>> client.gather(urgent.map(abs, [-1, -2]))
            [1, 2]
        """
        return self._derive(Caller, dict(options))

    def _derive(self, cls: type[C], options: dict[str, Any]) -> C:
        caller = cls(self._submitter.with_options(options, can_enqueue=True))
        caller._parent = self
        return caller


class BlockingCaller(Caller):
    """A `Caller` that can also enqueue background jobs, as returned by `Client.with_options`."""

    _thread: LoopThread

    def enqueue(self, fn: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Accepted:
        """Submit ``fn(*args, **kwargs)`` as a background job, and return its id once the task is durable.

        The function is pickled and run as in `call`, at least once. The task outlives this program: neither Ctrl-C nor
        `close` cancels it. Its output stays on the node, where `logs` reads it.

        Repeating a ``request_id`` returns the original task, even if that has failed. The function's qualified name and
        the arguments' values must match; the other options are not compared. With ``cron``, the task is a schedule.

        A ``request_id`` needs arguments of these exact types. None, bool, int, float, complex, str, bytes, bytearray,
        range, Decimal, Fraction, UUID, Path, date, time, datetime and timedelta are compared by type and value. So are
        the contents of a list, tuple, set, frozenset, dict, dataclass, named tuple, Pydantic 2 model, bound method or
        ``functools.partial``. Enum members, and module-level functions and classes, are compared by name.

        A job gets this program's variables as of now, and a schedule keeps them for all its runs. A job does not count
        towards ``max_in_flight``. Inside a task, it has no parent and inherits no priority, and it can register a
        schedule only if its owner has an invitation.

        A process reads its modules' files at its first `enqueue`, and tracebacks show that source. On a remote cluster,
        the job carries all uploaded modules, imported or not. Jobs never share an interpreter with ordinary calls. If a
        failed job's exit exceeds its ``run_timeout``, only `logs` shows the exception. The fresh import counts against
        the next attempt's timeout.

        Raises:
            TypeError: `fn` does not take these arguments. Options belong in `with_options`.
            InvalidArguments: an argument is a future; or there is a ``request_id``, and the callable or an argument
                cannot be compared by value, such as a lambda.
            InvalidRequest: ``request_id`` is combined with ``cron``, or ``replace`` has no ``name``.
            RequestIdConflict: the ``request_id`` was used with another function or other arguments.
            Unavailable: the request timed out, but may still be accepted. Repeat it with the same ``request_id``.
            Exception: whatever pickling raised.

        Example:
            >>> once = client.with_options(request_id="invoice-17")
            >>> accepted = once.enqueue(sum, [120, 35])
            >>> once.enqueue(sum, [120, 35]).duplicate
            True
            >>> client.future(accepted.task_id).result()  # later, in any process
            155
        """
        call = background.prepare(self._submitter, fn, args, kwargs)
        return self._thread.run(background.submit(self._submitter, call))

    def with_options(self, **options: Unpack[EnqueueOptions]) -> BlockingCaller:
        """Return a caller that applies these options to every call and background job."""
        caller = self._derive(BlockingCaller, dict(options))
        caller._thread = self._thread  # noqa: SLF001  # an instance of this class
        return caller

    with_options.__doc__ = Caller.with_options.__doc__


class AsyncCaller(Caller):
    """A `Caller` that can also enqueue background jobs, as returned by `AsyncClient.with_options`."""

    async def enqueue(self, fn: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Accepted:
        """See `BlockingCaller.enqueue`."""
        call = background.prepare(self._submitter, fn, args, kwargs)
        return await background.submit(self._submitter, call)

    enqueue.__doc__ = BlockingCaller.enqueue.__doc__

    def with_options(self, **options: Unpack[EnqueueOptions]) -> AsyncCaller:
        """Return a caller that applies these options to every call and background job."""
        return self._derive(AsyncCaller, dict(options))

    with_options.__doc__ = Caller.with_options.__doc__
