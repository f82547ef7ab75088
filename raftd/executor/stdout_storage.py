"""Stores a program's stdout before its attempt may succeed.

    size to store                 path
    ----------------------------  ------------------------------------------------------------
    fits in the record            none: the record keeps the last 4 KiB of every program
    up to ``MAX_REPORTED_BYTES``  in the report; the leader stores those of many tasks together
    larger                        uploaded like an output file, before the report

The bytes stay on this node's disk until then. If they cannot be stored, they are kept (``kept_outputs``).

Nothing is uploaded while the program runs, or a task that prints without end would fill the members' disks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from raftd.base.tree_removal import remove_tree
from raftd.blobs.ref import LocalDiskFull, compute_ref
from raftd.errors import RaftdError, StorageError
from raftd.executor.config import ExecutorConfig
from raftd.executor.kept_outputs import add_location
from raftd.executor.slot_link import BlobTransfers
from raftd.executor.slot_states import AttemptState
from raftd.output.program_stdout import ProgramStdout
from raftd.output.store import AttemptOutput
from raftd.scheduler.attach.messages import MAX_REPORTED_BYTES, AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.attempt_stats import STORING
from raftd.spec.limits import STDOUT_RESULT_BYTES
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import FencingToken
from raftd.storage.errors import is_disk_full

log = logging.getLogger(__name__)

MAX_WAITING_REPORTS = 256
"""A node starts no attempt while this many reports that carry stdout are unacknowledged."""


def not_stored_reason(text: str) -> Reason:
    """Return the failure reason of a program whose stdout cannot be stored."""
    return Reason.of(ReasonCode.OUTPUTS_NOT_STORED, text)


class _WaitingReport(NamedTuple):
    output: AttemptOutput
    attempt: AttemptState
    timer: asyncio.TimerHandle


class StdoutStorage:
    """Stores the stdout of a node's programs.

    Args:
        kept_dir: returns an attempt's directory in ``kept/``.
        replace_report: reports another outcome for an attempt whose report is still unacknowledged.
    """

    def __init__(
        self,
        config: ExecutorConfig,
        blobs: BlobTransfers,
        kept_dir: Callable[[AttemptState], Path],
        replace_report: Callable[[AttemptFinished], None],
    ) -> None:
        self._config = config
        self._blobs = blobs
        self._kept_dir = kept_dir
        self._replace_report = replace_report
        self._waiting: dict[FencingToken, _WaitingReport] = {}

    @property
    def is_backlogged(self) -> bool:
        """See ``MAX_WAITING_REPORTS``."""
        return len(self._waiting) >= MAX_WAITING_REPORTS

    def try_inline(self, attempt: AttemptState, stdout: ProgramStdout) -> bool:
        """Add a successful program's stdout to its report if it fits. Return False if it needs ``upload``."""
        if not stdout.size_bytes or (stdout.size_bytes <= STDOUT_RESULT_BYTES and not stdout.start):
            return True
        if stdout.size_bytes <= MAX_REPORTED_BYTES and not stdout.error:
            with suppress(OSError):  # `upload` reports it
                data = stdout.read()
                attempt.stored_stdout, attempt.inline_blobs = compute_ref(data), (data,)
                return True
        return False

    async def upload(self, attempt: AttemptState, output: AttemptOutput) -> Reason | None:
        """Store a finished program's stdout, apart from what a client takes. Return the reason if that fails."""
        stdout = output.stdout
        assert stdout is not None
        await output.wait_for_client()
        stdout.keep_all()
        if self.try_inline(attempt, stdout):
            return None
        if stdout.error:
            return not_stored_reason(stdout.error)
        attempt.file_phase = attempt.message = STORING
        with suppress(OSError):  # in advance, because raftd may crash
            stdout.link_into(self._kept_dir(attempt))
        reason = None
        try:
            attempt.stored_stdout = await self._blobs.store_frames(
                lambda: stdout.frames(stdout.start), stdout.size_bytes, attempt.assignment.task_id
            )
        except RaftdError as error:
            attempt.disk_error |= isinstance(error, StorageError)
            attempt.disk_full |= isinstance(error, LocalDiskFull)
            return not_stored_reason(f"stdout: {error.message}")
        except OSError as error:
            attempt.disk_error, attempt.disk_full = True, is_disk_full(error)
            attempt.file_phase = ""  # it is incomplete, so the log is all there is to keep
            reason = not_stored_reason(f"stdout: {error.strerror}")
        remove_tree(self._kept_dir(attempt))
        return reason

    def on_finished(
        self, attempt: AttemptState, finished: AttemptFinished | None, output: AttemptOutput
    ) -> None:
        """Release a program's stdout once nothing needs it, and keep it if the program's work was not stored."""
        if finished is not None and finished.inline_blobs:
            timeout_s = self._config.report_timeout_ms / 1000
            timer = asyncio.get_running_loop().call_later(timeout_s, self._give_up, finished)
            self._waiting[finished.token] = _WaitingReport(output, attempt, timer)
            return
        has_succeeded = finished is not None and finished.outcome is AttemptOutcome.SUCCEEDED
        was_storing = attempt.file_phase == STORING and attempt.report and not attempt.is_storing_partial
        if not has_succeeded and (was_storing or attempt.has_kept_outputs):
            attempt.has_kept_outputs |= _keep(output, self._kept_dir(attempt))
        output.release_stdout()

    def on_acknowledged(self, tokens: Iterable[FencingToken]) -> None:
        """Release the stdout of reports that the leader has recorded."""
        for token in tokens if self._waiting else ():
            if (waiting := self._waiting.pop(token, None)) is not None:
                waiting.timer.cancel()
                waiting.output.release_stdout()

    def close(self) -> None:
        """Keep the stdout of the reports that remain unacknowledged."""
        for waiting in self._waiting.values():
            _keep(waiting.output, self._kept_dir(waiting.attempt))
        self.on_acknowledged(list(self._waiting))

    def _give_up(self, finished: AttemptFinished) -> None:
        waiting = self._waiting[finished.token]
        minutes = self._config.report_timeout_ms / 60_000
        reason = not_stored_reason(f"stdout: the leader has not stored it for {minutes:g} minutes")
        if _keep(waiting.output, kept_dir := self._kept_dir(waiting.attempt)):
            reason = add_location(reason, self._config, kept_dir)
        self.on_acknowledged([finished.token])
        failed = replace(finished, outcome=AttemptOutcome.FAILED, reason=reason, result=None)
        self._replace_report(replace(failed, stored_stdout=None, inline_blobs=()))


def _keep(output: AttemptOutput, directory: Path) -> bool:
    """Link a program's stdout into its kept directory, unless it is short or incomplete. Return whether it is there."""
    stdout = output.stdout
    if stdout is None or stdout.error or stdout.size_bytes <= STDOUT_RESULT_BYTES:
        return False
    try:
        stdout.link_into(directory)
    except OSError as error:
        log.warning("t%d: cannot keep its stdout: %s", output.key[0], error)
        return False
    log.warning("t%d: stdout not stored; keeping it in %s", output.key[0], directory)
    return True
