"""The authenticated identity behind the current RPC.

Each port's interceptor authenticates the caller (``raftd.rpc.authentication``), and ``raftd.rpc.authorization`` stores
the principal in a context variable. Handlers never read credentials or identities from the metadata.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from msgspec import Struct, msgpack

from raftd.rpc.authentication.tokens import AttemptId
from raftd.rpc.permissions import AccessRole


class Principal(Struct, frozen=True, omit_defaults=True):
    """An authenticated caller. For a forwarded RPC, this is the original caller, not the forwarding member.

    The field names are part of the wire format (``to_header``).

    Attributes:
        user: the name shown in cluster events: an invitation name, a task id such as ``t17``, or the self-reported name
            of a client with the cluster token.
        owner: the authenticated owner of the tasks it submits: the invitation name, or the owner of the attempt's task.
            Empty for nodes and for the cluster token.
        invitation: the invitation id, if any.
        invited_index: an upper bound on the log index at which the invitation was created.
        attempt: the attempt, if the client presented an attempt token.
        node: the calling node's name; empty for a client.
        store_id: the store id in the calling node's certificate; 0 for a client.
        key: the signing key behind the certificate or cluster token; empty for other tokens. For a forwarded RPC it is
            the forwarding member's key, because only that member vouches for the caller.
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
    def has_verified_owner(self) -> bool:
        """Whether ``owner`` is authenticated. It can still be empty, for an attempt whose task has no owner."""
        return bool(self.invitation) or self.attempt is not None

    @property
    def effective_owner(self) -> str:
        """The owner whose tasks count as the caller's own: the authenticated one, or else the self-reported user."""
        return self.owner if self.has_verified_owner else self.user

    def to_header(self) -> str:
        """Serialize the principal for the metadata of a forwarded RPC."""
        return msgpack.encode(self).hex()

    @staticmethod
    def from_header(header: str) -> Principal:
        """Parse the result of ``to_header``."""
        return msgpack.decode(bytes.fromhex(header), type=Principal)


_THIS_NODE = Principal(AccessRole.MEMBER), lambda: None
_current: ContextVar[tuple[Principal, Callable[[], None]]] = ContextVar("principal")


def current_principal() -> Principal:
    """Return the current RPC's principal. Outside an RPC, it is an unnamed member."""
    return _current.get(_THIS_NODE)[0]


def revalidate_principal() -> None:
    """Raise if the principal's credentials have been revoked. Call this after waiting for the log."""
    _current.get(_THIS_NODE)[1]()


def set_principal(principal: Principal, check: Callable[[], None]) -> None:
    """Set the current RPC's principal and its revocation check. Only ``Authorizer`` calls this."""
    _current.set((principal, check))
