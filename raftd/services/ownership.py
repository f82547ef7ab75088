"""The rule that submitters and attempts may use only their own tasks. ``raftd.rpc.permissions`` says who may call.

They see the tasks of other owners in lists, and may wait for them. They cannot change them, and get nothing that these
tasks were given or have produced. The owner of a task never changes and ids are never used again. So a check before a
command is proposed still holds when the command is applied.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from raftd.base.measured import Measured
from raftd.errors import from_code
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import Context
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import current_principal
from raftd.scheduler.reads.job_progress import sample_spec
from raftd.scheduler.rules.request_ids import OWNER_SEPARATOR
from raftd.scheduler.state.model import SUBMITTING_ROLES, Attempt, Task, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection, job_not_found, task_not_found
from raftd.services.member_service import ServingMember
from raftd.wire.proto_mapper import parse_id

_RESTRICTED_ROLES = (AccessRole.SUBMITTER, AccessRole.ATTEMPT)

_PUBLIC_FIELDS = {
    TaskSpec: (
        "kind", "name", "owner", "priority", "require", "slots", "retries", "run_timeout_ms", "needs", "grace_ms",
        "cron", "zone", "schedule_id", "scheduled_date_ms", "paused",
    ),
    Task: (
        "id", "state", "job_id", "array_index", "submitted_at_ms", "not_before_ms", "finished_at_ms", "failures",
        "crashes", "returns", "changed_index", "after", "schedule", "replaced_by",
    ),
    Attempt: (
        "number", "node", "slot", "extra_slots", "incarnation", "token", "occupied_at_ms", "started_at_ms",
        "ended_at_ms", "outcome", "stopping", "gpus",
    ),
    Measured: ("usage",),
}  # fmt: skip
"""The fields of other owners' tasks that are shown. Arguments can contain digests, and reasons can quote output."""


def is_restricted() -> bool:
    """Return whether the caller may use only its own tasks."""
    return current_principal().role in _RESTRICTED_ROLES


def is_hidden(spec: TaskSpec) -> bool:
    """Return whether a task with this spec belongs to another owner, and the caller may use only its own."""
    return is_restricted() and spec.owner != current_principal().owner


def redact(task: Task) -> Task:
    """Return what the caller may see of a task. Make all answers about a task from this record."""
    if (
        task.spec.surroundings_digest
        and current_principal().has_name
        and task.spec.owner != current_principal().owner
    ):
        # With the digest, a viewer could test guesses of a password.
        task = replace(task, spec=replace(task.spec, surroundings_digest=""))
    if not is_hidden(task.spec):
        return task
    attempts = tuple(
        [
            Attempt(**_public_fields(attempt), measured=Measured(**_public_fields(attempt.measured)))
            for attempt in task.attempts
        ]
    )
    spec = redact_spec(task.spec)
    return Task(**_public_fields(task), spec=spec, attempts=attempts, request_id="", result=None, reason="")


def redact_spec(spec: TaskSpec) -> TaskSpec:
    """Return what the caller may see of a spec."""
    return TaskSpec(**_public_fields(spec)) if is_hidden(spec) else spec


def _public_fields(record: Task | TaskSpec | Attempt | Measured) -> dict[str, Any]:
    return {name: getattr(record, name) for name in _PUBLIC_FIELDS[type(record)]}


def validate(state: State, name: str) -> Rejection | None:
    """Return why the caller may not change the task or job ``t5`` or ``j2``, or read its output; None if it may.

    An id that does not exist yet is refused, because another owner may get it. One whose record was deleted is not.
    """
    if not is_restricted():
        return None
    if name.startswith("j"):
        number = parse_id(name, "j")
        job = state.jobs.get(number)
        if job is None:
            return job_not_found(number) if number >= state.next_job_id else None
        spec = sample_spec(state, job)
    elif (task := state.tasks.get(number := parse_id(name, "t"))) is not None:
        spec = task.spec
    else:
        is_deferred = any(number in state.jobs[job_id].task_ids for job_id in state.arrays)
        return task_not_found(number) if is_deferred or number >= state.next_task_id else None
    if not is_hidden(spec):
        return None
    return Rejection(
        "refused",
        f"{name} belongs to {spec.owner or 'another owner'}, and you may use only your own tasks",
        "ask its owner or an operator. To list your own: raftctl task list --mine",
    )


async def check(member: ServingMember, name: str, context: Context) -> None:
    """Raise the ``validate`` of a task or job, if there is one in the latest state."""
    if validate(member.state, name) is not None:
        await member.forwarder.read_barrier(context)
        if (rejection := validate(member.state, name)) is not None:
            raise from_code(rejection.code, rejection.message, rejection.try_)


def scope_id(text: str) -> str:
    """Return a name that the caller has chosen, such as a request id, so that it differs from those of other owners.

    Idempotent, because both a follower and the leader may do this.
    """
    principal = current_principal()
    if not text or not principal.has_name:
        return text
    return principal.owner + OWNER_SEPARATOR + text.removeprefix(principal.owner + OWNER_SEPARATOR)


def invitation_for_schedule(state: State, now_ms: int) -> str:
    """Return the id of the invitation with which the caller's schedules end; empty for the cluster's token.

    Raises:
        Refused: the caller is a task whose owner may have had an invitation, and has none now.
    """
    principal = current_principal()
    if principal.attempt is None:
        return principal.invitation
    for invitation in state.valid_invitations(now_ms).values():
        if invitation.name == principal.owner and invitation.role in SUBMITTING_ROLES:
            return invitation.id
    task = state.tasks.get(principal.attempt.task_id)
    if task is None or OWNER_SEPARATOR in task.request_id:  # it was not submitted with the cluster's token
        message = f"{principal.user} cannot submit a schedule, because its owner has no invitation"
        raise from_code("refused", message, "submit the schedule from outside of the cluster")
    return ""


def assign_owner(submissions: Iterable[pb.Submission]) -> None:
    """Make the caller the owner of submissions. With the cluster's token, the word of the client counts."""
    principal = current_principal()
    for submission in submissions if principal.has_name else ():
        submission.owner = principal.owner
        # Otherwise a caller could keep the tasks of another owner alive, or run its code in their interpreter.
        submission.client, submission.program = scope_id(submission.client), scope_id(submission.program)
