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
        self._driver = maps.driver  # sends the calls of the client, and completes their futures
        self.runtime_env = runtime_env
        self.template = template
        # Functions are usually called many times. So store the message for each function name, without the arguments.
        # The messages and the environment that they contain are replaced together, because threads share them.
        self._messages: tuple[PackedEnv | None, dict[str, pb.Submission]] = (None, {})
        self._batch_state = threading.local()  # empty outside of `batch`
        self._warned: set[str] = set()  # the names of functions whose calls are large

    def prepare_map(
        self, fn: Callable[..., Any], rows: Iterator[tuple[Any, ...]]
    ) -> NamedMap | Iterable[tuple[Any, ...]]:
        """Return the job of a named map, without submitting it. Return the rows if they must be single calls."""
        name = self.template.name
        if not name or not callable(fn):
            return rows
        env, pickled = self.runtime_env.pack(), MapInput()
        pickled.add(pickling.dump_value(fn, env.by_name))
        consumed = []
        for row in rows:
            consumed.append(row)
            if any(isinstance(arg, concurrent.futures.Future) for arg in row):
                return chain(consumed, rows)
            pickled.add(pickling.dump_value(row, env.by_name))
        if not consumed:
            return consumed
        named_map = NamedMap(self.maps, name, len(consumed))
        named_map.prepare(self._get_message(name, env), env, pickled)
        named_map.refs = (fn, consumed) if "multiprocessing.managers" in sys.modules else None
        return named_map

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Give all calls that this thread makes in the block the environment and directory of the first one.

        Finding out whether these have changed takes a third of the time that this process needs for a call.
        """
        self._batch_state.is_open = True
        try:
            yield
        finally:
            vars(self._batch_state).clear()

    def _pack_env(self) -> PackedEnv:
        batch = vars(self._batch_state)
        if not batch:
            return self.runtime_env.pack()
        if "env" not in batch:
            batch["env"] = self.runtime_env.pack()
        env: PackedEnv = batch["env"]
        return env

    def with_options(self, **options: Any) -> CallSubmitter:
        """Return a caller whose calls have these options. An option is a field of `Submission`, such as ``retries``.

            client.with_options(retries=3, priority=5).map(fn, xs)

        There is one more option, ``send_modules``. With False, nodes on other machines do not get the modules of this
        program. Choose this if the modules are installed there.

        Raises:
            TypeError: `Submission` has no such field, or `call` itself sets this field, for example ``args``.
            InvalidRequest: there is no such directory, or the value of an option is invalid.
        """
        valid_names = {field.name for field in fields(Submission)} - _RESERVED_FIELDS
        for name in options.keys() - valid_names - {"send_modules", "setup"}:
            raise TypeError(f"{name!r} is not an option of a call; try: {', '.join(sorted(valid_names))}")
        parsed = Submission("python", **{name: options[name] for name in valid_names & options.keys()})
        wire.encode_submission(parsed)  # refuse an invalid option once, and not in each call
        options = {name: getattr(parsed, name, value) for name, value in options.items()}
        env_names = {"cwd", "inherit_env", "env", "send_modules", "setup"}
        env_options: dict[str, Any] = {name: options.pop(name) for name in env_names & options.keys()}
        if PROJECT in options.get("files", {}):
            env_options["send_modules"] = (
                False  # the task already gets all modules with the files of its project
            )
        runtime_env = self.runtime_env.with_options(**env_options) if env_options else self.runtime_env
        return CallSubmitter(self.maps, runtime_env, replace(self.template, **options))

    @property
    def allows_chunking(self) -> bool:
        """Whether several calls may run in one task: no option, such as ``retries``, is meant for each call."""
        safe_options = {name: getattr(self.template, name) for name in _CHUNK_SAFE_OPTIONS}
        return replace(DEFAULT_TEMPLATE, **safe_options) == self.template and not self.runtime_env.is_private

    def prepare(self, fn: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Return a new call, without sending it. If it cannot be pickled, its future fails."""
        if not callable(fn):
            raise TypeError(
                f"{reprlib.repr(fn)} cannot be called; for a task that is not a function, try: "
                "Client().submit(Submission('shell', ('echo', 'hello')))"
            )
        future = Future[T](self._driver)
        try:
            env = self._pack_env()
            message = self._get_message(self.template.name or pickling.function_name(fn), env)
            args, kwargs, dependencies = futures.extract_futures(args, kwargs)
            pickled = pickle_call(fn, args, kwargs, by_name=env.by_name)
        except Exception as error:  # pickling runs code of the user's classes, which can raise anything
            future.set_exception(error)
            return Call(future, pb.Submission(), NO_CALL)
        if pickled.size_bytes > LARGE_CALL_BYTES and message.name not in self._warned:
            self._warned.add(message.name)
            log.warning(_LARGE_CALL_WARNING, message.name, pickled.size_bytes / 1_000_000)
        # A manager deletes an object with its last proxy, which may be among the arguments.
        refs = (fn, args, kwargs) if "multiprocessing.managers" in sys.modules else None
        return Call(future, message, pickled, env.blobs, dependencies, refs=refs)

    def _get_message(self, name: str, env: PackedEnv) -> pb.Submission:
        """Return the submission for a call with this name. Raises InvalidRequest if an option is not valid."""
        cached_env, messages = self._messages
        if env is not cached_env:
            messages = {}
            self._messages = (env, messages)
        message = messages.get(name)
        if message is None:
            priority = self.template.priority + self._driver.notifier.priority
            message = wire.encode_submission(replace(self.template, priority=priority))
            message.name = name  # not validated: a function may be called `all` or `t1`
            env.add_to(message)
            message.refuse_other_python = self.runtime_env.is_local
            messages[name] = message
        return message

    def send(self, call: Call) -> Future[Any]:
        """Send a prepared call and return its future. Raises RaftdError after a fork."""
        future = call.future
        if not future.done():
            self._check_fork()
            self._driver.start(call)
        return future
