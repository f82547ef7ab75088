"""Audit tests: a small valid run passes, and every type of violation is reported."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState
from raftd.base.reasons import ReasonCode
from tests.verification.workload import history as h
from tests.verification.workload import ledger
from tests.verification.workload.audit import audit
from tests.verification.workload.history import AttemptView, Event, History, TaskView, load

pytestmark = pytest.mark.ci

LOST, SUCCEEDED, FAILED = AttemptOutcome.LOST, AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED
PARAMS = {
    "count": 1,
    "content": "x",
    "duration_ms": 50,
    "failing": 0,
    "dying": 0,
    "result_bytes": 0,
    "retries": 0,
    "run_timeout_ms": 0,
    "max_failures": 0,
    "after": [],
}
SECOND = 1_000_000_000


def attempt(
    counter: int, outcome: AttemptOutcome = SUCCEEDED, *, number: int = 1, node: str = "n1"
) -> AttemptView:
    """Return an attempt with token 1.COUNTER that starts at second COUNTER and lasts half a second."""
    at_ms = counter * 1000
    return AttemptView(number, FencingToken(1, counter), outcome, node, "", at_ms, at_ms, at_ms + 500)


def task(
    number: int,
    request_id: str,
    *attempts: AttemptView,
    position: int = 0,
    state: TaskState = TaskState.SUCCEEDED,
    dependency: str = "",
) -> TaskView:
    """Return a task record."""
    code = ReasonCode.DEPENDENCY_CANCELLED if dependency else None
    return TaskView(f"t{number}", request_id, position, state, attempts, "", 10 * number, code, dependency)


@dataclass
class Run:
    """A valid run with six tasks from five requests.

    t1 was lost with its node and rerun. t4 was cancelled while pending. t5 depends on the job containing t2 and t3, and
    on t4 with any outcome. t6 was cancelled along with t4.
    """

    record: list[TaskView] = field(
        default_factory=lambda: [
            task(1, "a", attempt(1, LOST), attempt(4, number=2, node="n2")),
            task(2, "b", attempt(2)),
            task(3, "b", attempt(3), position=1),
            task(4, "c", state=TaskState.CANCELLED),
            task(5, "d", attempt(5)),
            task(6, "e", state=TaskState.CANCELLED, dependency="t4"),
        ]
    )
    lines: list[str] = field(
        default_factory=lambda: [
            "start t1 1 1.1 1 7", "beat t1 1 1.1 2 7",
            "start t2 1 1.2 3 8", "end t2 1 1.2 4 8",
            "start t3 1 1.3 5 8", "end t3 1 1.3 6 8",
            "start t1 2 1.4 7 9", "end t1 2 1.4 8 9",
            "start t5 1 1.5 9 9", "end t5 1 1.5 9 9",
        ]
    )  # fmt: skip
    submits: list[tuple[str, tuple[str, ...], dict[str, Any]]] = field(
        default_factory=lambda: [
            ("a", ("t1",), PARAMS),
            ("b", ("t2", "t3"), {**PARAMS, "count": 2}),
            ("c", ("t4",), PARAMS),
            ("d", ("t5",), {**PARAMS, "after": [["j1", "ok"], ["t4", "any"]]}),
            ("e", ("t6",), {**PARAMS, "after": [["t1", "any"], ["t4", "ok"]]}),
        ]
    )
    cancels: list[str] = field(default_factory=lambda: ["t4"])
    retries: list[str] = field(default_factory=list)
    affected: list[str] = field(default_factory=lambda: ["n1"])
    fault_at_s: int = 0
    results: dict[str, str] = field(
        default_factory=lambda: {"t1": "t1 2 1.4", "t2": "t2 1 1.2", "t3": "t3 1 1.3", "t5": "t5 1 1.5"}
    )
    watch_events: list[tuple[int, str, str]] = field(
        default_factory=lambda: [
            (1, "t1", "submitted"), (2, "t1", "running"), (3, "t2", "submitted"), (3, "t3", "submitted"),
            (3, "t5", "submitted"), (3, "t6", "submitted"),
            (4, "t2", "running"), (4, "t3", "running"), (5, "t4", "submitted"), (6, "t4", "cancelled"),
            (6, "t6", "cancelled"),
            (7, "t1", "retrying"), (8, "t1", "running"), (9, "t2", "succeeded"), (10, "t3", "succeeded"),
            (10, "t5", "running"), (11, "t1", "succeeded"), (12, "t5", "succeeded"),
        ]
    )  # fmt: skip

    def events(self) -> list[Event]:
        """Return the run's history: one event per second, each lasting half a second."""
        events: list[Event] = []

        def add(client: str, kind: str, subject: str, **overrides: Any) -> None:
            event = Event(
                client, kind, subject, {}, {}, (), len(events) * SECOND, len(events) * SECOND + SECOND // 2
            )
            events.append(dataclasses.replace(event, **overrides))

        for request_id, task_ids, params in self.submits:
            job_id = "j1" if params["count"] > 1 else ""
            response = {"task_ids": task_ids, "job_id": job_id, "fresh": True}
            add("c1", h.SUBMIT, request_id, params=params, response=response)
        for task_id in self.cancels:
            add("c2", h.CANCEL, task_id, response={"state": "cancelled"})
        for task_id in self.retries:
            add("c2", h.RETRY, task_id, params={"request_id": "r1"}, response={"requeued_count": 2})
        add(
            "nemesis",
            h.FAULT,
            "kill n1",
            params={"affected": self.affected},
            invoked_ns=self.fault_at_s * SECOND,
        )
        for index, task_id, change in self.watch_events:
            add("watch", h.WATCH, task_id, response={"index": index, "type": change})
        add("auditor", h.RECORD, "", tasks=tuple(self.record))
        for task_id, result in self.results.items():
            add("auditor", h.RESULT, task_id, response={"result": result})
        return events

    def violations(self) -> list[str]:
        """Return the violations that the audit finds."""
        return audit(self.events(), ledger.parse("\n".join(self.lines)), 0)


def test_a_correct_run_is_accepted() -> None:
    assert Run().violations() == []


def test_a_lost_attempt_ends_when_its_node_was_last_heard() -> None:
    assert Run(fault_at_s=2).violations() == [], (
        "the attempt ends at 1.5 s, and the fault begins before the lease ends"
    )


def test_a_history_is_read_back_unchanged(tmp_path: Path) -> None:
    kept = History(tmp_path / "history.jsonl")
    for event in Run().events():
        response, tasks = event.response, event.tasks
        kept.record(
            event.client, event.kind, event.subject, 0, params=event.params, response=response, tasks=tasks
        )
    assert [dataclasses.asdict(event) for event in load(kept.path)] == [
        dataclasses.asdict(dataclasses.replace(event, response=_as_lists(event.response)))
        for event in kept.events
    ]


def _as_lists(response: Any) -> Any:
    return {key: list(value) if isinstance(value, tuple) else value for key, value in response.items()}


def _replace(run: Run, position: int, **overrides: Any) -> None:
    run.record[position] = dataclasses.replace(run.record[position], **overrides)


def _rerun(run: Run, number: int) -> None:
    """Requeue a cancelled task, and let it succeed after all others."""
    task_id, index = f"t{number}", run.watch_events[-1][0] + 1
    run.record[number - 1] = task(number, run.record[number - 1].request_id, attempt(index))
    run.lines += [f"{event} {task_id} 1 1.{index} 9 9" for event in ("start", "end")]
    run.results[task_id] = f"{task_id} 1 1.{index}"
    run.watch_events += [(index, task_id, change) for change in ("requeued", "running", "succeeded")]


def _retry_t4(run: Run) -> None:
    run.retries += ["t4", "t4"]  # one request, sent twice
    _rerun(run, 4)


def test_retry_reruns_only_the_cancelled_dependent() -> None:
    run = Run()
    _retry_t4(run)
    _rerun(run, 6)
    assert run.violations() == []


def _requeue_twice(run: Run) -> None:
    run.watch_events += [(13, "t4", "requeued"), (14, "t4", "cancelled")]
    _retry_t4(run)


def _fail_too_soon(run: Run) -> None:
    run.submits[1] = ("b", ("t2", "t3"), {**PARAMS, "count": 2, "retries": 3})
    _replace(run, 1, attempts=(attempt(2, FAILED),), state=TaskState.FAILED)


def _time_out_too_early(run: Run) -> None:
    run.submits[1] = ("b", ("t2", "t3"), {**PARAMS, "count": 2, "run_timeout_ms": 501})
    _replace(run, 1, attempts=(attempt(2, AttemptOutcome.TIMED_OUT),))


VIOLATIONS: dict[str, tuple[Callable[[Run], object], str]] = {
    "a task is lost": (
        lambda run: run.record.pop(1),
        "lost: b[0] was acknowledged as t2, the record has None",
    ),
    "a task is under another id": (lambda run: _replace(run, 1, task_id="t9"), "the record has t9"),
    "a task is there twice": (lambda run: run.record.append(run.record[0]), "recorded twice: t1"),
    "a request is there twice": (
        lambda run: run.record.append(task(5, "a", attempt(5))),
        "recorded twice: a[0]",
    ),
    "an unacknowledged task": (
        lambda run: run.record.append(task(5, "z", attempt(5))),
        "not acknowledged: z",
    ),
    "a task has not ended": (
        lambda run: _replace(run, 1, state=TaskState.RUNNING),
        "not ended: t2 of b is running",
    ),
    "two runs at once": (
        lambda run: run.lines.append("beat t1 1 1.1 9 7"),
        "two attempts of t1 at once, for 0 ms: 1.1 and 1.4",
    ),
    "one attempt ran twice": (
        lambda run: run.lines.insert(3, "start t2 1 1.2 3 9"),
        "one attempt ran twice: t2 1.2",
    ),
    "one attempt ran in two processes": (
        lambda run: run.lines.insert(3, "beat t2 1 1.2 3 9"),
        "one attempt ran twice: t2 1.2",
    ),
    "an attempt continued after its end": (
        lambda run: run.lines.append("beat t2 1 1.2 9 8"),
        "continued after its end: t2",
    ),
    "a run with an older token": (
        lambda run: run.lines.append("start t1 3 1.2 9 9"),
        "tokens of t1 decreased: 1.4, then 1.2",
    ),
    "an unknown task ran": (
        lambda run: run.lines.append("start t8 1 1.8 9 9"),
        "not recorded: t8",
    ),
    "an unknown attempt ran": (
        lambda run: run.lines.append("start t3 2 1.8 9 9"),
        "not recorded: attempt 2 of t3, 1.8",
    ),
    "lost before the fault of its node": (
        lambda run: setattr(run, "fault_at_s", 8),
        "on n1 lost (): its node had no fault",
    ),
    "lost without a fault of its node": (
        lambda run: run.affected.remove("n1"),
        "on n1 lost (): its node had no fault",
    ),
    "succeeded without an end": (lambda run: run.lines.pop(3), "succeeded (): the ledger has no end of it"),
    "failed without a failure in the ledger": (
        lambda run: _replace(run, 1, attempts=(attempt(2, FAILED),), state=TaskState.FAILED),
        "failed (): the ledger has no failure of it",
    ),
    "failed with retries left": (
        _fail_too_soon,
        "failed with retries left: t2",
    ),
    "timed out without a timeout": (
        lambda run: _replace(run, 1, attempts=(attempt(2, AttemptOutcome.TIMED_OUT),)),
        "timed_out (): it lasted 500 ms",
    ),
    "timed out too early": (
        _time_out_too_early,
        "timed_out (): it lasted 500 ms",
    ),
    "ran again after it had succeeded": (
        lambda run: _replace(run, 1, attempts=(attempt(2), attempt(5, number=2))),
        "ran again after it had succeeded: t2",
    ),
    "attempts are missing": (
        lambda run: _replace(run, 1, attempts=(attempt(2, number=2),)),
        "its number should be 1",
    ),
    "cancelled without a reason": (lambda run: run.cancels.clear(), "cancelled without a reason: t4"),
    "the result of another attempt": (
        lambda run: run.results.__setitem__("t1", "t1 1 1.1"),
        "the result of t1 is 't1 1 1.1', not 't1 2 1.4'",
    ),
    "a result is missing": (lambda run: run.results.pop("t2"), "the result of t2 is None"),
    "the watch goes back": (
        lambda run: run.watch_events.append((2, "t1", "stopping")),
        "the watch went back",
    ),
    "the watch reports a change twice": (
        lambda run: run.watch_events.append((12, "t5", "succeeded")),
        "reported t5 twice",
    ),
    "the watch omits a change": (lambda run: run.watch_events.pop(0), "wrong changes of t1"),
    "a task ran before its dependency had ended": (
        lambda run: run.lines.insert(3, run.lines.pop(8)),
        "ran too soon: t5 depends on j1, but started before t2 ended",
    ),
    "a task was recorded as running too soon": (
        lambda run: run.watch_events.insert(10, (8, "t5", "running")),
        "recorded too soon: t5 depends on j1, but started before t3 ended",
    ),
    "a task ran although its dependency failed": (
        lambda run: run.submits.__setitem__(3, ("d", ("t5",), {**PARAMS, "after": [["t4", "ok"]]})),
        "not cancelled: t5 is succeeded, though t4 did not succeed",
    ),
    "a task was cancelled although its dependencies succeeded": (
        lambda run: _replace(run, 5, dependency="t1"),
        "cancelled although its dependencies succeeded: t6",
    ),
    "the answers fit no order of requests": (
        lambda run: run.submits.append(("a", ("t1",), PARAMS)),  # the same request was accepted as new twice
        "not linearizable: a[0]",
    ),
    "requeued without a retry": (lambda run: _rerun(run, 4), "not linearizable: c[0]"),
    "a resent retry requeues again": (_requeue_twice, "too many requeues of t4: 2"),
    "a successful task is retried": (lambda run: run.retries.append("t2"), "not linearizable: b[0]"),
    "a retry misses a dependent": (_retry_t4, "cancelled although its dependencies succeeded: t6"),
    "a submission has two ids": (
        lambda run: run.submits.append(("a", ("t9",), PARAMS)),
        "not linearizable: a[0]",
    ),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_each_violation_is_reported(name: str) -> None:
    break_it, expected = VIOLATIONS[name]
    run = Run()
    break_it(run)
    assert any(expected in message for message in run.violations()), run.violations()
