"""The gate through which each call of both ports passes, after its caller is proved.

It looks up the role in ``raftd.rpc.permissions``. Then it asks one question: is this caller still allowed? It asks when
the request has arrived, for each message of a stream, and regularly while a stream is open.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from raftd.errors import InvalidRequest, RaftdError, Unauthenticated
from raftd.rpc import permissions
from raftd.rpc.authentication.tokens import AttemptId, InvitationToken
from raftd.rpc.grpc_status import Context
from raftd.rpc.handlers import MethodHandler, behaviour_of, write_answers
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal, set_proved_caller
from raftd.wire.stream import respond

CHECK_S = 0.5
"""How often the gate asks about the caller of an open stream."""

MAX_ITEMS = 100_000
"""The longest list in a message."""


class Callers:
    """What a node knows about who is allowed. This base class is for a node that has no log and runs no attempts."""

    def of_invitation(self, token: InvitationToken) -> Principal:
        """Return the caller that has the token of an invitation. Raises the errors of ``check``."""
        raise Unauthenticated("only a running member accepts invitations", try_="ask another node")

    async def of_attempt(self, attempt: AttemptId, token: str) -> Principal:
        """Return the caller that shows this token for an attempt. Raises the errors of ``check``."""
        raise attempt_ended(attempt)

    def check(self, caller: Principal) -> None:
        """Raise an error unless a caller is still allowed. This runs for each message, so it must be cheap.

        Raises:
            Unauthenticated: the caller is not allowed any more.
            Unavailable: this node cannot know it, and the caller should ask another one.
        """


def attempt_ended(attempt: AttemptId) -> Unauthenticated:
    """Return the error for the token of an attempt that has ended. A wrong token looks the same."""
    return Unauthenticated(
        f"the token belongs to an attempt of t{attempt.task_id} that has ended, or is wrong",
        try_="run this command outside of the task",
    )


class Authorizer:
    """The gate for one call.

    Args:
        check: raises an error unless the caller is still allowed.

    Raises:
        Refused: the role of the caller may not make this call.
    """

    def __init__(self, method: str, caller: Principal, check: Callable[[], None]) -> None:
        permissions.check(caller.role, method)
        self._caller = caller
        self._check = check

    async def run(
        self,
        handler: MethodHandler,
        request: Any,
        context: Context,
        on_message: Callable[[], None] = lambda: None,
    ) -> Any:
        """Run the handler of the call while the caller is allowed. Then raise the error of ``check``.

        Args:
            on_message: is called before each message of a stream, and may raise an error to end it.
        """
        # A client can begin a call while its token is valid, and send the request much later.
        self._check()
        set_proved_caller(self._caller, self._check)
        if not handler.request_streaming:
            self._check_lists(request)
        if not handler.request_streaming and not handler.response_streaming:
            return await behaviour_of(handler)(request, context)

        async def read() -> AsyncIterator[Any]:
            async for message in request:
                self._check()
                self._check_lists(message)
                on_message()
                yield message

        async def write(message: Any) -> None:
            self._check()
            on_message()
            await respond(context, message)

        async with self._while_allowed():
            answers = behaviour_of(handler)(read() if handler.request_streaming else request, context)
            return await (write_answers(answers, write) if handler.response_streaming else answers)

    def _check_lists(self, message: Any) -> None:
        """Refuse a message with millions of tiny items. Decoding them would stall this node, and cause an election."""
        if self._caller.role is AccessRole.MEMBER or message.ByteSize() <= MAX_ITEMS:
            return
        for field, value in message.ListFields():
            # An array can be as long as the queue, and its lists need no decoding.
            if (
                field.is_repeated
                and len(value) > MAX_ITEMS
                and field.name not in ("values", "further_indexes")
            ):
                raise InvalidRequest(f"{field.name} has {len(value)} items; the limit is {MAX_ITEMS}")
            if field.message_type is not None and not field.message_type.GetOptions().map_entry:
                for inner in value if field.is_repeated else (value,):
                    self._check_lists(inner)

    @asynccontextmanager
    async def _while_allowed(self) -> AsyncIterator[None]:
        """Cancel the block when the caller is not allowed any more, and raise the reason."""
        loop, refusal = asyncio.get_running_loop(), None
        timer: asyncio.TimerHandle

        def ask() -> None:
            nonlocal timer, refusal
            try:
                self._check()
                timer = loop.call_later(CHECK_S, ask)
            except RaftdError as error:
                refusal = error
                limit.reschedule(0)

        timer = loop.call_later(CHECK_S, ask)
        try:
            async with asyncio.timeout(None) as limit:
                yield
        except TimeoutError as error:
            raise refusal or error from None
        finally:
            timer.cancel()
