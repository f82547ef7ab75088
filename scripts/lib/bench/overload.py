"""Overload benchmark: goodput, rejections and latency when submissions exceed the cluster's capacity."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from raftctl.client.calls.requests import new_request_id
from raftctl.client.routing.router import Router
from raftctl.commands.bench.timing import percentile
from raftctl.discovery.find import find_endpoints
from raftd.pb import scheduler_pb2 as pb
from raftd.wire.stream import Stream
from scripts.lib.bench.clusters import cluster, figure, raftctl

CALLERS = 128
IN_FLIGHT = 4
"""Outstanding submissions per caller while measuring peak throughput."""

PEAK_S = 10.0
OVERLOAD_S = 60.0
WINDOW_S = 5.0
STEP_S = 0.01
ANSWER_S = 30.0
"""How long to wait for outstanding responses."""

DELAY_MS = 3_600_000
"""Tasks are delayed by an hour, so they are committed but never run."""


@dataclass
class Answers:
    """Response statistics for one or more callers.

    Attributes:
        accepted: (response time in monotonic seconds, latency in ms) for each accepted submission.
        rejected: rejection counts by error code.
        rejected_ms: latency of each rejected submission.
    """

    accepted: list[tuple[float, float]] = field(default_factory=list)
    refused: Counter[str] = field(default_factory=Counter)
    refused_ms: list[float] = field(default_factory=list)


class Caller:
    """Load generator that submits single tasks over its own Run stream."""

    def __init__(self) -> None:
        self.answers = Answers()
        self.waiting: dict[int, float] = {}
        """Scheduled send time of each outstanding submission, by sequence number."""
        self.is_idle = asyncio.Event()
        self._numbers = itertools.count(1)
        self._unsent: asyncio.Queue[pb.RunRequest] = asyncio.Queue()
        self._works: list[asyncio.Task[None]] = []
        self._repeat_until_s = 0.0
        """Until this time, each response triggers the next submission (closed loop)."""

    async def connect(self, router: Router, address: str) -> None:
        """Open the stream."""
        stream = Stream(router.stubs(address).scheduler.Run(metadata=router.metadata))
        await stream.call.initial_metadata()
        self._works = [asyncio.create_task(self._write(stream)), asyncio.create_task(self._read(stream))]

    def close(self) -> None:
        """Close the stream."""
        for work in self._works:
            work.cancel()

    def send(self, due_s: float) -> None:
        """Send a submission. Latency counts from its scheduled time `due_s`, even if the generator is behind."""
        number = next(self._numbers)
        task = pb.Submission(request_id=new_request_id(), kind="noop", delay_ms=DELAY_MS, request_age_ms=0)
        self.waiting[number] = due_s
        self.is_idle.clear()
        self._unsent.put_nowait(pb.RunRequest(number=number, submit=pb.SubmitRequest(submissions=[task])))

    def repeat_until(self, end_s: float) -> None:
        """Keep `IN_FLIGHT` submissions outstanding until `end_s`."""
        self._repeat_until_s = end_s
        for _ in range(IN_FLIGHT):
            self.send(time.monotonic())

    async def _write(self, stream: Stream[pb.RunRequest, pb.RunResponse]) -> None:
        while True:
            await stream.write(await self._unsent.get())

    async def _read(self, stream: Stream[pb.RunRequest, pb.RunResponse]) -> None:
        while True:
            self._receive(await stream.read())

    def _receive(self, response: pb.RunResponse) -> None:
        now_s = time.monotonic()
        for answer in response.answers:
            took_ms = 1000 * (now_s - self.waiting.pop(answer.number))
            for reply in answer.replies:
                if reply.HasField("accepted"):
                    self.answers.accepted.append((now_s, took_ms))
                else:
                    self.answers.refused[reply.refusal.code] += 1
                    self.answers.refused_ms.append(took_ms)
            if now_s < self._repeat_until_s:
                self.send(now_s)
        if not self.waiting:
            self.is_idle.set()


async def _wait(callers: Sequence[Caller]) -> None:
    """Wait up to `DRAIN_TIMEOUT_S` for all outstanding responses."""
    with suppress(TimeoutError):
        async with asyncio.timeout(ANSWER_S):
            for caller in callers:
                await caller.is_idle.wait()


async def _send_at_rate(callers: Sequence[Caller], per_s: float, duration_s: float) -> None:
    """Submit at a fixed rate without waiting for responses (open loop)."""
    turns = itertools.cycle(callers)
    began_s = time.monotonic()
    sent = 0
    while (now_s := time.monotonic()) < began_s + duration_s:
        while sent < (now_s - began_s) * per_s:
            next(turns).send(began_s + sent / per_s)
            sent += 1
        await asyncio.sleep(STEP_S)


def _take(callers: Sequence[Caller]) -> Answers:
    """Merge and reset the callers' statistics."""
    found = Answers()
    for caller in callers:
        found.accepted += caller.answers.accepted
        found.refused += caller.answers.refused
        found.refused_ms += caller.answers.refused_ms
        caller.answers = Answers()
    return found


async def _measure_peak(callers: Sequence[Caller]) -> float:
    """Return the closed-loop throughput in accepted submissions per second."""
    end_s = time.monotonic() + PEAK_S
    for caller in callers:
        caller.repeat_until(end_s)
    await asyncio.sleep(PEAK_S)
    await _wait(callers)
    return len(_take(callers).accepted) / PEAK_S


async def _measure(overload_s: float) -> tuple[float, float, list[float], Answers, int]:
    """Measure peak throughput, offer twice that load, then measure the peak again.

    The second peak reveals whether the machine's speed drifted during the run.

    Returns:
        Both peaks, the goodput per window under overload, the response statistics, and the number of submissions that
            received no response.
    """
    router = Router(find_endpoints())
    status = _status()
    leader = next(row["address"] for row in status["nodes"] if row["id"] == status["leader"])
    callers = [Caller() for _ in range(CALLERS)]
    try:
        for caller in callers:
            await caller.connect(router, leader)
        peak = await _measure_peak(callers)
        began_s = time.monotonic()
        await _send_at_rate(callers, 2 * peak, overload_s)
        await _wait(callers)
        answers = _take(callers)
        windows = Counter(int((at_s - began_s) // WINDOW_S) for at_s, _ in answers.accepted)
        rates = [windows[number] / WINDOW_S for number in range(int(overload_s // WINDOW_S))]
        lost = sum(len(caller.waiting) for caller in callers)
        return peak, await _measure_peak(callers), rates, answers, lost
    finally:
        for caller in callers:
            caller.close()
        await router.close()


def _status() -> dict[str, Any]:
    found: dict[str, Any] = json.loads(raftctl("raft", "status", "-o", "json"))
    return found


def overload() -> None:
    """Goodput and latency during one minute at twice the cluster's capacity."""
    with cluster(3):
        before = _status()["term"]
        peak, later_peak, rates, answers, lost = asyncio.run(_measure(OVERLOAD_S))
        changes = _status()["term"] - before
    how = f"{CALLERS} callers, 3 nodes"
    peaks = f"{peak:.0f} and {later_peak:.0f}"
    figure(
        "accepted submissions per second", peaks, f"{how}, each with {IN_FLIGHT} in flight, before and after"
    )
    mean = sum(rates) / len(rates)
    spread = f"{mean:.0f} ({min(rates):.0f} to {max(rates):.0f})"
    figure(
        "accepted per second if clients send twice that rate",
        spread,
        f"every {WINDOW_S:.0f} s, for {OVERLOAD_S:.0f} s",
    )
    times_ms = [took_ms for _, took_ms in answers.accepted]
    figure("latency: p50, p99, maximum", _times(times_ms), f"{len(times_ms)} accepted")
    refusals = ", ".join(f"{count} {code}" for code, count in answers.refused.most_common()) or "none"
    figure("rejections", refusals, _times(answers.refused_ms))
    figure("leader changes, missing responses", f"{changes}, {lost}", "the same run")


def _times(times_ms: list[float]) -> str:
    if not times_ms:
        return "-"
    return f"{percentile(times_ms, 50):.0f}, {percentile(times_ms, 99):.0f}, {max(times_ms):.0f} ms"
