"""Request ids: they make sure that a submission that is sent twice creates its tasks only once.

Each accepted request is recorded with its id, a digest of its content and its answer. A repeated request gets the same
answer.

A request usually contains the age of its id. The record of such a request is deleted after the retention time. If the
same id comes again later, the request is refused, because it is too old.

A request contains no age if the client does not know it, for example because the user has chosen the id. The record of
such a request is kept for at least the retention time, and until the records of all tasks that it created are deleted.
After that, the same id counts as new.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import TypeAlias

from msgspec import to_builtins
from msgspec.structs import replace

from raftd.scheduler.state.commands import GraphTask, Retry, Submit, SubmitGraph, Variant
from raftd.scheduler.state.file_names import SURROUNDINGS, SURROUNDINGS_VARIABLE
from raftd.scheduler.state.model import (
    ArraySpec,
    Dependency,
    RequestRecord,
    Settings,
    TaskSpec,
    encode,
)
from raftd.scheduler.state.replicated import ApplyContext
from raftd.scheduler.state.replies import Accepted, Rejection

IdempotentCommand: TypeAlias = Submit | Variant | SubmitGraph | Retry
"""The records with a request id."""

MAX_REQUEST_ID_CHARS = 128

OWNER_SEPARATOR = "\x1f"
"""If the name of a submitter is proved, the log has this name and this character before each of its request ids. So one
owner cannot use up the ids of another one."""

DIGEST_BYTES = 16
"""The length of the digest, which is the beginning of a SHA-256. It detects mistakes; it does not protect against
forgery."""

MAX_TRANSIT_MS = 1_800_000
"""The longest time that a request can be in transit: 30 minutes. This is twice the time after which TCP on Linux gives
up if it gets no acknowledgement."""


def strip_owner(text: str) -> str:
    """Return a request id or the name of a client as the client has chosen it, without its owner (``OWNER_SEPARATOR``)."""
    return text.split(OWNER_SEPARATOR, 1)[-1]


def created_ms(age_ms: int, now_ms: int, settings: Settings) -> int:
    """Return the earliest cluster time at which a request id can have been created.

    A request may have been in transit for a long time after its client stated the age of the id. So the id is assumed
    to be older than stated: by half of the retention time, but at most by ``MAX_TRANSIT_MS``. Otherwise this could
    happen: a client sends a request twice, and the second copy arrives after the record of the first one was deleted.
    The second copy would look new and create the same tasks again.

    Args:
        age_ms: the age that the client states.
        now_ms: cluster time.
    """
    return max(1, now_ms - age_ms - min(MAX_TRANSIT_MS, settings.request_retention_ms // 2))


def normalize_spec(spec: TaskSpec) -> TaskSpec:
    """Return the part of a submission that must be the same if the submission is repeated with the same request id.

    This is everything except the environment, the directory and the process of the submitter. A variable of the shell
    may have changed when a user repeats a command, and a new process encrypts the environment with a new key.
    """
    if spec.program or spec.surroundings_digest:
        spec = replace(spec, program="", surroundings_digest="")
    if SURROUNDINGS_VARIABLE not in dict(spec.env):
        return spec
    env = tuple([item for item in spec.env if item[0] != SURROUNDINGS_VARIABLE])
    return replace(spec, env=env, files=tuple([item for item in spec.files if item[0] != SURROUNDINGS]))


def request_digest(spec: TaskSpec, array: ArraySpec | None = None, after: Sequence[Dependency] = ()) -> bytes:
    """Return a digest of the content of a submission. It is the same on every node and in every version."""
    return _digest("submit", normalize_spec(spec), array, tuple(after))


def graph_digest(name: str, tasks: Sequence[GraphTask], max_failures: int) -> bytes:
    """Return the digest of the submission of a graph."""
    tasks = [replace(task, spec=normalize_spec(task.spec)) for task in tasks]
    return _digest("graph", name, tuple(tasks), max_failures)


def retry_digest(
    task_id: int, job_id: int | None = None, failed_only: bool = False, memory_mib: int = 0
) -> bytes:
    """Return the digest of the retry of a task or of a job; see ``Retry``."""
    parts = ("retry", task_id) if job_id is None else ("retry job", job_id, failed_only)
    return _digest(*parts, memory_mib) if memory_mib else _digest(*parts)


def _digest(*parts: object) -> bytes:
    # The encoding of a record begins with the number of all its fields, which grows with new versions. So convert
    # records to dicts, whose encoding depends only on the fields that are set.
    plain = to_builtins(parts, builtin_types=(bytes,))
    return hashlib.sha256(encode(plain)).digest()[:DIGEST_BYTES]


def deduplicate(ctx: ApplyContext, command: IdempotentCommand) -> Accepted | Rejection | None:
    """Return the answer to a request whose id is known, too old or malformed; None if the request is new."""
    settings = ctx.state.settings
    request_id = strip_owner(command.request_id)
    record = ctx.state.requests.get(command.request_id)
    if record is not None:
        if record.digest != command.digest:
            return Rejection(
                "request_id_conflict",
                f"request id {request_id!r} was used for another request",
                "use a new request id, or repeat the first request unchanged",
            )
        return Accepted(record.first_task_id, record.count, record.job_id, True, record.revived_count)
    if command.created_ms and ctx.now_ms - command.created_ms > settings.request_retention_ms:
        return Rejection(
            "request_expired",
            f"request id {request_id!r} is too old: ids are remembered for "
            f"{settings.request_retention_ms} ms, so it is unknown whether the request was accepted before",
            "check whether the task exists; if not, submit it with a new request id",
        )
    if not 0 < len(request_id) <= MAX_REQUEST_ID_CHARS:
        return Rejection("invalid_request", f"a request id has 1 to {MAX_REQUEST_ID_CHARS} characters")
    return None


def record_request(
    ctx: ApplyContext,
    command: IdempotentCommand,
    first_task_id: int,
    count: int,
    job_id: int | None = None,
    revived_count: int = 0,
) -> Accepted:
    """Record which tasks an accepted request created, and return its answer."""
    ctx.state.requests.add(
        RequestRecord(
            command.request_id,
            command.digest,
            first_task_id,
            count,
            job_id,
            # A client may repeat the request after this record has expired. Then the request id is older than the
            # retention time, so ``deduplicate`` refuses the request.
            expires_at_ms=ctx.now_ms + ctx.state.settings.request_retention_ms,
            has_age=command.created_ms > 0,
            revived_count=revived_count,
        )
    )
    return Accepted(first_task_id, count, job_id, False, revived_count)
