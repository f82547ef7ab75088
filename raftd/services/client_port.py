"""Checks the callers on the port for clients: each call needs a token that allows it (``raftd.services.rights``)."""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeAlias

import grpc

from raftd.errors import RaftdError, Refused, Unauthenticated
from raftd.security.join_file import WORKER
from raftd.services import rights
from raftd.services.handlers import Continuation, MethodHandler, refusing, refusing_unknown
from raftd.services.proved_caller import ProvedCaller, named_user, set_proved_caller
from raftd.services.strangers import StrangerLimits
from raftd.services.tokens import AttemptId, AttemptTokens, InvitationId, InvitationTokens
from raftd.transport.channels import FROM_NAME, LocalNode

AttemptCheck: TypeAlias = Callable[[AttemptId], Awaitable[bool]]
"""Returns whether an attempt is running. Raises ``RaftdError`` if this node cannot know it."""


InvitationCheck: TypeAlias = Callable[[str], Awaitable[bool]]
"""Returns whether the token of an invitation is valid: it has not ended and was not withdrawn. Raises ``RaftdError`` if
this node cannot know it."""


async def accept_none(_: object) -> bool:
    """The ``AttemptCheck`` or ``InvitationCheck`` of a server that accepts no such tokens."""
    return False


class ClientInterceptor(grpc.aio.ServerInterceptor):
    """Refuses calls without a valid token: that of the cluster, of an invitation, or of a running attempt.

    Calls contain the token as ``authorization: Bearer ...``. A worker does not have the cluster's token. It accepts
    only tokens of the attempts that it runs.
    """

    def __init__(self, local: LocalNode, is_running: AttemptCheck, is_invited: InvitationCheck) -> None:
        self._cluster_token = local.token.encode()
        self._strangers = StrangerLimits()
        self._attempts = AttemptTokens(local)
        self._is_running = is_running
        self._invitations = InvitationTokens(local)
        self._is_invited = is_invited

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler:
        """See ``grpc.aio.ServerInterceptor``."""
        handler = await continuation(handler_call_details) or refusing_unknown(handler_call_details)
        method, metadata = handler_call_details.method, dict(handler_call_details.invocation_metadata)
        if rights.is_for_strangers(method) and not self._is_cluster_token(_token(metadata)):
            return self._strangers.limited(handler)
        try:
            set_proved_caller(await self._prove(method, metadata))
        except RaftdError as error:
            return refusing(error)
        return handler

    def _is_cluster_token(self, token: bytes) -> bool:
        # Compare in constant time, so that the duration does not reveal how much of a wrong token is right.
        return bool(self._cluster_token) and hmac.compare_digest(token, self._cluster_token)

    async def _prove(self, method: str, metadata: Mapping[str, str | bytes]) -> ProvedCaller:
        """Return the owner of the token in a call.

        Raises:
            Unauthenticated: the token is missing, wrong, or no longer valid.
            Refused: its owner may not make this call.
            RaftdError: this node cannot know whether the token is still valid.
        """
        if FROM_NAME in metadata or rights.is_only_for_nodes(method):
            raise Refused(
                f"{method.rpartition('/')[2]} is a call between nodes, which need a certificate",
                try_="start the node with its join file: raftd run --join-file FILE",
            )
        token = _token(metadata)
        if self._is_cluster_token(token):
            return ProvedCaller(user=named_user(metadata))
        if (attempt := self._attempts.read(token)) is not None:
            await self._check_attempt(attempt, method)
            return ProvedCaller(user=f"t{attempt.task_id}", attempt=attempt)
        if (invitation := self._invitations.read(token)) is not None:
            await self._check_invitation(invitation, token.decode(), method)
            return ProvedCaller(user=invitation.name)
        raise Unauthenticated(
            f"the call has {'a wrong token' if token else 'no token'}",
            try_="use a join file of this cluster: raftctl --join-file FILE",
        )

    async def _check_invitation(self, invitation: InvitationId, token: str, method: str) -> None:
        if (invitation.role == WORKER) != (method == rights.JOIN):
            allows = "new workers" if invitation.role == WORKER else "persons, not for workers"
            raise Refused(
                f"the invitation {invitation.name} is only for {allows}",
                try_="for another one: raftctl cluster invite NAME --role ROLE",
            )
        if not await self._is_invited(token):
            raise Unauthenticated(
                f"the invitation {invitation.name} has ended or was withdrawn",
                try_="ask an operator for a new one: raftctl cluster invite NAME --role ROLE",
            )

    async def _check_attempt(self, attempt: AttemptId, method: str) -> None:
        if not rights.is_for_tasks(method):
            raise Refused(
                f"a task may not call {method.rpartition('/')[2]}: its token allows only the calls of a user",
                try_="run this command outside of the task, or give the task a join file",
            )
        if not await self._is_running(attempt):
            raise Unauthenticated(
                f"the token belongs to an attempt of t{attempt.task_id} that has ended",
                try_="run this command outside of the task",
            )


def _token(metadata: Mapping[str, str | bytes]) -> bytes:
    """Return the token of a call; empty if it has none."""
    value = metadata.get("authorization", b"")
    text = value if isinstance(value, bytes) else value.encode()
    return text.removeprefix(b"Bearer ") if text.startswith(b"Bearer ") else b""
