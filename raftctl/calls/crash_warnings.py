"""Warns as soon as a call crashes, because its rerun may take hours to fail."""

from __future__ import annotations

import logging
import time
from typing import Any

from raftctl.calls.futures import Future, state_of
from raftctl.client.models import Attempt
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.reasons import PROCESS_CRASH_CODES

log = logging.getLogger(__name__)  # warnings go to stderr by default

REPEAT_INTERVAL_S = 60.0
"""One bug can crash every item of a map, so similar crashes are reported at most this often."""
MAX_WARNINGS = 3
"""The limit on warnings per interval. A memory error can crash at a different line each time."""


class CrashWarner:
    """Rate-limits one client's crash warnings."""

    def __init__(self) -> None:
        self._expiry_s: dict[tuple[str | None, ...], float] = {}

    def warn(self, future: Future[Any], task_id: str, attempt: Attempt | pb.TaskCrashed) -> None:
        """Log a warning if an unfinished task's attempt has crashed, unless a similar crash was just reported."""
        if attempt.reason_code not in PROCESS_CRASH_CODES:
            return
        now_s = time.monotonic()
        self._expiry_s = {key: at_s for key, at_s in self._expiry_s.items() if at_s > now_s}
        key = (attempt.reason_code, *map(attempt.reason_fields.get, ("signal", "status", "line")))
        if key not in self._expiry_s and len(self._expiry_s) < MAX_WARNINGS:
            self._expiry_s[key] = now_s + REPEAT_INTERVAL_S
            subject, items = task_id, state_of(future).items
            if len(items) == 1 and "item" not in attempt.reason_fields:
                subject += f" (item {items[0]})"
            log.warning("note: %s crashed on %s and will rerun: %s", subject, attempt.node, attempt.reason)
