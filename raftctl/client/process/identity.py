"""Program ids and fork detection."""

from __future__ import annotations

import logging
import os
import socket
import threading

from raftctl.client.process.grpc_fork import FORK_HINT
from raftd import errors
from raftd.base.digests import digest_of
from raftd.environment import submitted_code
from raftd.spec.submitter_ids import MAX_VARIANTS, with_variant

log = logging.getLogger(__name__)  # warnings go to stderr by default

_VARIANT_KEY = os.urandom(32)
"""Never sent. Without it, the variant in a task record cannot confirm a guess at a secret variable."""

_ids: dict[int, str] = {}  # keyed by pid, so that a forked child has its own id
_variants: set[str] = set()  # those used before the warning


def new_submitter_id() -> str:
    """Return a new id: ``<random hex>.<pid>``."""
    return f"{os.urandom(8).hex()}.{os.getpid()}"


def current_submitter_id() -> str:
    """Return the id that tags all of this program's tasks.

    A forked child has its own id. Nested calls inherit the id of the program that submitted the outer call.
    """
    pid = os.getpid()
    # Unlike `functools.cache`, `setdefault` gives concurrent first callers the same value.
    return submitted_code.entered()[0] or _ids.get(pid) or _ids.setdefault(pid, new_submitter_id())


def submitter_id_for(options: object) -> str:
    """Return the id for this program's calls with these options, which are compared by ``repr``."""
    variant = digest_of(_VARIANT_KEY + repr(options).encode())[:16]
    if len(_variants) <= MAX_VARIANTS:
        _variants.add(variant)
        if len(_variants) > MAX_VARIANTS:
            log.warning(
                "calls have used more than %d combinations of cwd=, env=, inherit_env= and owner=. Each needs its own"
                " processes, which repeat the imports\ntry: pass values that change as arguments",
                MAX_VARIANTS,
            )
    return with_variant(current_submitter_id(), variant)


class ForkGuard:
    """Detects use of a client in a forked child, where it would hang because its threads exist only in the parent.

    A client would also hang under gevent or eventlet monkey patching, so the constructor raises RaftdError in that
    case.
    """

    def __init__(self) -> None:
        for primitive in (threading.get_ident, socket.socket):
            if (package := primitive.__module__.partition(".")[0]) in ("gevent", "eventlet"):
                raise errors.RaftdError(
                    f"the client requires native threads and sockets, but {package} has monkey-patched them",
                    f"submit from a process that {package} has not patched",
                )
        self._pid = os.getpid()

    @property
    def is_owner(self) -> bool:
        """Whether this process created the client."""
        return os.getpid() == self._pid

    def check(self) -> None:
        """Raise RaftdError in a forked child."""
        if os.getpid() != self._pid:
            raise errors.RaftdError(
                f"a client cannot be used after fork(): it belongs to process {self._pid}",
                FORK_HINT,
            )
