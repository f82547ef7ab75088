"""Sans-I/O queue of the reports that the leader has yet to acknowledge: batching, flow control and resending."""

from collections.abc import Callable, Iterable

from raftd.executor.config import Clock
from raftd.scheduler.attach.messages import AttemptFinished
from raftd.spec.records import FencingToken

MAX_REPORTS_PER_MESSAGE = 256
MAX_BATCH_BYTES = 256 * 1024
"""Soft limit on the total result size per message, so that large reports do not delay heartbeats."""
MAX_INFLIGHT_REPORTS = 4
"""Flow control: with this many report messages unacknowledged, new reports are held until the next heartbeat at most.

A busy leader reads one message per event loop iteration, so a backlog of reports would delay heartbeats.
"""
MAX_INFLIGHT_BLOB_BYTES = 256 * 1024
"""Reports with ``inline_blobs`` wait while this much is unacknowledged. On a slow link, heartbeats queue behind it."""
RESEND_TIMEOUT_MS = 5_000


class ReportQueue:
    """Keeps each finished attempt's report until the leader acknowledges it, across streams.

    Args:
        oldest_heartbeat_ms: see ``Lease.oldest_pending_ms``.

    Attributes:
        unacked: the reports, oldest first.
        is_due: whether the next message must flush pending reports.
    """

    def __init__(self, clock: Clock, oldest_heartbeat_ms: Callable[[], int | None]) -> None:
        self.unacked: dict[FencingToken, AttemptFinished] = {}
        self.is_due = False
        self._clock = clock
        self._oldest_heartbeat_ms = oldest_heartbeat_ms
        self._sent_at_ms: dict[FencingToken, int] = {}  # last send time of each report on this stream

    @property
    def can_send(self) -> bool:
        """Whether reports are due and the in-flight limit allows another message."""
        # Reports in the same message share a timestamp, so distinct timestamps count messages.
        return self.is_due and len(set(self._sent_at_ms.values())) < MAX_INFLIGHT_REPORTS

    def add(self, report: AttemptFinished) -> None:
        """Queue a report for the next batch, without making that batch due."""
        self.unacked[report.token] = report

    def next_batch(self) -> tuple[AttemptFinished, ...]:
        """Return the next batch of reports: new ones, and those still unacknowledged after ``RESEND_TIMEOUT_MS``.

        Leaves ``is_due`` set if the batch is full, or a report has to wait.
        """
        self.is_due = False
        if not self.unacked:
            return ()
        now_ms = self._clock()
        # While a heartbeat is unacknowledged, the leader may not have read the reports before it either.
        resend_before_ms = (self._oldest_heartbeat_ms() or now_ms) - RESEND_TIMEOUT_MS
        batch: list[AttemptFinished] = []
        size_bytes = blob_bytes = 0
        for token, report in self.unacked.items():
            sent_ms = self._sent_at_ms.get(token)
            if report.inline_blobs:
                blob_bytes += sum(map(len, report.inline_blobs))
                if sent_ms is None and blob_bytes > MAX_INFLIGHT_BLOB_BYTES:
                    self.is_due = True
                    continue
            if sent_ms is None or sent_ms < resend_before_ms:
                size_bytes += len(report.result) if isinstance(report.result, bytes) else 0
                if batch and (len(batch) == MAX_REPORTS_PER_MESSAGE or size_bytes > MAX_BATCH_BYTES):
                    self.is_due = True
                    break
                self._sent_at_ms[token] = now_ms
                batch.append(report)
        return tuple(batch)

    def acknowledge(self, tokens: Iterable[FencingToken]) -> None:
        """Remove the reports that the leader has recorded. Unknown tokens are ignored."""
        for token in tokens:
            self.unacked.pop(token, None)
            self._sent_at_ms.pop(token, None)

    def on_stream_closed(self) -> None:
        """Mark every report as unsent, so that the next stream sends it without waiting for the timeout."""
        self._sent_at_ms.clear()
