"""Calling functions on the cluster: the methods that `AsyncClient` and `Client` share."""

from __future__ import annotations

import concurrent.futures
import logging
import reprlib
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any, ParamSpec, TypeVar

from msgspec.structs import fields, replace

from raftctl.client import pickling, wire
from raftctl.client.calls import futures
from raftctl.client.calls.core import Call
from raftctl.client.calls.futures import Future
from raftctl.client.calls.named_map import MapRegistry, NamedMap
from raftctl.client.map_input import MapInput
from raftctl.client.models import Submission
from raftctl.client.parts import NO_CALL, pickle_call
from raftctl.client.program.runtime_env import PackedEnv, RuntimeEnv
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.file_names import PROJECT

log = logging.getLogger(__name__)  # without other settings, Python prints its warnings to stderr

P = ParamSpec("P")
T = TypeVar("T")

LARGE_CALL_BYTES = 1_000_000
"""The client warns about larger calls."""

_LARGE_CALL_WARNING = (
    "a call of %s has %.1f MB: its arguments, and the global variables and objects that it uses. Equal parts of "
    "several calls are sent only once, but each call reads all of them. Is this too slow? Then load the data in the "
    "function, or do more in each call"
)

_RESERVED_FIELDS = frozenset(
    {"kind", "args", "payload", "array", "request_id", "cron", "zone", "replace", "literal_braces"}
)
"""The fields of `Submission` that `Caller` sets for each call, and those of schedules, which have no result."""

_CHUNK_SAFE_OPTIONS = ("priority", "require", "owner", "files", "client", "backoff", "grace_ms")
"""The options that mean the same for a task with one call and for a task with many."""

DEFAULT_TEMPLATE = Submission("python", args=(f"{sys.version_info.major}.{sys.version_info.minor}",))
"""A call without options. Its argument is the version of Python, because pickled code does not run on another one."""


class Caller:
    """Calls functions on the cluster, on nodes that allow tasks of the kind ``python``."""

    def __init__(
        self, maps: MapRegistry, surroundings: RuntimeEnv, template: Submission = DEFAULT_TEMPLATE
    ) -> None:
        self._maps = maps
        self._calls = maps.calls  # sends the calls of the client, and completes their futures
        self._surroundings = surroundings
        self._template = template
        # Functions are usually called many times. So store the message for each function name, without the arguments.
        # The messages and the environment that they contain are replaced together, because threads share them.
        self._messages: tuple[PackedEnv | None, dict[str, pb.Submission]] = (None, {})
        self._in_batch = threading.local()  # empty outside of `_batch`
        self._warned: set[str] = set()  # the names of functions whose calls are large

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._calls}>"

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
        call = self._prepare(fn, args, kwargs)
        self._send(call)
        return call.future

    def map(self, fn: Callable[..., T], /, *iterables: Iterable[Any]) -> list[Future[T]]:
        """Run `fn` once for each tuple of ``zip(*iterables)``; return the futures in that order.

        All calls get the environment and the directory that this program has now.

        With the option ``name``, the calls are one job, which `futures` finds again in any program. Errors of pickling
        are then raised at once. A `Client` returns when the cluster has accepted the job, and raises a refusal.
        """
        rows = self._as_job(fn, zip(*iterables, strict=False))
        if isinstance(rows, NamedMap):
            found = rows.futures
            rows.submit()
            return found
        with self._batch():
            return [self.call(fn, *row) for row in rows]

    def _as_job(
        self, fn: Callable[..., Any], rows: Iterator[tuple[Any, ...]]
    ) -> NamedMap | Iterable[tuple[Any, ...]]:
        """Return the job of a named map, without submitting it. Return the rows if they must be single calls."""
        name = self._template.name
        if not name or not callable(fn):
            return rows
        sent, pickled = self._surroundings.pack(), MapInput()
        pickled.add(pickling.dump_value(fn, sent.by_name))
        read = []
        for row in rows:
            read.append(row)
            if any(isinstance(one, concurrent.futures.Future) for one in row):
                return chain(read, rows)
            pickled.add(pickling.dump_value(row, sent.by_name))
        if not read:
            return read
        named = NamedMap(self._maps, name, len(read))
        named.prepare(self._get_message(name, sent), sent, pickled)
        named.kept = (fn, read) if "multiprocessing.managers" in sys.modules else None
        return named

    @contextmanager
    def _batch(self) -> Iterator[None]:
        """Give all calls that this thread makes in the block the environment and directory of the first one.

        Finding out whether these have changed takes a third of the time that this process needs for a call.
        """
        self._in_batch.is_open = True
        try:
            yield
        finally:
            vars(self._in_batch).clear()

    def _find_surroundings(self) -> PackedEnv:
        batch = vars(self._in_batch)
        if not batch:
            return self._surroundings.pack()
        if "sent" not in batch:
            batch["sent"] = self._surroundings.pack()
        found: PackedEnv = batch["sent"]
        return found

    def with_options(self, **options: Any) -> Caller:
        """Return a caller whose calls have these options. An option is a field of `Submission`, such as ``retries``.

            client.with_options(retries=3, priority=5).map(fn, xs)

        There is one more option, ``send_modules``. With False, nodes on other machines do not get the modules of this
        program. Choose this if the modules are installed there.

        Raises:
            TypeError: `Submission` has no such field, or `call` itself sets this field, for example ``args``.
            InvalidRequest: there is no such directory, or the value of an option is invalid.
        """
        known = {field.name for field in fields(Submission)} - _RESERVED_FIELDS
        for name in options.keys() - known - {"send_modules", "setup"}:
            raise TypeError(f"{name!r} is not an option of a call; try: {', '.join(sorted(known))}")
        given = Submission("python", **{name: options[name] for name in known & options.keys()})
        wire.encode_submission(given)  # refuse an invalid option once, and not in each call
        options = {name: getattr(given, name, value) for name, value in options.items()}
        names = {"cwd", "inherit_env", "env", "send_modules", "setup"}
        own: dict[str, Any] = {name: options.pop(name) for name in names & options.keys()}
        if PROJECT in options.get("files", {}):
            own["send_modules"] = False  # the task already gets all modules with the files of its project
        surroundings = self._surroundings.with_options(**own) if own else self._surroundings
        return Caller(self._maps, surroundings, replace(self._template, **options))

    @property
    def _can_share_tasks(self) -> bool:
        """Whether several calls may run in one task: no option, such as ``retries``, is meant for each call."""
        shared = {name: getattr(self._template, name) for name in _CHUNK_SAFE_OPTIONS}
        return replace(DEFAULT_TEMPLATE, **shared) == self._template and not self._surroundings.is_private

    def _prepare(self, fn: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Return a new call, without sending it. If it cannot be pickled, its future fails."""
        if not callable(fn):
            raise TypeError(
                f"{reprlib.repr(fn)} cannot be called; for a task that is not a function, try: "
                "Client().submit(Submission('shell', ('echo', 'hello')))"
            )
        future = Future[T](self._calls)
        try:
            sent = self._find_surroundings()
            message = self._get_message(self._template.name or pickling.function_name(fn), sent)
            args, kwargs, awaited = futures.extract_futures(args, kwargs)
            pickled = pickle_call(fn, args, kwargs, by_name=sent.by_name)
        except Exception as error:  # pickling runs code of the user's classes, which can raise anything
            future.set_exception(error)
            return Call(future, pb.Submission(), NO_CALL)
        if pickled.size_bytes > LARGE_CALL_BYTES and message.name not in self._warned:
            self._warned.add(message.name)
            log.warning(_LARGE_CALL_WARNING, message.name, pickled.size_bytes / 1_000_000)
        # A manager deletes an object with its last proxy, which may be among the arguments.
        kept = (fn, args, kwargs) if "multiprocessing.managers" in sys.modules else None
        return Call(future, message, pickled, sent.blobs, awaited, kept=kept)

    def _get_message(self, name: str, sent: PackedEnv) -> pb.Submission:
        """Return the submission for a call with this name. Raises InvalidRequest if an option is not valid."""
        cached_for, messages = self._messages
        if sent is not cached_for:
            messages = {}
            self._messages = (sent, messages)
        message = messages.get(name)
        if message is None:
            priority = self._template.priority + self._calls.notice.priority
            message = wire.encode_submission(replace(self._template, priority=priority))
            message.name = name  # not validated: a function may be called `all` or `t1`
            sent.add_to(message)
            message.refuse_other_python = self._surroundings.is_local
            messages[name] = message
        return message

    def _send(self, call: Call) -> None:
        """Send a call that `_prepare` returned."""
        if not call.future.done():
            self._calls.start(call)
