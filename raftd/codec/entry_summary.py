"""Human-readable summaries of log entries."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence

from raftd.codec.entries import decode_batch, decode_conf_change
from raftd.raft.types import Entry, EntryType
from raftd.scheduler.rules.submit_batching import submission_count
from raftd.scheduler.state.commands import NameBlob, Occupy, OccupyNew, RemoveBlobName

NO_OP = "no-op"
MAX_SUBJECTS = 3
"""The maximum number of tasks or names listed per command type."""


def summarize_entry(entry: Entry) -> str:
    """Summarize a log entry, as in ``submit, occupy new task@n2``. New tasks have no id until applied."""
    if entry.type is EntryType.CONFIGURATION:
        return "initial members"
    if entry.type is EntryType.CONF_CHANGE:
        changes = decode_conf_change(entry.data) if entry.data else ()
        parts = [f"{change.kind.name.replace('_', ' ').lower()} {change.name}".rstrip() for change in changes]
        return ", ".join(parts) or "leave joint configuration"
    if not entry.data:
        return NO_OP
    subjects: defaultdict[str, list[str]] = defaultdict(list)
    for command in decode_batch(entry.data).commands:
        task_id, name = getattr(command, "task_id", None), getattr(command, "name", "")
        if isinstance(command, NameBlob | RemoveBlobName):
            name = ""  # a blob's name grants read access, and every role may read the log
        subject = f"t{task_id}" if task_id else name
        if isinstance(command, Occupy | OccupyNew):
            subject = f"{subject or 'task'}@{command.node}"
        subjects[_split_camel_case(type(command).__name__)] += [subject] * submission_count(command)
    return ", ".join(_format_command(verb, names) for verb, names in subjects.items())


def _format_command(verb: str, subjects: Sequence[str]) -> str:
    """Format a command with its subjects, or with a count if they are too many or unnamed."""
    if all(subjects) and len(subjects) <= MAX_SUBJECTS:
        return " ".join((verb, *subjects))
    return verb if len(subjects) == 1 else f"{verb} ({len(subjects)})"


def _split_camel_case(name: str) -> str:
    """Convert ``OccupyNew`` to ``occupy new``."""
    return re.sub(r"(?<!^)(?=[A-Z])", " ", name).lower()
