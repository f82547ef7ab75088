"""Maps each command to the checks that depend only on its own fields."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from raftd.scheduler.rules.blob_records import guard_ref
from raftd.scheduler.rules.collection import guard_collect
from raftd.scheduler.rules.guards import (
    MAX_NAME_CHARS,
    MAX_TEXT_CHARS,
    guard_priority,
    guard_registration,
    validate_with,
)
from raftd.scheduler.rules.release import guard_release
from raftd.scheduler.rules.retention import guard_purge
from raftd.scheduler.rules.settings import guard_setting
from raftd.scheduler.state import commands
from raftd.scheduler.state.replies import Rejection
from raftd.scheduler.validation.submissions import validate_graph, validate_retry, validate_submit
from raftd.spec.limits import MAX_DURATION_MS
from raftd.spec.resources import check_labels

MAX_BLOB_NAME_CHARS = 255


def validate_command(command: commands.Command) -> Rejection | None:
    """Return why a command is invalid in every state, or None if it may be proposed.

    A merged ``Submit`` is invalid if any of its submissions is.
    """
    validator = VALIDATORS[type(command)]
    return None if validator is None else validator(command)


def _validate_target(
    command: commands.Cancel | commands.SetPaused | commands.SetPriority,
) -> Rejection | None:
    if (command.task_id is None) == (command.job_id is None):
        return Rejection("invalid_request", "expected either a task or a job")
    return None


def _validate_priority(command: commands.SetPriority) -> Rejection | None:
    return _validate_target(command) or guard_priority(command.priority)


def _validate_purge(command: commands.Purge) -> Rejection | None:
    if bool(command.task_ids or command.job_ids) == bool(command.finished_before_ms):
        return Rejection("invalid_request", "purge requires either ids or a time")
    non_terminal = [task_state for task_state in command.states if not task_state.terminal]
    if non_terminal:
        return Rejection("invalid_request", f"cannot purge {non_terminal[0].name.lower()} tasks")
    return guard_purge(command)


def _validate_labels(command: commands.SetLabels) -> Rejection | None:
    names = [name for name, _ in command.set]
    if len({*names, *command.remove}) < len(names) + len(command.remove):
        return Rejection("invalid_request", "duplicate label", "set or remove each label only once")
    texts = [text for label in command.set for text in label]
    if not all(names) or any(len(text) > MAX_TEXT_CHARS for text in texts):
        return Rejection(
            "invalid_request",
            f"a label requires a name; name and value are limited to {MAX_TEXT_CHARS} characters each",
        )
    return validate_with(check_labels, command.set)


def _validate_settings(command: commands.SetSettings) -> Rejection | None:
    seen: set[str] = set()
    for name, value in command.changes:
        if rejection := guard_setting(name, value):
            return rejection
        if name in seen:
            return Rejection("invalid_request", f"duplicate setting {name}")
        seen.add(name)
    return None


def _validate_blob(command: commands.RecordBlob) -> Rejection | None:
    return guard_ref(command.ref)


def _validate_blob_name(command: commands.NameBlob) -> Rejection | None:
    if not 0 < len(command.name) <= MAX_BLOB_NAME_CHARS:
        return Rejection("invalid_request", f"a blob name must have 1 to {MAX_BLOB_NAME_CHARS} characters")
    return None


def _validate_invitation(command: commands.Invite) -> Rejection | None:
    if not 0 < len(command.name) <= MAX_NAME_CHARS or command.duration_ms > MAX_DURATION_MS:
        return Rejection("invalid_request", "invalid invitation name or duration")
    return None


VALIDATORS: Mapping[type, Callable[[Any], Rejection | None] | None] = {
    commands.Submit: validate_submit,
    commands.SubmitGraph: validate_graph,
    commands.Retry: validate_retry,
    commands.Cancel: _validate_target,
    commands.SetPaused: _validate_target,
    commands.SetPriority: _validate_priority,
    commands.Purge: _validate_purge,
    commands.Collect: guard_collect,
    commands.RegisterNode: guard_registration,
    commands.SetLabels: _validate_labels,
    commands.SetSettings: _validate_settings,
    commands.RecordBlob: _validate_blob,
    commands.Release: guard_release,
    commands.NameBlob: _validate_blob_name,
    commands.Invite: _validate_invitation,
    # Rejecting a result would leave its task running forever. An invalid one fails the attempt instead.
    commands.Vacate: None,
    # These refer to existing records, so only the state can decide.
    commands.DeclareDead: None,
    commands.DropReplicas: None,
    commands.DeleteBlobs: None,
    commands.DeleteNode: None,
    commands.RemoveBlobName: None,
    commands.SetCheckpoint: None,
    commands.SetEligibility: None,
    commands.SetUnreadable: None,
    commands.SetWaiting: None,
    commands.RevokeInvitation: None,
    # The leader creates these itself.
    commands.ChangeKeys: None,
    commands.CheckConsistency: None,
    commands.ContinueRetries: None,
    commands.CountUnderReplicatedOutput: None,
    commands.Evict: None,
    commands.Expire: None,
    commands.Fire: None,
    commands.MarkStopping: None,
    commands.NodeLost: None,
    commands.Occupy: None,
    commands.OccupyNew: None,
    commands.RecordBackup: None,
    commands.SetDecommissioning: None,
    commands.UseFormat: None,
}
"""Every command type's validator, or None if it needs none."""
