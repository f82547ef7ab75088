"""Workload history: timestamped requests, responses and faults.

The history is stored as JSON Lines. `audit` compares it with the ledger, in which tasks record their own execution.
"""

from __future__ import annotations

import dataclasses
import json
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

from msgspec import to_builtins

from raftctl.client import models

Json: TypeAlias = dict[str, Any]

# Event kinds
SUBMIT = "submit"
CANCEL = "cancel"
RETRY = "retry"
READ = "read"
WATCH = "watch"
FAULT = "fault"
RECORD = "record"  # the final read of all tasks
RESULT = "result"  # one task's result
MAP = "map"


@dataclass(frozen=True, slots=True)
class AttemptView:
    """An attempt as a client saw it."""

    number: int
    token: models.FencingToken
    outcome: models.AttemptOutcome
    node: str
    reason: str
    occupied_at_ms: int
    started_at_ms: int
    finished_at_ms: int


@dataclass(frozen=True, slots=True)
class TaskView:
    """A task as a client saw it."""

    task_id: str
    request_id: str
    position: int
    state: models.TaskState
    attempts: tuple[AttemptView, ...]
    reason: str
    changed_index: int
    reason_code: str | None = None
    dependency: str = ""
    """The task or job whose outcome cancelled this task."""

    @staticmethod
    def from_task(task: models.Task) -> TaskView:
        """Extract the task fields that the history records."""
        attempts = tuple(
            AttemptView(
                attempt.number,
                attempt.fencing_token,
                attempt.outcome,
                attempt.node,
                attempt.reason,
                attempt.occupied_at_ms or 0,
                attempt.started_at_ms or 0,
                attempt.finished_at_ms or 0,
            )
            for attempt in task.attempts
        )
        position = task.array_index or 0
        return TaskView(
            task.task_id,
            task.request_id,
            position,
            task.state,
            attempts,
            task.reason,
            task._changed_index,
            task.reason_code,
            task.reason_fields.get("dependency", ""),
        )

    @staticmethod
    def from_json(data: Json) -> TaskView:
        """Parse the output of `dataclasses.asdict`."""
        attempts = tuple(
            AttemptView(
                **{
                    **attempt,
                    "token": models.FencingToken(*attempt["token"]),
                    "outcome": models.AttemptOutcome(attempt["outcome"]),
                }
            )
            for attempt in data["attempts"]
        )
        return TaskView(**{**data, "attempts": attempts, "state": models.TaskState(data["state"])})


@dataclass(frozen=True, slots=True)
class Event:
    """One request or fault.

    Attributes:
        client: the client that sent the request.
        kind: one of the event kinds above.
        subject: a request id (SUBMIT), a task or job id, or a fault description.
        params: other request parameters.
        response: None if none arrived, which leaves the outcome unknown.
        tasks: the tasks in the response.
        invoked_ns, returned_ns: start and end on this process's monotonic clock; equal for instantaneous events.
    """

    client: str
    kind: str
    subject: str
    params: Mapping[str, Any]
    response: Mapping[str, Any] | None
    tasks: tuple[TaskView, ...]
    invoked_ns: int
    returned_ns: int

    def to_json(self) -> str:
        """Serialize the event as a JSON line."""
        return json.dumps(dataclasses.asdict(self), default=to_builtins)

    @staticmethod
    def from_json(line: str) -> Event:
        """Parse an event from a JSON line."""
        data = json.loads(line)
        return Event(**{**data, "tasks": tuple(map(TaskView.from_json, data["tasks"]))})


@dataclass(slots=True)
class History:
    """Thread-safe event log that writes through to a file."""

    path: Path
    events: list[Event] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def record(
        self,
        client: str,
        kind: str,
        subject: str,
        invoked_ns: int,
        *,
        params: Mapping[str, Any] | None = None,
        response: Mapping[str, Any] | None = None,
        tasks: tuple[TaskView, ...] = (),
    ) -> None:
        """Record a request once its response arrives or the client gives up."""
        returned_ns = time.monotonic_ns()
        event = Event(client, kind, subject, params or {}, response, tasks, invoked_ns, returned_ns)
        with self._lock:
            self.events.append(event)
            with self.path.open("a", encoding="utf-8") as file:
                file.write(event.to_json() + "\n")


def load(path: Path) -> list[Event]:
    """Read the events from a history file."""
    return [Event.from_json(line) for line in path.read_text(encoding="utf-8").splitlines()]
