"""Validates the attempt results that executors report, and commits them as Vacate commands."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from raftd.base.digests import digest_of
from raftd.blobs.ref import SMALL_BLOB_BYTES, compute_ref, find_full_nodes
from raftd.errors import InvalidArguments, RaftdError
from raftd.files.names import check_name as check_file_name
from raftd.leader.attach.session import COMMIT_TIMEOUT_S, Session, split_batches
from raftd.node.member_context import MemberContext
from raftd.scheduler.attach.messages import MAX_REPORTED_BYTES, AttachDown, AttachUp, AttemptFinished, Waiting
from raftd.scheduler.planning.disk_space import DiskTable
from raftd.scheduler.planning.exclusions import Exclusions
from raftd.scheduler.rules.occupy_vacate import validate_outputs, validate_result
from raftd.scheduler.state.commands import SetWaiting, Vacate
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskState
from raftd.scheduler.state.released_formats import reset_newer_fields
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Rejection
from raftd.spec.encoding import encoded_bytes
from raftd.spec.limits import MAX_INLINE_RESULT_BYTES
from raftd.spec.reasons import MAX_REASON_CHARS, Reason, ReasonCode
from raftd.spec.records import BlobRef, FencingToken

log = logging.getLogger(__name__)


class ResultRecorder:
    """Commits reported results and acknowledges them to the executor."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self.exclusions = Exclusions()  # shared with the planner
        self.disks = DiskTable()  # likewise

    def accept(self, session: Session, message: AttachUp) -> list[AttemptFinished]:
        """Return the reports for attempts that the applied state assigns to this node, and drop the rest.

        Attempt ids and fencing tokens are guessable, even before they are applied, so it is not enough to drop the
        attempts that are known to belong to other nodes.
        """
        name, accepted, unknown = session.hello.name, [], []
        for report in message.finished:
            task = self._member.state.tasks.get(report.task_id)
            if task is not None and any(a.token == report.token and a.node == name for a in task.attempts):
                accepted.append(_verify_blobs(report, self._member.state))
            else:
                unknown.append(report)
        if unknown:
            log.warning("%s reported %d attempts not assigned to it; ignoring them", name, len(unknown))
            # Acknowledge anyway. An honest node ends up here if its task was evicted, and would keep resending.
            self._acknowledge(session, unknown)
        return accepted

    async def record(self, session: Session, finished: Sequence[AttemptFinished]) -> None:
        """Commit and acknowledge results.

        The state machine rejects a superseded attempt's result. It is acknowledged too, so that it is not resent.
        """
        state, now_ms = self._member.state, self._member.cluster_clock.now_ms()
        self.disks.observe(state, finished, now_ms)
        finished = [self.exclusions.observe(state, report, now_ms) for report in finished]
        reports = {report.token: report for report in finished}
        finished = await self._store_results(session, finished)
        vacates = reset_newer_fields(tuple(map(vacate_command, finished)), state.next_format)
        # Each batch fits in one log entry, and its acknowledgements fit in one message.
        for batch, size in split_batches(vacates, vacate_bytes):
            replies = await self._member.node.propose(
                batch,
                timeout=COMMIT_TIMEOUT_S,
                size_bytes=size,
                can_wait=self._has_backlog(session.hello.name, len(batch)),
            )
            for report, reply in zip(batch, replies, strict=True):
                session.progress.pop(report.token, None)
                session.full_nodes.pop(report.token, None)
                if isinstance(reply, Rejection):
                    log.info(
                        "t%d: rejected result of attempt %d (token %s): %s",
                        report.task_id,
                        report.attempt,
                        report.token,
                        reply.message,
                    )
            self._acknowledge(session, [reports[command.token] for command in batch])

    def _acknowledge(self, session: Session, reports: Sequence[AttemptFinished]) -> None:
        dropped = tuple(report.token for report in reports if _is_dropped(report, self._member.state))
        session.push(AttachDown(recorded=tuple(report.token for report in reports), dropped=dropped))

    async def _store_results(
        self, session: Session, finished: Sequence[AttemptFinished]
    ) -> Sequence[AttemptFinished]:
        """Move results that are too large for the log into small blobs, and store ``inline_blobs`` with them.

        On failure the affected reports are omitted, and the executor resends them a few seconds later. Those of stopped
        or superseded attempts do not wait, but become cancellations.
        """
        results = {
            report.token: report.result
            for report in finished
            if isinstance(report.result, bytes)
            and MAX_INLINE_RESULT_BYTES < len(report.result) <= SMALL_BLOB_BYTES
        }
        tokens = {report.token for report in finished if report.inline_blobs}.union(results)
        if not tokens:
            return finished
        contents = [*results.values(), *(data for report in finished for data in report.inline_blobs)]
        try:
            refs, locations = await self._member.blobs.writer.store(contents)
        except RaftdError as error:
            log.warning("failed to store %d results: %s", len(tokens), error.message)
            session.full_nodes |= dict.fromkeys(tokens, find_full_nodes(error))
            unaffected = [report for report in finished if report.token not in tokens]
            return unaffected + _cancel_abandoned(finished, self._member.state)
        stored = dict(zip(results, refs[: len(results)], strict=True))
        return [
            _with_locations(report, stored, locations) if report.token in tokens else report
            for report in finished
        ]

    def _has_backlog(self, name: str, finished_count: int) -> bool:
        """Return whether the node has at least two prefetched tasks per finished attempt.

        Prefetched tasks start without the leader, so the node stays busy even if its results are committed late.
        """
        node = self._member.state.nodes.get(name)
        return node is not None and sum(map(len, node.prefetched)) >= 2 * finished_count

    async def record_waiting(
        self, session: Session, waiting: Waiting, finished: Sequence[AttemptFinished]
    ) -> None:
        """Commit results, then any change in which attempts are blocked on other tasks."""
        session.waiting = tuple(
            sorted(assigned_tokens(self._member.state, session.hello.name).intersection(waiting.attempts))
        )
        await self.record(session, finished)
        # Serialize updates: until the previous ``SetWaiting`` is applied, the comparison would use stale state.
        async with session.waiting_lock:
            node, tasks = self._member.state.nodes.get(session.hello.name), self._member.state.tasks
            recorded = (
                {tasks[task_id].attempts[-1].token for task_id in node.waiting} if node is not None else set()
            )
            if recorded != set(session.waiting):
                command = SetWaiting(session.hello.name, session.hello.incarnation, session.waiting)
                await self._member.node.propose((command,), timeout=COMMIT_TIMEOUT_S)


def assigned_tokens(state: State, name: str) -> frozenset[FencingToken]:
    """Return the fencing tokens of a node's attempts.

    Prefetched attempts are included, because the node starts them before the leader finds out.
    """
    node = state.nodes.get(name)
    tasks = () if node is None else node.task_ids
    return frozenset(state.tasks[task].attempts[-1].token for task in tasks)


def to_cluster_time(report: AttemptFinished, clock_ms: int, now_ms: int) -> AttemptFinished:
    """Convert a report's timestamps to cluster time.

    Args:
        clock_ms: the executor's clock when it sent the report.
        now_ms: the cluster time when the report arrived.
    """

    def convert(time_ms: int) -> int:
        return min(max(1, now_ms - (clock_ms - time_ms)), now_ms) if time_ms else 0

    return replace(
        report, started_at_ms=convert(report.started_at_ms), finished_at_ms=convert(report.finished_at_ms)
    )


def _with_locations(
    report: AttemptFinished, results: Mapping[FencingToken, BlobRef], locations: tuple[str, ...]
) -> AttemptFinished:
    """Update a report whose ``inline_blobs`` or result the leader has stored."""
    blobs = report.inline_blobs
    if blobs and report.token in results and isinstance(report.result, bytes):
        blobs += (report.result,)  # see `Vacate.blob_locations`
    result = results.get(report.token, report.result)
    return replace(report, result=result, inline_blobs=blobs, blob_locations=locations)


def _cancel_abandoned(reports: Iterable[AttemptFinished], state: State) -> list[AttemptFinished]:
    """Return a cancellation for each report with ``inline_blobs`` whose attempt was stopped or superseded."""

    def is_abandoned(report: AttemptFinished) -> bool:
        task = state.tasks.get(report.task_id)
        if task is None or task.current is None or task.current.token != report.token:
            return True
        return task.current.stopping in (StopReason.CANCELLED, StopReason.DRAINED)

    return [
        replace(report.without_data(), outcome=AttemptOutcome.CANCELLED, reason=None)
        for report in reports
        if report.inline_blobs and is_abandoned(report)
    ]


def _is_dropped(report: AttemptFinished, state: State) -> bool:
    """See ``AttachDown.dropped``. The Vacate's reply cannot tell, because it also rejects a resent report."""
    if not report.inline_blobs or report.outcome is not AttemptOutcome.SUCCEEDED:
        return False
    task = state.tasks.get(report.task_id)
    return task is not None and (
        task.state is not TaskState.SUCCEEDED or task.attempts[-1].token != report.token
    )


def _verify_blobs(report: AttemptFinished, state: State) -> AttemptFinished:
    """Check that a report references only blobs that it carries or its task has stored, or fail the attempt."""
    report = replace(report, blob_locations=())  # the locations of an executor's blobs are already in the log
    has_result_blob = isinstance(report.result, BlobRef)
    if not (report.output_files or has_result_blob or report.stored_stdout or report.inline_blobs):
        return report
    if sum(map(len, report.inline_blobs)) > MAX_REPORTED_BYTES:
        return _without_result(report, Reason.of(ReasonCode.INVALID_RESULT))
    inline = {ref.digest: ref for ref in map(compute_ref, report.inline_blobs)}
    # Only these blobs are guaranteed to exist until the Vacate is applied.
    stored = set(state.tasks[report.task_id].pinned_blobs)

    def verify(ref: BlobRef) -> BlobRef:
        record = state.blob(ref.digest) if ref.digest in stored else None
        if (known := record.ref if record else inline.get(ref.digest)) is None:
            raise InvalidArguments(f"returned blob {ref.digest[:12]!r} was never stored")
        return replace(ref, size_bytes=known.size_bytes)

    if reason := validate_outputs(report.output_files):
        return _without_result(report, reason)
    try:
        files = tuple([(check_file_name(name), verify(ref)) for name, ref in report.output_files])
        result = verify(report.result) if isinstance(report.result, BlobRef) else report.result
        stdout = report.stored_stdout and verify(report.stored_stdout)
    except InvalidArguments as error:
        return _without_result(report, Reason.of(ReasonCode.INVALID_RESULT, error.message))
    # Keep one copy of each blob that is referenced, so that their number is bounded.
    needed = {ref.digest for _, ref in files} | ({stdout.digest} if stdout else set())
    blobs = tuple(data for data in dict.fromkeys(report.inline_blobs) if digest_of(data) in needed)
    return replace(report, result=result, output_files=files, stored_stdout=stdout, inline_blobs=blobs)


def _without_result(report: AttemptFinished, reason: Reason) -> AttemptFinished:
    if report.outcome is AttemptOutcome.SUCCEEDED:
        report = replace(report, outcome=AttemptOutcome.FAILED, reason=reason)
    return report.without_data()


def vacate_command(report: AttemptFinished) -> Vacate:
    """Return the Vacate command for a report.

    An oversized result fails the attempt. The state machine enforces the same limit, but only once the result is
    already in the log.
    """
    if reason := validate_result(report.result):
        report = _without_result(report, reason)
    stats = report.stats
    if stats.partial_files_error:
        stats = replace(stats, partial_files_error=stats.partial_files_error[:MAX_REASON_CHARS])
    if stats.input_digests:  # a task can forge them
        names = dict(report.output_files)
        digests = {name: digest[:64] for name, digest in stats.input_digests if name in names}
        stats = replace(stats, input_digests=tuple(digests.items()))
    return Vacate(
        task_id=report.task_id,
        attempt=report.attempt,
        token=report.token,
        outcome=report.outcome,
        reason=report.reason and report.reason.truncated(),
        result=report.result,
        blob_locations=report.blob_locations,
        started_at_ms=report.started_at_ms,
        finished_at_ms=report.finished_at_ms,
        output_files=report.output_files,
        stats=stats,
        stored_stdout=report.stored_stdout,
        new_blobs=tuple(map(compute_ref, report.inline_blobs)),
    )


def vacate_bytes(command: Vacate) -> int:
    """Estimate a Vacate command's encoded size."""
    result = len(command.result) if isinstance(command.result, bytes) else 0
    reason = encoded_bytes(command.reason) if command.reason else 0
    if command.stats.partial_files_error:
        reason += 4 * MAX_REASON_CHARS
    files = sum(80 + 4 * len(name) for name, _ in (*command.output_files, *command.stats.input_digests))
    files += sum(8 + len(digest) for digest in command.stats.intermediate_blobs)
    if command.stored_stdout is not None or command.new_blobs:
        files += 80 * (1 + len(command.new_blobs))
    return 256 + reason + result + files + sum(4 * len(name) for name in command.blob_locations)
