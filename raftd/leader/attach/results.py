"""Validates the attempt results that executors report, and commits them as Vacate commands."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from raftd.blobs.ref import SMALL_BLOB_BYTES
from raftd.errors import InvalidArguments, RaftdError
from raftd.leader.attach.session import COMMIT_TIMEOUT_S, MAX_PER_MESSAGE, MESSAGE_BYTES, Session
from raftd.node.member_context import MemberContext
from raftd.scheduler.planning.missing_modules import MissingModules
from raftd.scheduler.rules.occupy_vacate import outputs_error, result_error
from raftd.scheduler.state.attach import AttachDown, AttachUp, AttemptEnded, Waiting
from raftd.scheduler.state.commands import SetWaiting, Vacate
from raftd.scheduler.state.model import MAX_REASON_CHARS, AttemptOutcome, BlobRef, FencingToken, Settings
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection
from raftd.tasks.files import check_name as check_file_name

log = logging.getLogger(__name__)


class ResultRecorder:
    """Commits reported results and acknowledges them to the executor."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self.missing = MissingModules()  # shared with the planner

    def accept(self, session: Session, message: AttachUp) -> list[AttemptEnded]:
        """Return the reported ends of attempts that the applied state has given to this node. Drop all others.

        Any node can guess the ids and fencing tokens of attempts, also of one that is about to be applied. So it is not
        enough to drop the attempts that are known to belong to other nodes.
        """
        name, accepted, unknown = session.hello.name, [], []
        for report in message.ended:
            task = self._member.state.tasks.get(report.task_id)
            if task is not None and any(a.token == report.token and a.node == name for a in task.attempts):
                accepted.append(_verify_blobs(report, self._member.state))
            else:
                unknown.append(report.token)
        if unknown:
            log.warning("%s reported %d attempts not assigned to it; ignoring them", name, len(unknown))
            # Answer anyway. An honest node gets here if the record of its task was deleted, and would repeat the end.
            session.push(AttachDown(recorded=tuple(unknown)))
        return accepted

    async def record(self, session: Session, ended: Sequence[AttemptEnded]) -> None:
        """Record the ends of attempts.

        The state machine refuses the end of an attempt that was replaced by a later one. The executor does not report
        such an end again.
        """
        state, now_ms = self._member.state, self._member.cluster_clock.now_ms()
        settings = state.settings
        ended = [
            self.missing.resolve_outcome(state, report, now_ms) if report.measured.missing_module else report
            for report in ended
        ]
        ended = await self._store_results(ended, settings.max_inline_result_bytes)
        for batch, size in split_vacates([vacate_command(report, settings) for report in ended]):
            replies = await self._member.node.propose(
                batch,
                timeout=COMMIT_TIMEOUT_S,
                size_bytes=size,
                can_wait=self._has_backlog(session.hello.name, len(batch)),
            )
            for report, reply in zip(batch, replies, strict=True):
                session.progress.pop(report.token, None)
                if isinstance(reply, Rejection):
                    log.info(
                        "t%d: rejected result of attempt %d (token %s): %s",
                        report.task_id,
                        report.attempt,
                        report.token,
                        reply.message,
                    )
            session.push(AttachDown(recorded=tuple(report.token for report in batch)))

    async def _store_results(self, ended: Sequence[AttemptEnded], limit_bytes: int) -> Sequence[AttemptEnded]:
        """Store the results that are too large for the log as small blobs, and replace them by references.

        If this fails, leave out these ends. The executor reports them again after some seconds.
        """
        results = {
            report.token: report.result
            for report in ended
            if isinstance(report.result, bytes) and limit_bytes < len(report.result) <= SMALL_BLOB_BYTES
        }
        if not results:
            return ended
        try:
            refs, holders = await self._member.blobs.store(results.values())
        except RaftdError as error:
            log.warning("failed to store %d results: %s", len(results), error.message)
            return [report for report in ended if report.token not in results]
        stored = dict(zip(results, refs, strict=True))
        return [
            replace(report, result=stored[report.token], blob_holders=holders)
            if report.token in stored
            else report
            for report in ended
        ]

    def _has_backlog(self, name: str, ended_count: int) -> bool:
        """Return whether at least two reserved tasks wait on this node for each attempt that has ended.

        Reserved tasks start without the leader. So the node has work, even if the leader records the ends a little
        later.
        """
        node = self._member.state.nodes.get(name)
        return node is not None and sum(map(len, node.reserved)) >= 2 * ended_count

    async def record_waiting(self, session: Session, waiting: Waiting, ended: Sequence[AttemptEnded]) -> None:
        """Record the ends of attempts. Then record which attempts wait for other tasks, if this has changed."""
        session.waiting = tuple(
            sorted(assigned_tokens(self._member.state, session.hello.name).intersection(waiting.attempts))
        )
        await self.record(session, ended)
        # ``SetWaiting`` records in the state which attempts wait. Until the previous one is applied, the state has an
        # old list, so the comparison below would be wrong.
        async with session.waiting_lock:
            node, tasks = self._member.state.nodes.get(session.hello.name), self._member.state.tasks
            recorded = (
                {tasks[task_id].attempts[-1].token for task_id in node.waiting} if node is not None else set()
            )
            if recorded != set(session.waiting):
                command = SetWaiting(session.hello.name, session.hello.incarnation, session.waiting)
                await self._member.node.propose((command,), timeout=COMMIT_TIMEOUT_S)


def assigned_tokens(state: State, name: str) -> frozenset[FencingToken]:
    """Return the attempts that are assigned to a node.

    This includes reserved attempts, which wait for an occupied slot. The node starts them as soon as the slot is
    free, and the leader learns it later.
    """
    node = state.nodes.get(name)
    tasks = () if node is None else node.task_ids
    return frozenset(state.tasks[task].attempts[-1].token for task in tasks)


def to_cluster_time(report: AttemptEnded, clock_ms: int, now_ms: int) -> AttemptEnded:
    """Return the end of an attempt with its times converted to cluster time.

    Args:
        end: as reported.
        clock_ms: the executor's clock when it sent the report.
        now_ms: the cluster time when the report arrived.
    """

    def convert(time_ms: int) -> int:
        return min(max(1, now_ms - (clock_ms - time_ms)), now_ms) if time_ms else 0

    return replace(
        report, started_at_ms=convert(report.started_at_ms), ended_at_ms=convert(report.ended_at_ms)
    )


def _verify_blobs(report: AttemptEnded, state: State) -> AttemptEnded:
    """Return the end of an attempt with only results and files that exist. If one does not, the attempt has failed."""
    report = replace(report, blob_holders=())  # the log has the holders of all that an executor has stored
    if not report.output_files and not isinstance(report.result, BlobRef):
        return report
    # Only these blobs are certain to exist until the end is applied.
    stored = set(state.tasks[report.task_id].stored)

    def verify(ref: BlobRef) -> BlobRef:
        record = state.blob(ref.digest) if ref.digest in stored else None
        if record is None:
            raise InvalidArguments(f"it has returned blob {ref.digest[:12]!r}, which it has not stored")
        return replace(ref, size_bytes=record.ref.size_bytes)

    if reason := outputs_error(report.output_files):
        return _without_result(report, reason)
    try:
        files = tuple([(check_file_name(name), verify(ref)) for name, ref in report.output_files])
        result = verify(report.result) if isinstance(report.result, BlobRef) else report.result
    except InvalidArguments as error:
        return _without_result(report, error.message)
    return replace(report, result=result, output_files=files)


def _without_result(report: AttemptEnded, reason: str) -> AttemptEnded:
    if report.outcome is AttemptOutcome.SUCCEEDED:
        report = replace(report, outcome=AttemptOutcome.FAILED, reason=reason)
    return replace(report, result=None, output_files=())


def vacate_command(report: AttemptEnded, settings: Settings) -> Vacate:
    """Return the command that records the end of an attempt.

    If the result is too large for the log, the attempt counts as failed. The state machine has the same rule, but it
    sees a result only after the result is in the log.
    """
    if reason := result_error(report.result, settings):
        report = _without_result(report, reason)
    return Vacate(
        task_id=report.task_id,
        attempt=report.attempt,
        token=report.token,
        outcome=report.outcome,
        reason=report.reason[:MAX_REASON_CHARS],
        result=report.result,
        blob_holders=report.blob_holders,
        started_at_ms=report.started_at_ms,
        ended_at_ms=report.ended_at_ms,
        output_files=report.output_files,
        measured=report.measured,
    )


def vacate_bytes(command: Vacate) -> int:
    """Return how many bytes a command that ends an attempt takes in a log entry, approximately."""
    result = len(command.result) if isinstance(command.result, bytes) else 0
    files = sum(80 + 4 * len(name) for name, _ in command.output_files)
    return (
        256 + 4 * len(command.reason) + result + files + sum(4 * len(name) for name in command.blob_holders)
    )


def split_vacates(vacates: Sequence[Vacate]) -> Iterator[tuple[tuple[Vacate, ...], int]]:
    """Split a list of commands that end attempts. Yield each part with its approximate size in bytes.

    Each part fits into one log entry, and its answers fit into one message.
    """
    batch: list[Vacate] = []
    size = 0
    for command in vacates:
        item_bytes = vacate_bytes(command)
        if batch and (len(batch) == MAX_PER_MESSAGE or size + item_bytes > MESSAGE_BYTES):
            yield tuple(batch), size
            batch, size = [], 0
        batch.append(command)
        size += item_bytes
    if batch:
        yield tuple(batch), size
