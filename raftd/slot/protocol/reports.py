"""Fills in an ``AttemptReport``, and passes it through a file if the task has closed the channel."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftd.base.replacing import replacing
from raftd.slot.protocol.channel import Decoder, encode
from raftd.slot.protocol.frames import (
    AttemptReport,
    RunRequest,
)
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.resources import describe_disk_shortage
from raftd.tasks.failure import NoDiskSpace, NotStarted, safe_str


def add_result(report: AttemptReport, result: Any, mode: str, request: RunRequest, run_dir: Path) -> None:
    """Attach the task's return value to its report, or fail the attempt if it is too large or of the wrong type.

    Args:
        mode: ``TaskKind.result``: ``auto``, ``inline`` or ``blob``.
        run_dir: where large results are spilled.
    """
    if result is None and mode != "blob":
        return
    if isinstance(result, str):
        result = result.encode()
    if not isinstance(result, bytes | bytearray | memoryview):
        expected = "bytes" if mode == "blob" else "bytes, str or None"
        report.outcome = "failed"
        report.reason = Reason.of(
            ReasonCode.TASK_ERROR, f"TypeError: the task returned {type(result).__name__}, not {expected}"
        )
        return
    data = bytes(result)
    if len(data) > request.result_limit_bytes:
        report.outcome = "failed"
        report.reason = Reason.of(
            ReasonCode.RESULT_TOO_LARGE,
            "write it to a file in outputs",
            size_bytes=len(data),
            limit_bytes=request.result_limit_bytes,
        )
    elif len(data) > request.inline_bytes and mode == "inline":
        report.outcome = "failed"
        report.reason = Reason.of(
            ReasonCode.RESULT_TOO_LARGE, size_bytes=len(data), limit_bytes=request.inline_bytes
        )
    else:
        _add_data(report, data, mode == "blob", request, run_dir)


def add_failure_result(report: AttemptReport, data: bytes, request: RunRequest, run_dir: Path) -> None:
    """Attach a failed task's result to its report. An oversized result is dropped, preserving the failure reason."""
    if 0 < len(data) <= request.result_limit_bytes:
        _add_data(report, data, False, request, run_dir)


def _add_data(report: AttemptReport, data: bytes, as_blob: bool, request: RunRequest, run_dir: Path) -> None:
    if len(data) <= request.reported_bytes and not as_blob:
        report.result, report.data = "inline", data
        return
    path = run_dir / f"{request.token}.result"
    try:
        path.write_bytes(data)
    except OSError:
        path.unlink(missing_ok=True)  # a full disk leaves a partial file
        raise
    report.result, report.path = "file", bytes(path)


_REPORT_FILE = "report"


def write_report(run_dir: Path, report: AttemptReport) -> None:
    """Write the report to a file, for the slot to read after this process exits."""
    with replacing(run_dir / _REPORT_FILE, durable=False) as file:  # never read after a reboot
        file.write(encode(report))


def read_report(run_dir: Path) -> AttemptReport | None:
    """Return the report left by ``write_report``, if any."""
    try:
        (report,) = Decoder().feed((run_dir / _REPORT_FILE).read_bytes())
    except FileNotFoundError:
        return None
    assert isinstance(report, AttemptReport)
    return report


_MAX_LINE_CHARS = 500


def describe_error(error: BaseException) -> str:
    """Format an exception as a one-line reason (see ``shorten``)."""
    return shorten(f"{type(error).__name__}: {safe_str(error)}")


def not_started_reason(error: NotStarted) -> Reason:
    """Return the reason for an attempt that is returned to the queue."""
    if not isinstance(error, NoDiskSpace):
        return Reason.of(ReasonCode.NOT_STARTED, shorten(str(error)))
    size_bytes, available_bytes = error.size_bytes, error.available_bytes
    text = describe_disk_shortage(size_bytes, available_bytes)
    return Reason.of(ReasonCode.NO_DISK_SPACE, text, size_bytes=size_bytes, available_bytes=available_bytes)


def shorten(text: str) -> str:
    """Collapse ``text`` to one line and truncate it to fit in ``_MAX_LINE_CHARS``."""
    text = " ".join(text.split()).removesuffix(":")
    text = text if len(text) <= _MAX_LINE_CHARS else text[: _MAX_LINE_CHARS - 3] + "..."
    return text.encode("utf-8", "replace").decode()
