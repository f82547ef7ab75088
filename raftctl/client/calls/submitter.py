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
from typing import Any, TypeVar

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


class CallSubmitter:
    """Calls functions on the cluster, on nodes that allow tasks of the kind ``python``."""

    def __init__(
        self, maps: MapRegistry, runtime_env: RuntimeEnv, template: Submission = DEFAULT_TEMPLATE
    ) -> None:
        self.maps = maps
        self._check_fork = maps.fork_guard.check
        self._calls = maps.calls  # sends the calls of the client, and completes their futures
        self.runtime_env = runtime_env
        self.template = template
        # Functions are usually called many times. So store the message for each function name, without the arguments.
        # The messages and the environment that they contain are replaced together, because threads share them.
        self._messages: tuple[PackedEnv | None, dict[str, pb.Submission]] = (None, {})
        self._in_batch = threading.local()  # empty outside of `batch`
        self._warned: set[str] = set()  # the names of functions whose calls are large

    def prepare_map(
        self, fn: Callable[..., Any], rows: Iterator[tuple[Any, ...]]
    ) -> NamedMap | Iterable[tuple[Any, ...]]:
        """Return the job of a named map, without submitting it. Return the rows if they must be single calls."""
        name = self.template.name
        if not name or not callable(fn):
            return rows
        sent, pickled = self.runtime_env.pack(), MapInput()
        pickled.add(pickling.dump_value(fn, sent.by_name))
        read = []
        for row in rows:
            read.append(row)
            if any(isinstance(one, concurrent.futures.Future) for one in row):
                return chain(read, rows)
            pickled.add(pickling.dump_value(row, sent.by_name))
        if not read:
            return read
        named = NamedMap(self.maps, name, len(read))
        named.prepare(self._get_message(name, sent), sent, pickled)
        named.kept = (fn, read) if "multiprocessing.managers" in sys.modules else None
        return named

    @contextmanager
    def batch(self) -> Iterator[None]:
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
            return self.runtime_env.pack()
        if "sent" not in batch:
            batch["sent"] = self.runtime_env.pack()
        found: PackedEnv = batch["sent"]
        return found

    def with_options(self, **options: Any) -> CallSubmitter:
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
        runtime_env = self.runtime_env.with_options(**own) if own else self.runtime_env
        return CallSubmitter(self.maps, runtime_env, replace(self.template, **options))

    @property
    def allows_chunking(self) -> bool:
        """Whether several calls may run in one task: no option, such as ``retries``, is meant for each call."""
        shared = {name: getattr(self.template, name) for name in _CHUNK_SAFE_OPTIONS}
        return replace(DEFAULT_TEMPLATE, **shared) == self.template and not self.runtime_env.is_private

    def prepare(self, fn: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Return a new call, without sending it. If it cannot be pickled, its future fails."""
        if not callable(fn):
            raise TypeError(
                f"{reprlib.repr(fn)} cannot be called; for a task that is not a function, try: "
                "Client().submit(Submission('shell', ('echo', 'hello')))"
            )
        future = Future[T](self._calls)
        try:
            sent = self._find_surroundings()
            message = self._get_message(self.template.name or pickling.function_name(fn), sent)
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
            priority = self.template.priority + self._calls.notifier.priority
            message = wire.encode_submission(replace(self.template, priority=priority))
            message.name = name  # not validated: a function may be called `all` or `t1`
            sent.add_to(message)
            message.refuse_other_python = self.runtime_env.is_local
            messages[name] = message
        return message

    def send(self, call: Call) -> Future[Any]:
        """Send a prepared call and return its future. Raises RaftdError after a fork."""
        future = call.future
        if not future.done():
            self._check_fork()
            self._calls.start(call)
        return future
