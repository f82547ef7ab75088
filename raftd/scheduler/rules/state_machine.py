"""The replicated state machine: applies committed log entries and returns their replies and effects.

``apply`` is total. An invalid command yields a rejection, never an exception, which would permanently halt every
replica at the same entry.

``apply`` is also deterministic. It depends only on the state and the entry, not on clocks, random numbers, set
iteration order or floating-point arithmetic. Nor may it depend on object identity (``id``, ``is``): equal records are
often shared on a node that replayed the log, but not on one that loaded a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from raftd.scheduler.rules.blob_records import (
    delete_blobs,
    drop_replicas,
    name_blob,
    record_blob,
    remove_blob_name,
    set_unreadable,
)
from raftd.scheduler.rules.cancellation import cancel, enforce_max_failures, expire, mark_stopping
from raftd.scheduler.rules.checkpoints import set_checkpoint
from raftd.scheduler.rules.collection import collect
from raftd.scheduler.rules.dependencies import update_dependents
from raftd.scheduler.rules.invitations import invite, revoke_invitation
from raftd.scheduler.rules.key_rotation import change_keys
from raftd.scheduler.rules.membership import (
    add_initial_members,
    change_members,
    count_under_replicated_output,
    set_decommissioning,
)
from raftd.scheduler.rules.nodes import (
    declare_dead,
    delete_node,
    node_lost,
    register_node,
    set_eligibility,
    set_labels,
    set_waiting,
)
from raftd.scheduler.rules.occupy_vacate import flush_slots, occupy, occupy_new, vacate
from raftd.scheduler.rules.pause_priority import set_paused, set_priority
from raftd.scheduler.rules.release import release
from raftd.scheduler.rules.restore import reset_cluster
from raftd.scheduler.rules.retention import enforce_retention, evict, purge
from raftd.scheduler.rules.retries import continue_retries, retry
from raftd.scheduler.rules.schedules import fire
from raftd.scheduler.rules.settings import set_settings, use_format
from raftd.scheduler.rules.submission import submit, submit_graph
from raftd.scheduler.rules.task_creation import materialize_next
from raftd.scheduler.state.commands import (
    Batch,
    Cancel,
    ChangeKeys,
    CheckConsistency,
    Collect,
    ContinueRetries,
    CountUnderReplicatedOutput,
    DeclareDead,
    DeleteBlobs,
    DeleteNode,
    DropReplicas,
    Evict,
    Expire,
    Fire,
    Invite,
    MarkStopping,
    MembershipChange,
    NameBlob,
    NodeLost,
    Occupy,
    OccupyNew,
    Purge,
    RecordBackup,
    RecordBlob,
    RegisterNode,
    Release,
    RemoveBlobName,
    Retry,
    RevokeInvitation,
    SetCheckpoint,
    SetDecommissioning,
    SetEligibility,
    SetLabels,
    SetPaused,
    SetPriority,
    SetSettings,
    SetUnreadable,
    SetWaiting,
    Submit,
    SubmitGraph,
    UseFormat,
    Vacate,
)
from raftd.scheduler.state.members import Bootstrap
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Affected, ClusterChange, ConsistencyCheckDue, Effect, Reply
from raftd.spec.limits import MAX_TIME_MS


def _check_consistency(ctx: ApplyContext, _command: CheckConsistency) -> ConsistencyCheckDue:
    due = ConsistencyCheckDue(ctx.index)
    ctx.effects.append(due)
    return due


def _count_retries(ctx: ApplyContext, _command: ContinueRetries) -> Reply:
    return Affected(len(ctx.state.retries), None)  # ``apply`` advances them after the entry's last command


def _record_backup(ctx: ApplyContext, command: RecordBackup) -> Reply:
    ctx.cluster_changed(ClusterChange.BACKUP, f"started on {command.node}")
    return Affected(1, None)


_RULES: dict[type, Callable[[ApplyContext, Any], Reply]] = {
    RegisterNode: register_node,
    Submit: submit,
    SubmitGraph: submit_graph,
    Retry: retry,
    ContinueRetries: _count_retries,
    Expire: expire,
    Fire: fire,
    Purge: purge,
    Collect: collect,
    Evict: evict,
    Occupy: occupy,
    OccupyNew: occupy_new,
    Vacate: vacate,
    Cancel: cancel,
    SetPriority: set_priority,
    SetPaused: set_paused,
    MarkStopping: mark_stopping,
    NodeLost: node_lost,
    DeclareDead: declare_dead,
    DeleteNode: delete_node,
    SetEligibility: set_eligibility,
    SetLabels: set_labels,
    SetSettings: set_settings,
    RecordBlob: record_blob,
    Release: release,
    SetCheckpoint: set_checkpoint,
    DropReplicas: drop_replicas,
    SetUnreadable: set_unreadable,
    SetDecommissioning: set_decommissioning,
    CountUnderReplicatedOutput: count_under_replicated_output,
    DeleteBlobs: delete_blobs,
    NameBlob: name_blob,
    RemoveBlobName: remove_blob_name,
    SetWaiting: set_waiting,
    Invite: invite,
    RevokeInvitation: revoke_invitation,
    ChangeKeys: change_keys,
    UseFormat: use_format,
    CheckConsistency: _check_consistency,
    RecordBackup: _record_backup,
}


_ATTEMPT_COMMANDS = frozenset((Occupy, OccupyNew, Vacate))
"""Commands that touch only tasks and slots. They need no ``_flush`` of node and job records before them."""


def _flush(ctx: ApplyContext) -> None:
    """Flush buffered node and job changes and propagate finished tasks, until nothing changes.

    One entry can start and end hundreds of a job's attempts. Buffering rewrites the job record once rather than after
    every command.
    """
    while ctx.has_changes:
        flush_slots(ctx)
        for job, has_new_failure in ctx.flush_jobs():
            if has_new_failure:  # old failures must not stop a job that has since been retried
                enforce_max_failures(ctx, job)
            if job.unmaterialized:
                materialize_next(ctx, job.id)
        update_dependents(ctx)


class OutOfOrder(AssertionError):
    """An entry was applied twice or skipped; the state can no longer be trusted."""


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The result of applying an entry: one reply per command, and the effects, both in order."""

    replies: tuple[Reply, ...]
    effects: tuple[Effect, ...]


class StateMachine:
    """Applies log entries to a state exactly once, in index order.

    Args:
        state: the initial state, such as a loaded snapshot. Defaults to the empty state before entry 1.
    """

    __slots__ = ("state",)

    def __init__(self, state: State | None = None) -> None:
        self.state = state if state is not None else State()

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return self.state.applied_index

    def apply(self, index: int, batch: Batch) -> ApplyResult:
        """Apply a batch of commands."""
        self._advance(index)
        state, header = self.state, batch.header
        time_ms = min(header.cluster_time_ms, MAX_TIME_MS)
        if header.wall_ms:
            state.add_clock_sample(time_ms, min(header.wall_ms, MAX_TIME_MS))
        state.advance_clock(time_ms)
        ctx = ApplyContext(state, index, header.random_u64)
        replies = ctx.replies
        for command in batch.commands:
            cls = type(command)
            if cls not in _ATTEMPT_COMMANDS:
                _flush(ctx)
            ctx.by = getattr(command, "by", "")
            replies.append(_RULES[cls](ctx, command))
            ctx.by = ""  # do not attribute the side effects in ``_flush`` to the user
        _flush(ctx)
        if state.retries:
            continue_retries(ctx)
            _flush(ctx)
        enforce_retention(state, len(batch.commands), ctx.created_count)
        return ApplyResult(tuple(replies), tuple(ctx.effects))

    def apply_noop(self, index: int) -> ApplyResult:
        """Apply a no-op entry: the first of a leader's term, or the substitute for a rejected membership change."""
        self._advance(index)
        return ApplyResult((), ())

    def apply_bootstrap(self, index: int, bootstrap: Bootstrap) -> ApplyResult:
        """Apply the bootstrap entry, which contains the cluster id and the initial members."""
        self._advance(index)
        self.state.bootstrap = bootstrap
        ctx = ApplyContext(self.state, index, 0)
        add_initial_members(ctx, bootstrap)
        return ApplyResult((), tuple(ctx.effects))

    def apply_restore(self, index: int, bootstrap: Bootstrap, stored_blobs: Collection[str]) -> None:
        """Turn a restored backup into a new cluster's initial state (``restore.reset_cluster``)."""
        self._advance(index)
        ctx = ApplyContext(self.state, index, 0)
        reset_cluster(ctx, bootstrap, stored_blobs)
        _flush(ctx)

    def apply_conf_change(
        self,
        index: int,
        changes: Sequence[MembershipChange],
        voters: frozenset[int],
        learners: frozenset[int],
        outgoing: frozenset[int],
    ) -> ApplyResult:
        """Apply a membership change.

        Args:
            changes: the entry's changes; empty if it only leaves the joint configuration.
            voters, learners, outgoing: the store ids in the resulting configuration.
        """
        self._advance(index)
        ctx = ApplyContext(self.state, index, 0)
        change_members(ctx, changes, voters, learners, outgoing)
        _flush(ctx)
        return ApplyResult((), tuple(ctx.effects))

    def _advance(self, index: int) -> None:
        if index != self.state.applied_index + 1:
            raise OutOfOrder(f"entry {index} after {self.state.applied_index}")
        self.state.applied_index = index
