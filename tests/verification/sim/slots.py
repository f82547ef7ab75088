"""The real ``SlotPool``, connected to simulated slot processes and the node's blob store.

After each event, ``SimulatedPool`` checks that the node correctly tracks every accepted attempt.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from random import Random
from typing import ParamSpec, TypeVar, cast

from raftd.errors import StaleToken, TooManyWaiting
from raftd.executor.config import ExecutorConfig
from raftd.executor.oom_monitor import NO_KILLS, OomMonitor
from raftd.executor.slot_core import SlotCore
from raftd.executor.slot_link import BlobTransfers, SlotLink
from raftd.executor.slot_pool import SlotPool
from raftd.executor.slot_priority import SlotPriority
from raftd.executor.slot_states import AttemptState
from raftd.output.program_stdout import ProgramStdout
from raftd.output.segments import SegmentWriter
from raftd.output.store import STDOUT, OutputStore
from raftd.scheduler.attach.messages import Assignment, AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.protocol.frames import AttemptReport, Frame, RunRequest
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import BlobRef, FencingToken
from tests.raftd.executor.slot_world import check_agreement
from tests.verification.sim.blobs import NodeBlobs, file_content
from tests.verification.sim.executor import SlotProcess, Supervisor, printed_by
from tests.verification.sim.loop import Process, sleep

P = ParamSpec("P")
T = TypeVar("T")

EVENTS = (
    "set_deadline",
    "assign",
    "stop",
    "discard",
    "shut_down",
    "set_health_error",
    "set_restart_required",
    "replace_if_idle",
    "on_stored",
    "fail",
    "on_backlog_cleared",
)
"""Core events that come from neither a slot process nor a timer."""

READ_DELAY_S = 0.002
WAITS_EVERY = 8
"""Attempts whose token is a multiple of this spend half their duration waiting for other tasks."""

STARTED_OUTCOMES = (AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED, AttemptOutcome.CRASHED)
"""Outcomes that only a started attempt can have."""


class SimulatedLink:
    """Fake ``SlotLink`` that connects the pool to a simulated slot process."""

    def __init__(self, process: SlotProcess, pool: SimulatedPool) -> None:
        self.process = process
        self.slot = process.index
        self.serial = process.serial
        self.queue = self
        self.dump_files = ()
        self._pool = pool
        self._read_scheduled = False
        process.on_sent = self._read_soon
        if process.frames:
            self._read_soon()

    @property
    def run_dir(self) -> Path | None:
        """Always None, because the pool would try to remove the directory."""
        return None

    # Methods of ``attempt_queue.QueueWriter``.

    def put(self, request: RunRequest) -> bool:
        is_valid = self._pool.now_ms() < request.deadline_ms
        self._pool.require("LeaseHeld", is_valid, f"{request.token} is sent without a lease")
        return self.process.put(request)

    def drain_queue(self) -> frozenset[str]:
        return self.process.drain_queue(self.process.race)

    # Methods of ``SlotLink``.

    def send(self, frame: Frame) -> None:
        self.process.receive(frame)

    def drain(self) -> None:
        self._read()
        self.drain_output()

    def drain_output(self) -> None:
        task_id, self.process.output_task_id = self.process.output_task_id, 0
        if task_id:
            output = self._pool.current_output(cast(SlotLink, self))
            is_valid = output is not None and output.key[0] == task_id
            self._pool.require(
                "OutputAttribution", is_valid, f"the output of t{task_id} went to another attempt"
            )

    def close(self) -> None:
        self.process.on_sent = lambda: None

    def _read_soon(self) -> None:
        if not self._read_scheduled:
            self._read_scheduled = True
            self._pool.process.call_soon(self._read)

    def _read(self) -> None:
        self._read_scheduled = False
        frames, self.process.frames = self.process.frames, []
        if frames and self._pool.on_frames(cast(SlotLink, self), frames):
            self._read_scheduled = True
            self._pool.process.call_later(READ_DELAY_S, self._read)


class SimulatedResults(BlobTransfers):
    """Stores results after a random delay, with occasional read errors."""

    def __init__(self, blobs: NodeBlobs, rng: Random) -> None:
        super().__init__(blobs, blobs, 0)
        self._rng = rng

    async def store(self, path: bytes, attempt: AttemptState) -> BlobRef | str:
        await sleep(3 * self._rng.random() ** 4)
        if self._rng.random() < 0.1:
            return "injected read error"
        return await self._put(file_content(path), attempt)

    def remove_file(self, path: bytes) -> None:
        """Do nothing: there is no file."""


class SimulatedStdout(ProgramStdout):
    """A finished program's stdout, in memory instead of in segment files."""

    def __init__(self, writer: SegmentWriter, data: bytes) -> None:
        super().__init__(writer, lambda: None, is_redirected=False)
        writer.position = len(data)
        self._data = data

    def read(self) -> bytes:
        return self._data

    async def frames(self, start: int) -> AsyncIterator[bytes]:
        yield self._data[start:]

    def link_into(self, directory: Path) -> None:
        """Do nothing: there are no files."""


class FakeOomMonitor(OomMonitor):
    """Blames every other SIGKILL on the OOM killer. The real monitor would inspect the machine that runs the test."""

    def __init__(self) -> None:
        self._is_oom = cycle((True, False))

    def explain(self, reason: Reason, *, sigkill: bool, kills: range = NO_KILLS) -> Reason:
        return reason.wrapped(ReasonCode.OUT_OF_MEMORY) if sigkill and next(self._is_oom) else reason


class TrackingCore(SlotCore):
    """The real core, instrumented to add assigned attempts to ``accepted`` and remove discarded ones."""

    def __init__(self, pool: SlotPool, config: ExecutorConfig, accepted: set[FencingToken]) -> None:
        super().__init__(pool, config.name, config.node.slots, config.kinds, config.node.stop_grace_ms)
        self._accepted = accepted

    def assign(self, assignment: Assignment) -> None:
        if not self.is_stale(assignment):
            self._accepted.add(assignment.token)
        super().assign(assignment)

    def discard(self, tokens: Iterable[FencingToken]) -> None:
        tokens = list(tokens)
        self._accepted.difference_update(tokens)
        super().discard(tokens)


class SimulatedPool(SlotPool):
    """The slot pool of one node process.

    Args:
        blobs: stores results and output files.
        on_violation: called with the violated invariant and a message.
    """

    def __init__(
        self,
        config: ExecutorConfig,
        process: Process,
        supervisor: Supervisor,
        blobs: NodeBlobs,
        on_violation: Callable[[str, str], None],
    ) -> None:
        super().__init__(
            config,
            supervisor.clock.boottime_ms,
            SimulatedResults(blobs, supervisor.rng),
            OutputStore(config.node.data_dir, 0),
            FakeOomMonitor(),
        )
        self.process = process
        self.control = supervisor
        self._on_violation = on_violation
        self._accepted: set[FencingToken] = set()
        self.core = TrackingCore(self, config, self._accepted)
        for event in EVENTS:
            setattr(self.core, event, self._check_after(getattr(self.core, event)))
        # The real detector would inspect the machine that runs the test.
        self.priority = SlotPriority(
            self.now_ms, lambda: False, self.priority.task_cpu, self.core.replace_if_idle
        )
        self._started: set[FencingToken] = set()
        self._is_busy = False

    def on_started(self, process: SlotProcess) -> None:
        """Connect to a new slot process, as ``on_spawned`` does."""
        self._links[process.index] = cast(SlotLink, SimulatedLink(process, self))
        process.on_begin = self._on_begin

    def _on_begin(self, request: RunRequest, duration_s: float) -> None:
        token = FencingToken(*map(int, request.token.split(".")))
        self._started.add(token)
        if token.counter % WAITS_EVERY == 0 and request.kind != "noop":
            self.process.start(lambda: self._wait(token, duration_s / 2))

    async def _wait(self, token: FencingToken, duration_s: float) -> None:
        """Declare an attempt as waiting, so that other tasks can run in its place."""
        try:
            with self.core.declare_waiting(token):
                self._check_tracking()
                await sleep(duration_s)
        except (StaleToken, TooManyWaiting):  # already finished, or too many are waiting
            return

    def _add_stdout(self, attempt: AttemptState, report: AttemptReport) -> None:
        output = self._outputs[attempt]
        output.stdout = SimulatedStdout(output._writer(STDOUT), printed_by(report.token))
        super()._add_stdout(attempt, report)

    # Checks.

    def require(self, invariant: str, condition: bool, message: str) -> None:
        """Record a violation unless the condition holds."""
        if not condition and not self.process.fenced:
            self._on_violation(invariant, f"{self._config.name}: {message}")

    def _check_after(self, event: Callable[P, T]) -> Callable[P, T]:
        def checked(*args: P.args, **kwargs: P.kwargs) -> T:
            with self._defer_checks():
                return event(*args, **kwargs)

        return checked

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Callable[[], None]:
        return super().call_later(delay_ms, self._check_after(callback))

    def on_frames(self, link: SlotLink, frames: list[Frame]) -> bool:
        with self._defer_checks():
            return super().on_frames(link, frames)

    def _disconnect(self, link: SlotLink, outcome: AttemptOutcome, reason: Reason) -> None:
        with self._defer_checks():
            super()._disconnect(link, outcome, reason)

    @contextmanager
    def _defer_checks(self) -> Iterator[None]:
        """Defer checks until the outermost block exits, because the pool may handle several events inside it."""
        was_busy, self._is_busy = self._is_busy, True
        yield
        self._is_busy = was_busy
        if not was_busy:
            self._check_tracking()

    def finish_attempt(
        self, attempt: AttemptState, finished: AttemptFinished | None, can_defer: bool
    ) -> None:
        if finished is not None:
            self._check_outcome(finished)
        super().finish_attempt(attempt, finished, can_defer)

    def _check_outcome(self, finished: AttemptFinished) -> None:
        self.require(
            "OutcomeReportedOnce",
            finished.token in self._accepted,
            f"{finished.token} was already reported or discarded",
        )
        self._accepted.discard(finished.token)
        has_started = finished.token in self._started
        is_valid = has_started == (finished.started_at_ms > 0) and (
            has_started or finished.outcome not in STARTED_OUTCOMES
        )
        self.require(
            "OutcomeAccurate", is_valid, f"{finished.token} has {has_started=}, but reported {finished}"
        )

    def _check_tracking(self) -> None:
        processes = {index: cast(SimulatedLink, link).process for index, link in self._links.items()}
        try:
            assert self.core.tokens() == self._accepted, "an accepted attempt is neither tracked nor reported"
            check_agreement(self.core, processes, self.now_ms())
        except AssertionError as error:
            self.require("AttemptsTracked", False, str(error))
