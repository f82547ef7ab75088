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

from raftctl.client import models as m

Json: TypeAlias = dict[str, Any]

SUBMIT, CANCEL, READ, WATCH, FAULT, RECORD, RESULT, MAP = (
    "submit", "cancel", "read", "watch", "fault", "record", "result", "map",
)  # fmt: skip
"""Event kinds. RECORD is the final read of all tasks, and RESULT is one task's result."""


@dataclass(frozen=True, slots=True)
class AttemptView:
    """An attempt as a client saw it."""

    number: int
    token: m.FencingToken
    outcome: m.AttemptOutcome
    node: str
    reason: str
    occupied_at_ms: int
    started_at_ms: int
    ended_at_ms: int


@dataclass(frozen=True, slots=True)
class TaskView:
    """A task as a client saw it."""

    task_id: str
    request_id: str
    position: int
    state: m.TaskState
    attempts: tuple[AttemptView, ...]
    reason: str
    changed_index: int

    @staticmethod
    def of(task: m.Task) -> TaskView:
        """Extract the task fields that the history records."""
        attempts = tuple(
            AttemptView(
                one.number,
                one.fencing_token,
                one.outcome,
                one.node,
                one.reason,
                one.occupied_at_ms or 0,
                one.started_at_ms or 0,
                one.ended_at_ms or 0,
            )
            for one in task.attempts
        )
        position = task.array_index or 0
        return TaskView(
            task.task_id, task.request_id, position, task.state, attempts, task.reason, task.changed_index
        )

    @staticmethod
    def from_json(found: Json) -> TaskView:
        """Parse the output of `dataclasses.asdict`."""
        attempts = tuple(
            AttemptView(
                **{
                    **one,
                    "token": m.FencingToken(*one["token"]),
                    "outcome": m.AttemptOutcome(one["outcome"]),
                }
            )
            for one in found["attempts"]
        )
        return TaskView(**{**found, "attempts": attempts, "state": m.TaskState(found["state"])})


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
    what: str
    about: str
    asked: Mapping[str, Any]
    answer: Mapping[str, Any] | None
    tasks: tuple[TaskView, ...]
    invoked_ns: int
    returned_ns: int

    def to_json(self) -> str:
        """Serialize the event as a JSON line."""
        return json.dumps(dataclasses.asdict(self), default=to_builtins)

    @staticmethod
    def from_json(line: str) -> Event:
        """Parse an event from a JSON line."""
        found = json.loads(line)
        return Event(**{**found, "tasks": tuple(map(TaskView.from_json, found["tasks"]))})


@dataclass(slots=True)
class History:
    """Thread-safe event log that writes through to a file."""

    path: Path
    events: list[Event] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def note(
        self,
        client: str,
        what: str,
        about: str,
        invoked_ns: int,
        *,
        asked: Mapping[str, Any] | None = None,
        answer: Mapping[str, Any] | None = None,
        tasks: tuple[TaskView, ...] = (),
    ) -> None:
        """Record a request once its response arrives or the client gives up."""
        returned_ns = time.monotonic_ns()
        event = Event(client, what, about, asked or {}, answer, tasks, invoked_ns, returned_ns)
        with self._lock:
            self.events.append(event)
            with self.path.open("a", encoding="utf-8") as file:
                file.write(event.to_json() + "\n")


def load(path: Path) -> list[Event]:
    """Read the events from a history file."""
    return [Event.from_json(line) for line in path.read_text(encoding="utf-8").splitlines()]
