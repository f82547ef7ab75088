"""Authorization of authenticated RPCs on both ports.

The principal's role is checked once, against ``raftd.rpc.permissions``. Credentials can be revoked at any time, so they
are revalidated when the request arrives, on every stream message, and periodically while a stream is open.

A follower forwards the principal and the leader checks it again, because the follower may not have applied a revocation
yet.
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
from raftd.rpc.handlers import MethodHandler, get_behaviour, write_responses
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal, set_principal
from raftd.wire.stream import respond

REVALIDATION_INTERVAL_S = 0.5

MAX_ITEMS = 100_000
"""The maximum length of a repeated field in a request."""


class CredentialVerifier:
    """Verifies tokens and detects revocation. This base class serves a node with no log and no running attempts."""

    def authenticate_invitation(self, token: InvitationToken) -> Principal:
        """Return the principal for an invitation token. Raises like ``check``."""
        raise Unauthenticated("only a running member accepts invitations", hint="connect to another node")

    async def authenticate_attempt(self, attempt: AttemptId, token: str) -> Principal:
        """Return the principal for an attempt token. Raises like ``check``."""
        raise invalid_attempt_token(attempt)

    def check(self, principal: Principal) -> None:
        """Check that a principal's credentials are still valid. This runs for every message, so it must be cheap.

        Raises:
            Unauthenticated: they have expired or been revoked.
            Unavailable: this node cannot tell; the client should try another one.
        """


def invalid_attempt_token(attempt: AttemptId) -> Unauthenticated:
    """Return the error for an expired attempt token, which is indistinguishable from a forged one."""
    return Unauthenticated(
        f"the attempt token of t{attempt.task_id} is invalid or has expired",
        hint="run this command outside the task",
    )


class Authorizer:
    """Authorizes one RPC for its whole lifetime.

    Args:
        check: raises if the principal's credentials are no longer valid.

    Raises:
        PermissionDenied: the principal's role does not permit this method.
    """

    def __init__(self, method: str, principal: Principal, check: Callable[[], None]) -> None:
        permissions.check_role(principal.role, method)
        self._principal = principal
        self._check = check

    async def run(
        self,
        handler: MethodHandler,
        request: Any,
        context: Context,
        on_message: Callable[[], None] = lambda: None,
    ) -> Any:
        """Run the handler, and abort it with the error from ``check`` if the credentials are revoked.

        Args:
            on_message: called before each stream message; it may raise to terminate the stream.
        """
        # A client can open an RPC with a valid token and send the request much later.
        self._check()
        set_principal(self._principal, self._check)
        if not handler.request_streaming:
            self._check_repeated_fields(request)
        if not handler.request_streaming and not handler.response_streaming:
            return await get_behaviour(handler)(request, context)

        async def read() -> AsyncIterator[Any]:
            async for message in request:
                self._check()
                self._check_repeated_fields(message)
                on_message()
                yield message

        async def write(message: Any) -> None:
            self._check()
            on_message()
            await respond(context, message)

        async with self._cancel_on_revocation(context):
            responses = get_behaviour(handler)(read() if handler.request_streaming else request, context)
            return await (write_responses(responses, write) if handler.response_streaming else responses)

    def _check_repeated_fields(self, message: Any) -> None:
        """Reject huge repeated fields. Decoding millions of items would stall the node and trigger an election."""
        if self._principal.role is AccessRole.MEMBER or message.ByteSize() <= MAX_ITEMS:
            return
        for field, value in message.ListFields():
            # Job arrays are exempt: they can be as long as the queue, and their fields need no decoding.
            if field.is_repeated and len(value) > MAX_ITEMS and field.name not in ("values", "extra_indexes"):
                raise InvalidRequest(f"{field.name} has {len(value)} items (limit: {MAX_ITEMS})")
            if field.message_type is not None and not field.message_type.GetOptions().map_entry:
                for inner in value if field.is_repeated else (value,):
                    self._check_repeated_fields(inner)

    @asynccontextmanager
    async def _cancel_on_revocation(self, context: Context) -> AsyncIterator[None]:
        """Revalidate the credentials periodically. On failure, cancel the block and raise the reason."""
        loop, revocation = asyncio.get_running_loop(), None
        timer: asyncio.TimerHandle

        def revalidate() -> None:
            nonlocal timer, revocation
            try:
                self._check()
                timer = loop.call_later(REVALIDATION_INTERVAL_S, revalidate)
            except RaftdError as error:
                revocation = error
                timeout.reschedule(0)

        timer = loop.call_later(REVALIDATION_INTERVAL_S, revalidate)
        try:
            async with asyncio.timeout(None) as timeout:
                yield
        except TimeoutError as error:
            # The handler may have been blocked in an abort of its own, and gRPC allows only one.
            if not context.done():
                raise revocation or error from None
        finally:
            timer.cancel()
