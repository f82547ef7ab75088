"""The Raft trace file, with one JSON line per core transition (docs/internals/raft.md).

Tracing is best effort: lines that cannot be written are dropped, and only the first failure is logged.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path

from raftd.errors import ConfigError
from raftd.raft.ready import Transition
from raftd.raft.types import NodeId

log = logging.getLogger(__name__)

MAX_BYTES = 64 * 1024 * 1024
"""At this size the file is rotated to ``NAME.1``, replacing the previous one."""


class TraceWriter(RotatingFileHandler):
    """Appends Raft transitions to a rotating file.

    Args:
        resolve_name: returns a store's name, or an empty string.

    Raises:
        ConfigError: the file cannot be opened.
    """

    def __init__(self, file: Path, resolve_name: Callable[[NodeId], str]) -> None:
        try:
            super().__init__(file, maxBytes=MAX_BYTES, backupCount=1, encoding="ascii")
        except OSError as error:
            raise ConfigError(f"cannot write the trace {file}: {error.strerror}") from None
        self._resolve_name = resolve_name
        self._failure_count = 0
        """Consecutive failed writes."""

    def on_transition(self, transition: Transition) -> None:
        """Write one event as a line of JSON."""
        failures = self._failure_count
        self.emit(logging.makeLogRecord({"msg": json.dumps(self._to_dict(transition))}))
        if failures and self._failure_count == failures:
            log.info(
                "trace file %s is writable again; up to %d lines are missing", self.baseFilename, failures
            )
            self._failure_count = 0

    def handleError(self, record: logging.LogRecord) -> None:  # noqa:N802  # the name in the base class
        """Log only the first consecutive failure. The base class would print a traceback per line."""
        if not self._failure_count:
            log.error("failed to write trace file %s, dropping lines: %s", self.baseFilename, sys.exception())
        self._failure_count += 1

    def close(self) -> None:
        """Close the file."""
        with suppress(OSError):  # the flush failed; `handleError` has already logged why
            super().close()

    def _to_dict(self, transition: Transition) -> dict[str, object]:
        configuration, message = transition.configuration, transition.message
        fields: dict[str, object] = {
            "time_ms": time.time_ns() // 1_000_000,
            "node": self._store_name(transition.node),
            "event": transition.event,
            "role": transition.role,
            "term": transition.term,
            "vote": self._store_name(transition.vote),
            "leader": self._store_name(transition.leader),
            "last_index": transition.last_index,
            "commit_index": transition.commit,
            "message": "",
            "voters": self._store_names(configuration.voters),
        }
        if message is not None:
            type_name, sender = type(message).__name__, self._store_name(message.sender)
            fields["message"] = f"{type_name} of term {message.term} from {sender}"
        # Omit rarely used fields when they are empty.
        if configuration.outgoing:
            fields["outgoing"] = self._store_names(configuration.outgoing)
        if configuration.learners:
            fields["learners"] = self._store_names(configuration.learners)
        if transition.transfer_target:
            fields["transfer_target"] = self._store_name(transition.transfer_target)
        return fields

    def _store_names(self, store_ids: tuple[NodeId, ...]) -> list[str]:
        return [self._store_name(store_id) for store_id in store_ids]

    def _store_name(self, store_id: NodeId) -> str:
        return self._resolve_name(store_id) or (f"{store_id:016x}" if store_id else "")
