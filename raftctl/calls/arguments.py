"""Holds back a call that takes futures as arguments, until it can be sent with their results."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from raftctl.calls import futures
from raftctl.calls.call import Call
from raftctl.calls.completer import Completer
from raftctl.calls.futures import Future, state_of
from raftctl.calls.inbox import Inbox
from raftctl.calls.unretrieved import DroppedCalls
from raftd import errors


class FutureArguments:
    """Binds one client's future arguments.

    Args:
        list_calls: returns the unfinished calls, oldest first.
    """

    def __init__(
        self, inbox: Inbox, completer: Completer, dropped: DroppedCalls, list_calls: Callable[[], list[Call]]
    ) -> None:
        self._inbox = inbox
        self._completer = completer
        self._dropped = dropped
        self._list_calls = list_calls

    def find_ancestors(self, arguments: Iterable[object]) -> list[Future[Any]]:
        """Return the unfinished calls that these future arguments are, or are waiting for. Thread-safe."""
        needed, ancestors = set(map(futures.source_of, arguments)), []
        for call in reversed(self._list_calls()) if needed else ():  # arguments are older
            if call.future in needed:
                ancestors.append(call.future)
                needed.update(map(futures.source_of, call.arguments))
        return ancestors

    def list_blocked(self, call_futures: list[Future[Any]]) -> list[Call]:
        """Return those of these calls that are waiting for a future."""
        selected = set(call_futures)
        return [
            call
            for call in self._list_calls()
            if call.future in selected and not all(argument.done() for argument in call.arguments)
        ]

    def wait(self, call: Call) -> None:
        """Send a call once its future arguments are done."""
        loop = asyncio.get_running_loop()
        waiting = [call]  # emptied by `on_done`, because a future never releases its callbacks

        def on_done(_: concurrent.futures.Future[Any]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so all calls have already failed
                loop.call_soon_threadsafe(self.wait, waiting.pop())

        pending = next((future for future in call.arguments if not future.done()), None)
        if pending is None:
            self._completer.run(partial(self._bind, call))
        else:
            futures.add_inline_callback(pending, on_done)

    def _bind(self, call: Call) -> None:
        """Substitute results for a call's future arguments and send it, or propagate an argument's failure."""
        error = next((error for error in map(futures.peek_error, call.arguments) if error is not None), None)
        if error is None and any(future.cancelled() for future in call.arguments):
            call.future.cancel()
        elif error is None:
            try:
                call.pickled = call.pickled.with_values([future.result() for future in call.arguments])
                call.arguments = ()
            except BaseException as unpicklable:  # pickling runs user code, which can raise anything
                error = unpicklable
        if error is not None and not call.future.done():
            if isinstance(error, errors.ClientClosed) or self._dropped.includes(error):
                self._dropped.record(error, state_of(call.future).submitted_s)
            futures.pass_on_failures(call.arguments, call.future)
            with contextlib.suppress(concurrent.futures.InvalidStateError):  # the future was cancelled
                call.future.set_exception(error)
        if call.directory is not None:  # it must see its arguments' files
            call.directory.request()
        self._inbox.put(call)
