"""Sans-I/O state of one cursor on a member: which node to ask next, and what to tell the client."""

from __future__ import annotations

from collections.abc import Sequence

from raftd.codec.api import encode_rejection, task_name
from raftd.errors import BlobNotFound, OutputLost, PeerUnreachable, RaftdError
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.model import Attempt, AttemptOutcome, Task, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.services.scheduler.output_reads.merge import STORED, StreamMerge

_NEVER_RAN = (AttemptOutcome.NOT_STARTED, AttemptOutcome.RETRACTED)


def encode_error(error: RaftdError) -> pb.Error:
    """Encode an error that affects only one cursor."""
    return encode_rejection(Rejection(error.code, error.message, error.hint, error.retryable))


def task_status(index: int, task: Task, attempt_number: int) -> pb.LogUpdate:
    """Return an update that says what follows an attempt."""
    later = (
        attempt.number
        for attempt in task.attempts
        if attempt.number > attempt_number
        and attempt.outcome not in _NEVER_RAN
        and (attempt.occupied_at_ms or attempt.outcome is not None)
    )
    return pb.LogUpdate(
        cursor_index=index,
        attempt=attempt_number,
        next_attempt=next(later, 0),
        task_finished=task.state.terminal,
        kind=task.spec.kind,
    )


class AttemptRead:
    """Reads one attempt's output from a cursor to its current end.

    Args:
        index: the cursor's position in the client's request.
        nodes: the nodes that may have a copy, in order of preference.

    Attributes:
        is_done: whether the last update has been returned.
        stored_stdout: the task's, if this is its last attempt. It is read only where the logs have holes.
    """

    def __init__(
        self, index: int, cursor: pb.LogCursor, task: Task, attempt: Attempt, nodes: Sequence[str]
    ) -> None:
        self.is_done = False
        self.attempt = attempt
        self._index = index
        self._task = task
        self._nodes = nodes
        self._locations: set[str] = set()
        self._unreachable: set[str] = set()
        self._unreadable: set[str] = set()
        self._removed: set[str] = set()
        self._is_ack_optional = False
        self._stdout_end = 0
        self._stored_error: RaftdError | None = None
        stats, tail = attempt.stats, _stdout_tail(task, attempt)
        self.stored_stdout = task.stored_stdout if attempt is task.attempts[-1] else None
        stored_bytes = 0 if self.stored_stdout is None else self.stored_stdout.size_bytes
        self._stdout = StreamMerge(
            pb.LOG_STREAM_STDOUT, cursor.stdout_offset, stats.stdout_bytes, nodes, tail, stored_bytes
        )
        self._stderr = StreamMerge(pb.LOG_STREAM_STDERR, cursor.stderr_offset, stats.stderr_bytes, nodes)

    @property
    def cursor(self) -> pb.LogCursor:
        """The position after all updates so far."""
        return pb.LogCursor(
            task_id=task_name(self._task.id),
            attempt=self.attempt.number,
            stdout_offset=self._stdout.offset,
            stderr_offset=self._stderr.offset,
        )

    def advance(self) -> tuple[str | None, pb.LogUpdate | None]:
        """Return the next node to ask, if any, and an update to send first. Call this while no node is responding."""
        if self._stored_error is not None:
            return None, self._finish([])
        may_recover = bool(self._unreachable or self._unreadable)
        chunks = self._stdout.bridge(may_recover=may_recover) + self._stderr.bridge(may_recover=may_recover)
        for node in self._nodes:
            if self._stdout.may_continue(node) or self._stderr.may_continue(node):
                self._stdout.begin(node)
                self._stderr.begin(node)
                return node, self._update(chunks) if chunks else None
        if self._stdout.may_continue(STORED):
            self._stdout.begin(STORED)
            return STORED, self._update(chunks) if chunks else None
        return None, self._finish(chunks)

    def on_update(self, node: str, update: pb.LogUpdate) -> pb.LogUpdate | None:
        """Merge a node's chunks, and return the update for the client, if any. Status and errors are not relayed."""
        if self.is_done:
            return None
        self._locations.add(node)
        if update.HasField("error"):
            self._unreadable.add(node)
        if update.chunks:
            self._is_ack_optional, self._stdout_end = update.ack_optional, update.stdout_end
        chunks = []
        for chunk in update.chunks:
            stream = self._stdout if chunk.stream == pb.LOG_STREAM_STDOUT else self._stderr
            chunks += stream.add(node, chunk.offset, chunk.data)
        if self._is_complete or (self._unreadable and self.attempt.outcome is None):
            return self._finish(chunks)
        return self._update(chunks) if chunks else None

    def on_failure(self, node: str, *, is_removed: bool) -> None:
        """Record that a node failed before it had sent its whole copy. A removed node is not worth waiting for."""
        self._locations.discard(node)
        (self._removed if is_removed else self._unreachable).add(node)

    def on_stored_error(self, error: RaftdError) -> None:
        """Record that ``stored_stdout`` cannot be read. If it is lost for good, the client gets a gap instead."""
        if not isinstance(error, BlobNotFound):
            self._stored_error = error

    @property
    def _is_complete(self) -> bool:
        return self._stdout.is_complete and self._stderr.is_complete

    def _update(self, chunks: list[pb.LogChunk]) -> pb.LogUpdate:
        attempt = self.attempt
        outcome = "UNSPECIFIED" if attempt.outcome is None else attempt.outcome.name
        update = pb.LogUpdate(
            chunks=chunks,
            node=attempt.node,
            outcome=pb.AttemptOutcome.Value(f"ATTEMPT_OUTCOME_{outcome}"),
            stdout_bytes=attempt.stats.stdout_bytes,
            stderr_bytes=attempt.stats.stderr_bytes,
            ack_optional=self._is_ack_optional,
            stdout_end=attempt.stats.stdout_bytes or self._stdout_end,
        )
        update.MergeFrom(task_status(self._index, self._task, attempt.number))
        return update

    def _finish(self, chunks: list[pb.LogChunk]) -> pb.LogUpdate:
        self.is_done = True
        update = self._update(chunks)
        if (error := self._error()) is not None:
            update.error.CopyFrom(encode_error(error))
        else:
            update.complete = self.attempt.outcome is not None
        return update

    def _error(self) -> RaftdError | None:
        """Return why output is missing, once no node is left to ask."""
        attempt = self.attempt
        if self._is_complete:
            return None
        if self._stored_error is not None:
            return self._stored_error
        if attempt.stats.stdout_bytes is None and self._locations - self._unreadable:
            return None  # without lengths, a copy that was read to its end is the best there is
        task = task_name(self._task.id)
        output = f"the output of attempt {attempt.number} of {task}"
        if nodes := sorted(self._unreadable):
            return PeerUnreachable(
                f"{' and '.join(nodes)} cannot read {output} from disk", hint="raftctl doctor"
            )
        if nodes := sorted(self._unreachable):
            return PeerUnreachable(
                f"{output} can only be on {' or '.join(nodes)}, which cannot be reached",
                hint="raftctl doctor",
            )
        hint = f"raftctl task info {task}"
        if attempt.outcome is not None:
            return OutputLost(
                f"no node has {output}: it printed nothing, or that was lost with {attempt.node}", hint
            )
        if self._removed.issuperset(self._nodes):
            return OutputLost(
                f"{attempt.node} was removed while it ran attempt {attempt.number} of {task}", hint
            )
        return None  # assigned, but not started yet


def _stdout_tail(task: Task, attempt: Attempt) -> bytes:
    """Return the end of an attempt's stdout if it is the task's result, which is true of a successful program."""
    is_result = task.state is TaskState.SUCCEEDED and attempt is task.attempts[-1]
    if is_result and attempt.stats.exit_status == 0 and isinstance(task.result, bytes):
        return task.result
    return b""
