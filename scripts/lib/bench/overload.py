"""Sends more submissions than a cluster can accept. Prints how many it accepts and refuses, and how fast it answers."""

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
"""How many unanswered submissions each caller has while the peak rate is measured."""

PEAK_S = 10.0
OVERLOAD_S = 60.0
WINDOW_S = 5.0
STEP_S = 0.01
ANSWER_S = 30.0
"""How long to wait for the last answers."""

DELAY_MS = 3_600_000
"""The tasks are only stored: they would start in an hour."""


@dataclass
class Answers:
    """The answers that the callers got.

    Attributes:
        accepted: for each accepted submission, when the answer came, and after how many milliseconds.
        refused: how many submissions were refused, by the code of the error.
        refused_ms: for each refused submission, after how many milliseconds the answer came.
    """

    accepted: list[tuple[float, float]] = field(default_factory=list)
    refused: Counter[str] = field(default_factory=Counter)
    refused_ms: list[float] = field(default_factory=list)


class Caller:
    """One client, which sends single tasks over a stream of its own."""

    def __init__(self) -> None:
        self.answers = Answers()
        self.waiting: dict[int, float] = {}
        """Request number -> planned time of sending, for the submissions that are not answered yet."""
        self.is_idle = asyncio.Event()
        self._numbers = itertools.count(1)
        self._unsent: asyncio.Queue[pb.RunRequest] = asyncio.Queue()
        self._works: list[asyncio.Task[None]] = []
        self._repeat_until_s = 0.0
        """Until this time, the caller sends the next submission as soon as one is answered."""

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
        """Send a submission. `due_s` is when it should have been sent; this program may be late."""
        number = next(self._numbers)
        task = pb.Submission(request_id=new_request_id(), kind="noop", delay_ms=DELAY_MS, request_age_ms=0)
        self.waiting[number] = due_s
        self.is_idle.clear()
        self._unsent.put_nowait(pb.RunRequest(number=number, submit=pb.SubmitRequest(submissions=[task])))

    def repeat_until(self, end_s: float) -> None:
        """Send some submissions at once. Until ``end_s``, send another submission after each answer."""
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
    """Wait until all submissions are answered, for at most `ANSWER_S`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(ANSWER_S):
            for caller in callers:
                await caller.is_idle.wait()


async def _send_at_rate(callers: Sequence[Caller], per_s: float, duration_s: float) -> None:
    """Send submissions at a fixed rate, whether or not earlier ones are answered."""
    turns = itertools.cycle(callers)
    began_s = time.monotonic()
    sent = 0
    while (now_s := time.monotonic()) < began_s + duration_s:
        while sent < (now_s - began_s) * per_s:
            next(turns).send(began_s + sent / per_s)
            sent += 1
        await asyncio.sleep(STEP_S)


def _take(callers: Sequence[Caller]) -> Answers:
    """Return the answers of all callers, and forget them."""
    found = Answers()
    for caller in callers:
        found.accepted += caller.answers.accepted
        found.refused += caller.answers.refused
        found.refused_ms += caller.answers.refused_ms
        caller.answers = Answers()
    return found


async def _measure_peak(callers: Sequence[Caller]) -> float:
    """Return how many submissions a second the cluster accepts if each caller waits for answers."""
    end_s = time.monotonic() + PEAK_S
    for caller in callers:
        caller.repeat_until(end_s)
    await asyncio.sleep(PEAK_S)
    await _wait(callers)
    return len(_take(callers).accepted) / PEAK_S


async def _measure(overload_s: float) -> tuple[float, float, list[float], Answers, int]:
    """Measure the peak rate, then send twice as much, then measure the peak rate again.

    The second peak rate shows whether the speed of the machine has changed meanwhile.

    Returns:
        Both peak rates, the rates under overload, the answers, and how many submissions were never answered.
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
    """What happens if clients submit twice as many tasks as a cluster can accept, for a minute."""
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
    figure("time until the answer: p50, p99, maximum", _times(times_ms), f"{len(times_ms)} accepted")
    refusals = ", ".join(f"{count} {code}" for code, count in answers.refused.most_common()) or "none"
    figure("refusals", refusals, _times(answers.refused_ms))
    figure("changes of the leader, unanswered submissions", f"{changes}, {lost}", "the same run")


def _times(times_ms: list[float]) -> str:
    if not times_ms:
        return "-"
    return f"{percentile(times_ms, 50):.0f}, {percentile(times_ms, 99):.0f}, {max(times_ms):.0f} ms"
