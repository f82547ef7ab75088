"""Stores a program's stdout before its attempt may succeed.

    size to store                 path
    ----------------------------  ------------------------------------------------------------
    fits in the record            none: the record keeps the last 4 KiB of every program
    up to ``MAX_REPORTED_BYTES``  in the report; the leader stores those of many tasks together
    larger                        uploaded like an output file, before the report

Small output files count towards the same limit. The bytes stay on this node's disk meanwhile (``held_outputs``).

Nothing is uploaded while the program runs, or a task that prints without end would fill the members' disks.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftd.base.tree_removal import remove_tree
from raftd.blobs.ref import LocalDiskFull, compute_ref
from raftd.errors import RaftdError, StorageError
from raftd.executor.slot_link import BlobTransfers
from raftd.executor.slot_states import AttemptState
from raftd.output.program_stdout import ProgramStdout
from raftd.output.store import AttemptOutput
from raftd.scheduler.attach.messages import MAX_REPORTED_BYTES
from raftd.spec.attempt_stats import STORING
from raftd.spec.limits import STDOUT_RESULT_BYTES
from raftd.spec.reasons import Reason, ReasonCode
from raftd.storage.errors import is_disk_full


def not_stored_reason(text: str) -> Reason:
    """Return the failure reason of a program whose stdout cannot be stored."""
    return Reason.of(ReasonCode.OUTPUTS_NOT_STORED, text)


class StdoutStorage:
    """Stores the stdout of a node's programs.

    Args:
        kept_dir: returns an attempt's directory in ``kept/``.
    """

    def __init__(self, blobs: BlobTransfers, kept_dir: Callable[[AttemptState], Path]) -> None:
        self._blobs = blobs
        self._kept_dir = kept_dir

    def try_inline(self, attempt: AttemptState, stdout: ProgramStdout) -> bool:
        """Add a successful program's stdout to its report if it fits. Return False if it needs ``upload``."""
        if not stdout.size_bytes or (stdout.size_bytes <= STDOUT_RESULT_BYTES and not stdout.start):
            return True
        free_bytes = MAX_REPORTED_BYTES - sum(map(len, attempt.inline_outputs))
        if stdout.size_bytes <= free_bytes and not stdout.error:
            with suppress(OSError):  # `upload` reports it
                data = stdout.read()
                attempt.stored_stdout, attempt.inline_stdout = compute_ref(data), (data,)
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
