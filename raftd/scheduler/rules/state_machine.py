"""The replicated state machine: it applies committed log entries to the state and returns replies and effects.

``apply`` always succeeds. A command that cannot be carried out is answered with a refusal, never with an exception,
because an exception would stop every node at the same entry for ever.

``apply`` is also deterministic. It depends only on the state and the entry: not on a clock, random numbers, the order
of a set or floating-point arithmetic. Nor does it depend on whether two equal records are one object (``id``, ``is``):
they often are in a node that has applied the log, but not in one that has read a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from raftd.scheduler.rules.blob_records import (
    drop_copies,
    forget_blobs,
    name_blob,
    record_blob,
    remove_blob_name,
)
from raftd.scheduler.rules.cancellation import cancel, enforce_max_failures, expire, mark_stopping
from raftd.scheduler.rules.creation import materialize_next
from raftd.scheduler.rules.dependencies import release_throttled, update_dependents
from raftd.scheduler.rules.invitations import invite, uninvite
from raftd.scheduler.rules.key_rotation import change_keys
from raftd.scheduler.rules.membership import (
    add_initial_members,
    change_members,
    count_lacking_output,
    set_departing,
)
from raftd.scheduler.rules.nodes import (
    declare_dead,
    forget_node,
    node_lost,
    register_node,
    set_eligibility,
    set_labels,
    set_waiting,
)
from raftd.scheduler.rules.occupy_vacate import flush_slots, occupy, occupy_new, vacate
from raftd.scheduler.rules.pause_priority import set_paused, set_priority
from raftd.scheduler.rules.restore import reset_cluster
from raftd.scheduler.rules.retention import enforce_retention, purge
from raftd.scheduler.rules.retries import retry
from raftd.scheduler.rules.schedules import fire
from raftd.scheduler.rules.settings import set_settings, use_format
from raftd.scheduler.rules.submission import submit, submit_graph
from raftd.scheduler.state.commands import (
    Batch,
    Cancel,
    ChangeKeys,
    CompareStates,
    CountLackingOutput,
    DeclareDead,
    DropCopies,
    Expire,
    Fire,
    ForgetBlobs,
    ForgetNode,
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
    RemoveBlobName,
    Retry,
    SetDeparting,
    SetEligibility,
    SetLabels,
    SetPaused,
    SetPriority,
    SetSettings,
    SetWaiting,
    Submit,
    SubmitGraph,
    Uninvite,
    UseFormat,
    Vacate,
)
from raftd.scheduler.state.members import Genesis
from raftd.scheduler.state.model import MAX_TIME_MS
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Affected, ClusterChange, ComparisonDue, Effect, Reply


def _compare_states(ctx: ApplyContext, _command: CompareStates) -> ComparisonDue:
    due = ComparisonDue(ctx.index)
    ctx.effects.append(due)
    return due


def _record_backup(ctx: ApplyContext, command: RecordBackup) -> Reply:
    ctx.cluster_changed(ClusterChange.BACKUP, f"begun on {command.node}")
    return Affected(1, None)


_RULES: dict[type, Callable[[ApplyContext, Any], Reply]] = {
    RegisterNode: register_node,
    Submit: submit,
    SubmitGraph: submit_graph,
    Retry: retry,
    Expire: expire,
    Fire: fire,
    Purge: purge,
    Occupy: occupy,
    OccupyNew: occupy_new,
    Vacate: vacate,
    Cancel: cancel,
    SetPriority: set_priority,
    SetPaused: set_paused,
    MarkStopping: mark_stopping,
    NodeLost: node_lost,
    DeclareDead: declare_dead,
    ForgetNode: forget_node,
    SetEligibility: set_eligibility,
    SetLabels: set_labels,
    SetSettings: set_settings,
    RecordBlob: record_blob,
    DropCopies: drop_copies,
    SetDeparting: set_departing,
    CountLackingOutput: count_lacking_output,
    ForgetBlobs: forget_blobs,
    NameBlob: name_blob,
    RemoveBlobName: remove_blob_name,
    SetWaiting: set_waiting,
    Invite: invite,
    Uninvite: uninvite,
    ChangeKeys: change_keys,
    UseFormat: use_format,
    CompareStates: _compare_states,
    RecordBackup: _record_backup,
}


_ATTEMPT_COMMANDS = frozenset((Occupy, OccupyNew, Vacate))
"""Commands that read and change only tasks and slots. They do not read the records of nodes and jobs, so ``_flush``
need not update these records before them."""


def _flush(ctx: ApplyContext) -> None:
    """Update the records of nodes and jobs, and the tasks that depend on ended tasks.

    One entry can start and end hundreds of attempts of one job. So the record of the job is replaced once for all of
    them, and not after each command.
    """
    while ctx.has_changes:
        flush_slots(ctx)
        for flushed in ctx.flush_jobs():
            enforce_max_failures(ctx, flushed)
            job = materialize_next(ctx, flushed) if flushed.uncreated else flushed
            if job.max_running:
                release_throttled(ctx, job)
        update_dependents(ctx)


class OutOfOrder(AssertionError):
    """An entry was applied twice or skipped, so the state is not valid any more."""


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The result of an entry: one reply for each command, and the effects, both in order."""

    replies: tuple[Reply, ...]
    effects: tuple[Effect, ...]


class StateMachine:
    """Applies log entries to a state, each once, in the order of their indexes.

    Args:
        state: the state to start from, for example from a snapshot; None for the empty state before entry 1.
    """

    __slots__ = ("state",)

    def __init__(self, state: State | None = None) -> None:
        self.state = state if state is not None else State()

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return self.state.applied_index

    def apply(self, index: int, batch: Batch) -> ApplyResult:
        """Apply an entry with commands."""
        self._advance(index)
        state, header = self.state, batch.header
        time_ms = min(header.cluster_time_ms, MAX_TIME_MS)
        if header.date_ms:
            state.add_clock_reading(time_ms, min(header.date_ms, MAX_TIME_MS))
        state.advance_clock(time_ms)
        ctx = ApplyContext(state, index, header.random_u64)
        replies = ctx.replies
        for command in batch.commands:
            kind = type(command)
            if kind not in _ATTEMPT_COMMANDS:
                _flush(ctx)
            ctx.by = getattr(command, "by", "")
            replies.append(_RULES[kind](ctx, command))
            ctx.by = ""  # what ``_flush`` changes is only a consequence
        _flush(ctx)
        enforce_retention(state, len(batch.commands), ctx.created_count)
        return ApplyResult(tuple(replies), tuple(ctx.effects))

    def apply_noop(self, index: int) -> ApplyResult:
        """Apply an entry without effect on the state.

        This is the first entry of a leader's term, or one that replaces a membership change that could not be made.
        """
        self._advance(index)
        return ApplyResult((), ())

    def apply_genesis(self, index: int, genesis: Genesis) -> ApplyResult:
        """Apply the first entry of the cluster, which contains its id and its first members."""
        self._advance(index)
        self.state.genesis = genesis
        ctx = ApplyContext(self.state, index, 0)
        add_initial_members(ctx, genesis)
        return ApplyResult((), tuple(ctx.effects))

    def apply_restore(self, index: int, genesis: Genesis, stored_blobs: Collection[str]) -> None:
        """Turn the state in a backup into the first state of a new cluster (``first_state.reset_cluster``)."""
        self._advance(index)
        ctx = ApplyContext(self.state, index, 0)
        reset_cluster(ctx, genesis, stored_blobs)
        _flush(ctx)

    def apply_conf_change(
        self,
        index: int,
        changes: Sequence[MembershipChange],
        voters: frozenset[int],
        learners: frozenset[int],
        outgoing: frozenset[int],
    ) -> ApplyResult:
        """Apply a change of the membership.

        Args:
            changes: the changes in the entry; empty if the entry only leaves the joint configuration.
            voters, learners, outgoing: store ids of the configuration after the entry.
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
