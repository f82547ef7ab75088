"""Scheduler invariants, checked against an independent model of tasks, slots, fencing tokens and requests.

The model is built only from commands, replies and effects, and processes each log entry once, when the first node
applies it. Client responses are checked against it too.

The model deliberately tracks slots and task counts itself: ``tests.raftd.scheduler.invariants`` shows that the records
agree with each other, but not that they agree with the effects on which executors act. Invariants that need no model
are defined only there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from raftd.codec.entries import decode_batch
from raftd.raft.types import Entry, EntryType
from raftd.scheduler.rules.submit_batching import split_replies, submission_count, unmerge
from raftd.scheduler.state.commands import Command, OccupyNew, Retry, Submit, SubmitGraph, Vacate
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import (
    Accepted,
    Assigned,
    NodeChange,
    NodeChanged,
    Occupied,
    Rejection,
    Reply,
    SlotFreed,
    TaskChange,
    TaskChanged,
    Vacated,
)
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.invariants import check_entry
from tests.verification.sim.plan import Plan
from tests.verification.sim.reference_scheduler import ModelViolation, ReferenceScheduler
from tests.verification.sim.retention_invariants import RetentionInvariants
from tests.verification.sim.trace import Trace

Slot = tuple[str, int, int]
"""Node, incarnation, slot number."""

Submission = Submit | SubmitGraph | Retry


@dataclass(slots=True)
class _AcceptedRequest:
    """An accepted request, with its reply and log position."""

    reply: Accepted
    content: Submission
    index: int
    term: int


class SchedulerInvariants:
    """Tracks and checks the expected state of tasks, slots and requests in one run.

    Attributes:
        reference: the model of dependencies, placement and retries.
    """

    def __init__(self, plan: Plan, trace: Trace) -> None:
        self._plan = plan
        self._trace = trace
        self.reference = ReferenceScheduler(plan.settings, trace)
        self.retention = RetentionInvariants(trace)
        self._states: dict[int, TaskState] = {}
        self._counts: Counter[TaskState] = Counter()
        self._requeue_count = 0
        """Number of requeues. Requeued tasks are exempt from the queue limit."""
        self._tokens: dict[int, FencingToken] = {}
        """Task -> token of its current attempt."""
        self._slots: dict[Slot, FencingToken] = {}
        """Slot -> token of the attempt that occupies it."""
        self._extra_slots: dict[FencingToken, tuple[Slot, ...]] = {}
        """Token -> the additional slots of a multi-slot attempt."""
        self._prefetch_queues: dict[Slot, list[FencingToken]] = {}
        """Slot -> tokens of its prefetched attempts, in order."""
        self._last_token = FencingToken(0, 0)
        self._requests: dict[str, _AcceptedRequest] = {}
        self._acknowledged: dict[str, Accepted] = {}
        self._pending_retries: set[str] = set()
        """Request ids of the retries that earlier entries left incomplete."""
        self._seen_index = 0
        """The highest index that any client has observed, through a write or a read."""

    # Applied entries.

    def on_applied(
        self, entry: Entry, replies: Sequence[Reply], effects: Sequence[object], state: State
    ) -> None:
        """Record and check an entry the first time it is applied.

        Raises:
            ModelViolation: the scheduler's state differs from the model.
            InvariantBroken: the entry violates an invariant that needs no model.
        """
        self._last_token = check_entry(state, effects, self._last_token)
        for effect in effects:
            match effect:
                case Assigned():
                    self._on_assigned(effect)
                case SlotFreed():
                    self._on_slot_freed(effect)
                case TaskChanged():
                    self._on_task_changed(effect)
                case NodeChanged(
                    change=NodeChange.LOST | NodeChange.UNREACHABLE | NodeChange.STOPPED as change
                ):
                    self._trace.count(change.replace("_", " "))
                case _:
                    pass
        if entry.type is EntryType.NORMAL and entry.data:
            freed = {effect.token for effect in effects if isinstance(effect, SlotFreed)}
            batch = decode_batch(entry.data)
            commands, replies = _unmerge_all(batch.commands), split_replies(replies)
            if len(commands) > len(batch.commands):
                self._trace.count("merged submissions")
            self._check_replies(entry, commands, replies, freed)
            results = tuple(zip(commands, replies, strict=True))
            self.reference.on_applied(results, effects, batch.header.cluster_time_ms, state)
            self.retention.on_applied(results, effects, state, self.reference.is_purged)
            self._count_completed_retries(entry, state)
        for task_state in (TaskState.PENDING, TaskState.PREFETCHED, TaskState.RUNNING):
            if self._counts[task_state] != state.indexes.count(task_state):
                raise ModelViolation(
                    "TasksConserved",
                    f"the model has {self._counts[task_state]} {task_state.name} tasks, but the index disagrees",
                )
        if self._counts[TaskState.RUNNING] != len(set(self._slots.values())):
            raise ModelViolation(
                "SlotsConsistent",
                f"{len(self._slots)} slots are occupied, but the running task count differs",
            )
        if self._counts[TaskState.PENDING] > self._plan.settings.max_queue + self._requeue_count:
            raise ModelViolation("WithinLimits", f"{self._counts[TaskState.PENDING]} tasks are pending")

    def _count_completed_retries(self, entry: Entry, state: State) -> None:
        for request_id in self._pending_retries - state.retries.keys():
            self._trace.count("retry spanned entries")
            self._trace.count("retry spanned a failover", entry.term != self._requests[request_id].term)
        self._pending_retries = set(state.retries)

    def _on_assigned(self, effect: Assigned) -> None:
        task, token = effect.task, effect.attempt.token
        slot = (effect.node, effect.incarnation, effect.attempt.slot)
        if self._states.get(task.id) is not TaskState.PENDING or task.id in self._tokens:
            raise ModelViolation("TasksConserved", f"t{task.id} was started, but was not pending")
        self._tokens[task.id] = token
        if task.state is TaskState.PREFETCHED:
            if slot not in self._slots:
                raise ModelViolation("SlotsConsistent", f"{token} is prefetched on {slot}, which is free")
            if effect.attempt.extra_slots or self._slots[slot] in self._extra_slots:
                raise ModelViolation(
                    "SlotsConsistent", f"{token} is prefetched on {slot} with a multi-slot task"
                )
            queue = self._prefetch_queues.setdefault(slot, [])
            queue.append(token)
            if len(queue) > self.reference.settings.prefetch_depth:
                raise ModelViolation("WithinLimits", f"{len(queue)} attempts are prefetched on {slot}")
            self._set_state(task.id, TaskState.PREFETCHED)
            self._trace.count("prefetched")
            return
        extra = tuple((effect.node, effect.incarnation, index) for index in effect.attempt.extra_slots)
        for task_slot in (slot, *extra):
            if task_slot in self._slots:
                raise ModelViolation("SlotsConsistent", f"{task_slot} is occupied twice")
            self._slots[task_slot] = token
        if extra:
            self._extra_slots[token] = extra

    def _set_state(self, task_id: int, state: TaskState) -> None:
        previous = self._states.get(task_id)
        if previous is not None:
            self._counts[previous] -= 1
        self._counts[state] += 1
        self._states[task_id] = state

    def _on_slot_freed(self, effect: SlotFreed) -> None:
        slot = (effect.node, effect.incarnation, effect.slot)
        queue = self._prefetch_queues.get(slot, [])
        if effect.token in queue:
            queue.remove(effect.token)
        elif self._slots.pop(slot, None) != effect.token:
            raise ModelViolation(
                "OnlyCurrentTokenAccepted", f"{effect.token} frees {slot} of t{effect.task_id}"
            )
        elif queue:
            self._slots[slot] = queue.pop(0)
        for task_slot in self._extra_slots.pop(effect.token, ()):
            if self._slots.pop(task_slot, None) != effect.token:
                raise ModelViolation(
                    "SlotsConsistent", f"{effect.token} frees {task_slot}, but does not occupy it"
                )
        if self._states[effect.task_id] is TaskState.PREFETCHED:
            # If the same entry also finishes the task, a later effect reports that.
            self._set_state(effect.task_id, TaskState.PENDING)
            self._requeue_count += 1
        self._check_current_token(effect.task_id, effect.token)
        del self._tokens[effect.task_id]

    def _check_current_token(self, task_id: int, token: FencingToken) -> None:
        if token != self._tokens.get(task_id):
            raise ModelViolation(
                "OnlyCurrentTokenAccepted", f"{token} is not the current token of t{task_id}"
            )

    def _on_task_changed(self, effect: TaskChanged) -> None:
        task, previous = effect.task, self._states.get(effect.task.id)
        is_retry = effect.change is TaskChange.REQUEUED and previous is not TaskState.SUCCEEDED
        if previous is not None and previous.terminal != is_retry:
            raise ModelViolation(
                "TasksConserved", f"t{task.id} changed from {previous.name} to {task.state.name}"
            )
        if (previous is None) != (effect.change is TaskChange.SUBMITTED):
            raise ModelViolation(
                "TasksConserved", f"t{task.id} has the change {effect.change}, but was {previous}"
            )
        if effect.change is TaskChange.RUNNING:
            self._check_current_token(task.id, task.attempts[-1].token)
        if previous is TaskState.RUNNING and effect.change is TaskChange.CANCELLED:
            self._trace.count("cancelled while running")
        if previous is TaskState.PREFETCHED and task.state is TaskState.RUNNING:
            if self._tokens[task.id] not in self._slots.values():
                raise ModelViolation("SlotsConsistent", f"t{task.id} runs although another attempt is next")
            self._trace.count("promoted")
        if previous is TaskState.RUNNING and task.state is TaskState.PENDING:
            self._requeue_count += 1
        if effect.change is TaskChange.FIRED:
            self._requeue_count += 1  # a run is created even if the queue is full
        if effect.change in (TaskChange.FIRED, TaskChange.SKIPPED):
            self._trace.count(f"schedule {effect.change}")
        self._set_state(task.id, task.state)

    def _check_replies(
        self, entry: Entry, commands: Sequence[Command], replies: Sequence[Reply], freed: set[FencingToken]
    ) -> None:
        for command, reply in zip(commands, replies, strict=True):
            match command:
                case Submit() | SubmitGraph() | Retry():
                    self._check_submission(entry, command, reply)
                case Vacate():
                    self._check_vacate(command, reply, freed)
                case OccupyNew() if isinstance(reply, Occupied):
                    self._trace.count("placed on submission")
                case _:
                    pass

    def _check_vacate(self, command: Vacate, reply: Reply, freed: set[FencingToken]) -> None:
        if isinstance(reply, Rejection):
            if reply.code == "stale_token":
                self._trace.count("stale token rejected")
            return
        if not isinstance(reply, Vacated):
            raise ModelViolation("ReplyStable", f"unexpected reply to Vacate: {reply}")
        for outcome, name in (
            (AttemptOutcome.CRASHED, "attempt crashed"),
            (AttemptOutcome.FAILED, "attempt failed"),
            (AttemptOutcome.TIMED_OUT, "run timeout"),
            (AttemptOutcome.RETRACTED, "retracted"),
        ):
            if command.outcome is outcome:
                self._trace.count(name)
        # The scheduler frees a slot only if the command carries the task's current token.
        if command.token not in freed:
            raise ModelViolation(
                "OnlyCurrentTokenAccepted",
                f"{command.token} finished t{command.task_id}, but was not its current token",
            )

    def _check_submission(self, entry: Entry, command: Submission, reply: Reply) -> None:
        original, content = self._requests.get(command.request_id), _content(command)
        is_duplicate = original is not None and original.content == content
        if isinstance(reply, Rejection):
            if reply.code == "queue_full":
                self._trace.count("queue full")
            elif reply.code == "request_id_conflict":
                self._trace.count("request id reused")
                if original is None or is_duplicate:
                    raise ModelViolation(
                        "ReplyStable",
                        f"{command.request_id} was rejected as a conflict, but it is the same request",
                    )
            if is_duplicate:
                raise ModelViolation(
                    "ReplyStable",
                    f"{command.request_id} was accepted before, but is now rejected: {reply.code}",
                )
            return
        if not isinstance(reply, Accepted):
            raise ModelViolation("ReplyStable", f"unexpected reply to a submission: {reply}")
        if original is None:
            if reply.duplicate:
                raise ModelViolation(
                    "ReplyStable", f"{command.request_id} was treated as a duplicate, but is new"
                )
            self._requests[command.request_id] = _AcceptedRequest(reply, content, entry.index, entry.term)
            return
        if not reply.duplicate or _assigned_ids(reply) != _assigned_ids(original.reply) or not is_duplicate:
            raise ModelViolation(
                "ReplyStable", f"{command.request_id} first got the reply {original.reply}, then {reply}"
            )
        self._trace.count("dedup hit")
        if entry.term != original.term:
            self._trace.count("dedup hit after failover")

    # Client responses.

    def check_acknowledgement(self, request_id: str, reply: Accepted) -> None:
        """Check an acknowledgement received by a client.

        Raises:
            ModelViolation: the submission was never accepted, or had a different reply before.
        """
        original = self._requests.get(request_id)
        if original is None or _assigned_ids(original.reply) != _assigned_ids(reply):
            raise ModelViolation(
                "AckedDurable", f"{request_id} was acknowledged as {reply}, but applied as {original}"
            )
        self._acknowledged.setdefault(request_id, reply)
        self._seen_index = max(self._seen_index, original.index)
        self._trace.count("acknowledged submissions")

    @property
    def min_read_index(self) -> int:
        """The lowest applied index at which a read that starts now may be served."""
        return self._seen_index

    def check_read(self, min_read_index: int, applied_index: int) -> None:
        """Check that a read is not stale.

        Args:
            min_read_index: the value of that property when the read started.
            applied_index: the node's applied index when it served the read.

        Raises:
            ModelViolation: the read is stale.
        """
        if applied_index < min_read_index:
            raise ModelViolation(
                "LinearizableReads",
                f"a read saw the state after entry {applied_index}, "
                f"but a client knew entry {min_read_index} before it began",
            )
        self._seen_index = max(self._seen_index, applied_index)
        self._trace.count("read confirmed")

    # Final checks.

    @property
    def acknowledged_count(self) -> int:
        """Return the number of acknowledged submissions."""
        return len(self._acknowledged)

    def check_final_state(self, state: State) -> None:
        """Check that the state contains every acknowledged task that was not purged.

        Raises:
            ModelViolation: a task is missing or in an unexpected state.
        """
        for request_id, reply in self._acknowledged.items():
            record = state.requests.get(request_id)
            if record is None or (record.first_task_id, record.count) != (reply.first_task_id, reply.count):
                raise ModelViolation(
                    "AckedDurable", f"{request_id} was acknowledged as {reply}, but the record is {record}"
                )
            for task_id in reply.task_ids:
                task = state.tasks.get(task_id)
                if self.reference.is_purged(task_id):
                    if task is not None:
                        raise ModelViolation(
                            "TasksConserved", f"t{task_id} was purged, but the state has {task}"
                        )
                elif task is None or task.state is not self._states[task_id]:
                    raise ModelViolation("AckedDurable", f"t{task_id} of {request_id} is {task}")


def _unmerge_all(commands: Sequence[Command]) -> list[Command]:
    """Return an entry's commands with merged submissions split up. The same rules must hold for both forms."""
    unmerged: list[Command] = []
    starts = []
    for command in commands:
        starts.append(len(unmerged))
        if isinstance(command, OccupyNew) and command.position < len(starts):
            start = starts[command.position]
            if submission_count(commands[command.position]) > 1:
                unmerged.append(replace(command, position=start + command.offset, offset=0))
            else:
                unmerged.append(replace(command, position=start))
        else:
            unmerged += unmerge(command) if isinstance(command, Submit) else [command]
    return unmerged


def _assigned_ids(reply: Accepted) -> tuple[int, int, int | None]:
    return reply.first_task_id, reply.count, reply.job_id


def _content(command: Submission) -> Submission:
    """Return the submission without its digest, creation time and payload location."""
    content = replace(command, digest=b"", created_ms=0)
    return replace(content, payload_locations=()) if isinstance(content, Submit) else content
