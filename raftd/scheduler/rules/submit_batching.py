"""Submit batching: consecutive submissions that differ only in arguments or payload are merged into one command.

Their common fields are then stored and validated once. A merged command is equivalent to applying its submissions in
sequence, each with its own request id, reply and task, so the leader is free to choose the batch boundaries.

The leader merges rather than the client, so that a small request cannot be amplified into many large tasks.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby, islice
from typing import cast

from msgspec.structs import replace

from raftd.scheduler.state.commands import Command, Submit, Variant
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import Accepted, Merged, Rejection, Reply


def can_merge(command: Submit) -> bool:
    """Return whether a submission creates a single task that cannot affect how the next one is validated.

    Tasks with upstream inputs do not qualify: their files count against the queue limits only after the command.
    """
    return command.array is None and not command.spec.cron and not command.spec.inputs


def merge_submits(commands: Iterable[Command]) -> list[Command]:
    """Merge runs of similar submissions, preserving order. The input must contain no merged commands."""
    merged: list[Command] = []
    for _, group in groupby(commands, _merge_key):
        first, *rest = group
        if rest:
            first = replace(first, variants=tuple(map(_to_variant, cast("list[Submit]", rest))))
        merged.append(first)
    return merged


def _merge_key(command: Command) -> object:
    if not isinstance(command, Submit) or not can_merge(command):
        return object()  # never equal to another key
    spec = replace(command.spec, args=(), payload=b"", payload_ref=None)
    return replace(command, request_id="", digest=b"", created_ms=0, spec=spec)


def _to_variant(command: Submit) -> Variant:
    spec = command.spec
    return Variant(
        command.request_id, command.digest, command.created_ms, spec.args, spec.payload, spec.payload_ref
    )


def expand_specs(command: Submit) -> list[TaskSpec]:
    """Return the spec of each submission in a command."""
    spec = command.spec
    return [spec] + [
        replace(spec, args=variant.args, payload=variant.payload, payload_ref=variant.payload_ref)
        for variant in command.variants
    ]


def split_submits(commands: Iterable[Command]) -> list[Command]:
    """Undo ``merge_submits``."""
    parts: list[Command] = []
    for command in commands:
        parts += unmerge(command) if isinstance(command, Submit) else [command]
    return parts


def unmerge(command: Submit) -> list[Submit]:
    """Split a merged command into its individual submissions."""
    first = replace(command, variants=())
    return [
        replace(first, request_id=req.request_id, digest=req.digest, created_ms=req.created_ms, spec=spec)
        for req, spec in zip(command.requests, expand_specs(command), strict=True)
    ]


def submission_count(command: Command) -> int:
    """Return the number of commands merged into this one; 1 if it is not merged."""
    return 1 + len(command.variants) if isinstance(command, Submit) else 1


def split_replies(replies: Iterable[Reply]) -> list[Reply]:
    """Flatten merged replies into one reply per command originally passed to ``merge_submits``."""
    return [item for reply in replies for item in (reply.replies if isinstance(reply, Merged) else (reply,))]


def merge_replies(commands: Iterable[Command], replies: Iterable[Reply]) -> tuple[Reply, ...]:
    """Undo ``split_replies``: group the replies to ``split_submits(commands)`` into one per command."""
    remaining = iter(replies)
    groups = [tuple(islice(remaining, submission_count(command))) for command in commands]
    return tuple(
        Merged(cast("tuple[Accepted | Rejection, ...]", group)) if len(group) > 1 else group[0]
        for group in groups
    )
