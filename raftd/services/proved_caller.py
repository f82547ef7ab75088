"""Tells a handler who calls it.

Each port has one interceptor that checks callers: ``raftd.services.client_port`` for clients, and
``raftd.services.node_port`` for nodes. It puts what it has proved into a context variable, which gRPC passes on to the
handler of the same call. Handlers do not check callers again, and do not read tokens or identities from the metadata.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from urllib.parse import unquote

from msgspec import Struct

from raftd.services.tokens import AttemptId
from raftd.transport.channels import USER_KEY

MAX_USER_CHARS = 64
"""The longest name of a user that the log contains."""


class ProvedCaller(Struct, frozen=True):
    """The caller of a handler.

    Attributes:
        user: its name in the events of the cluster: an invited person, a task such as ``t17``, or ``named_user``.
        node: the name of the calling node; empty for a client.
        store_id: the store that the certificate of the calling node names; 0 for a client.
        attempt: the attempt whose token a client has shown; None for all other callers.
    """

    user: str = ""
    node: str = ""
    store_id: int = 0
    attempt: AttemptId | None = None


_THIS_NODE = ProvedCaller()
_current: ContextVar[ProvedCaller] = ContextVar("proved_caller")


def proved_caller() -> ProvedCaller:
    """Return who makes the call that is being handled. Outside of a call, all fields are empty."""
    return _current.get(_THIS_NODE)


def set_proved_caller(caller: ProvedCaller) -> None:
    """Record who makes the call that is being handled. Only the two interceptors do this."""
    _current.set(caller)


def named_user(metadata: Mapping[str, str | bytes]) -> str:
    """Return the user that a call names in its metadata.

    Nothing proves this name. It counts only if the caller has the token of the cluster, or is a node: a node that
    forwards a call names the user that it has proved.
    """
    return unquote(str(metadata.get(USER_KEY, "")))[:MAX_USER_CHARS]
