"""Tells a handler who calls it.

The interceptor of each port proves the caller: ``raftd.rpc.authentication.token_auth`` from a token, and
``raftd.rpc.authentication.certificate_auth`` from a certificate. ``raftd.rpc.authorization`` puts the result into a context variable.
Handlers do not read tokens or identities from the metadata.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from msgspec import Struct, msgpack

from raftd.rpc.authentication.tokens import AttemptId
from raftd.rpc.permissions import AccessRole


class Principal(Struct, frozen=True, omit_defaults=True):
    """The caller of a handler. If a member has forwarded the call, this is the caller of that member.

    Attributes:
        user: its name in the events of the cluster: that of an invitation, a task such as ``t17``, or what a client
            with the cluster's token says.
        owner: the proved name whose tasks it submits: that of its invitation, or the owner of its attempt's task.
            Empty for nodes and for the cluster's token.
        invitation: the id of its invitation; empty if it has none.
        invited_index: a node that has applied the log up to this index has seen that invitation.
        attempt: the attempt whose token a client has shown; None for all other callers.
        node: the name of the calling node; empty for a client.
        store_id: the store that the certificate of the calling node names; 0 for a client.
        key: the signing key that its certificate or the cluster's token belongs to; empty for other tokens. For a
            forwarded call, this is the key of the forwarding member: nothing else proves the caller.
    """

    role: AccessRole
    user: str = ""
    owner: str = ""
    invitation: str = ""
    invited_index: int = 0
    attempt: AttemptId | None = None
    node: str = ""
    store_id: int = 0
    key: str = ""

    @property
    def has_name(self) -> bool:
        """Whether ``owner`` is proved. It can be empty even then: for an attempt of a task without an owner."""
        return bool(self.invitation) or self.attempt is not None

    def to_header(self) -> str:
        """Return the text with which a member passes this caller on."""
        return msgpack.encode(self).hex()

    @staticmethod
    def from_header(text: str) -> Principal:
        """Return the caller that a member has passed on."""
        return msgpack.decode(bytes.fromhex(text), type=Principal)


_THIS_NODE = Principal(AccessRole.MEMBER), lambda: None
_current: ContextVar[tuple[Principal, Callable[[], None]]] = ContextVar("proved_caller")


def proved_caller() -> Principal:
    """Return who makes the call that is being handled. Outside of a call, this is a member without a name."""
    return _current.get(_THIS_NODE)[0]


def check_still_allowed() -> None:
    """Ask the gate again about the caller, after this node has waited for the log. Raises its refusal."""
    _current.get(_THIS_NODE)[1]()


def set_proved_caller(caller: Principal, check: Callable[[], None]) -> None:
    """Record who makes the call that is being handled, and how to check it again. Only the gate does this."""
    _current.set((caller, check))
