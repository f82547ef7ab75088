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
from raftctl.discovery.find import find_endpoints
from raftd.pb import scheduler_pb2 as pb
from raftd.wire.stream import Stream
from scripts.lib.bench.clusters import print_result, raftctl, temporary_cluster
from scripts.lib.bench.timing import percentile

CALLERS = 128
IN_FLIGHT = 4
"""Outstanding submissions per caller while measuring peak throughput."""

PEAK_S = 10.0
OVERLOAD_S = 60.0
WINDOW_S = 5.0
STEP_S = 0.01
DRAIN_TIMEOUT_S = 30.0
"""How long to wait for outstanding responses."""

DELAY_MS = 3_600_000
"""Tasks are delayed by an hour, so they are committed but never run."""


@dataclass
class ResponseStats:
    """Response statistics for one or more callers.

    Attributes:
        accepted: (response time in monotonic seconds, latency in ms) for each accepted submission.
        rejected: rejection counts by error code.
        rejected_ms: latency of each rejected submission.
    """

    accepted: list[tuple[float, float]] = field(default_factory=list)
    rejected: Counter[str] = field(default_factory=Counter)
    rejected_ms: list[float] = field(default_factory=list)


class Caller:
    """Load generator that submits single tasks over its own Run stream."""

    def __init__(self) -> None:
        self.stats = ResponseStats()
        self.pending: dict[int, float] = {}
        """Scheduled send time of each outstanding submission, by sequence number."""
        self.is_idle = asyncio.Event()
        self._sequences = itertools.count(1)
        self._outbox: asyncio.Queue[pb.RunRequest] = asyncio.Queue()
        self._tasks: list[asyncio.Task[None]] = []
        self._repeat_until_s = 0.0
        """Until this time, each response triggers the next submission (closed loop)."""

    async def connect(self, router: Router, address: str) -> None:
        """Open the stream."""
        stream = Stream(router.stubs(address).scheduler.Run(metadata=router.metadata))
        await stream.call.initial_metadata()
        self._tasks = [asyncio.create_task(self._write(stream)), asyncio.create_task(self._read(stream))]

    def close(self) -> None:
        """Close the stream."""
        for task in self._tasks:
            task.cancel()

    def send(self, due_s: float) -> None:
        """Send a submission. Latency counts from its scheduled time `due_s`, even if the generator is behind."""
        sequence = next(self._sequences)
        task = pb.Submission(request_id=new_request_id(), kind="noop", delay_ms=DELAY_MS, request_age_ms=0)
        self.pending[sequence] = due_s
        self.is_idle.clear()
        self._outbox.put_nowait(
            pb.RunRequest(correlation_id=sequence, submit=pb.SubmitRequest(submissions=[task]))
        )

    def repeat_until(self, end_s: float) -> None:
        """Keep `IN_FLIGHT` submissions outstanding until `end_s`."""
        self._repeat_until_s = end_s
        for _ in range(IN_FLIGHT):
            self.send(time.monotonic())

    async def _write(self, stream: Stream[pb.RunRequest, pb.RunResponse]) -> None:
        while True:
            await stream.write(await self._outbox.get())

    async def _read(self, stream: Stream[pb.RunRequest, pb.RunResponse]) -> None:
        while True:
            self._receive(await stream.read())

    def _receive(self, response: pb.RunResponse) -> None:
        now_s = time.monotonic()
        for batch in response.responses:
            latency_ms = 1000 * (now_s - self.pending.pop(batch.correlation_id))
            for reply in batch.replies:
                if reply.HasField("accepted"):
                    self.stats.accepted.append((now_s, latency_ms))
                else:
                    self.stats.rejected[reply.error.code] += 1
                    self.stats.rejected_ms.append(latency_ms)
            if now_s < self._repeat_until_s:
                self.send(now_s)
        if not self.pending:
            self.is_idle.set()


async def _drain(callers: Sequence[Caller]) -> None:
    """Wait up to `DRAIN_TIMEOUT_S` for all outstanding responses."""
    with suppress(TimeoutError):
        async with asyncio.timeout(DRAIN_TIMEOUT_S):
            for caller in callers:
                await caller.is_idle.wait()


async def _send_at_rate(callers: Sequence[Caller], rate: float, duration_s: float) -> None:
    """Submit at a fixed rate without waiting for responses (open loop)."""
    round_robin = itertools.cycle(callers)
    start_s = time.monotonic()
    sent_count = 0
    while (now_s := time.monotonic()) < start_s + duration_s:
        while sent_count < (now_s - start_s) * rate:
            next(round_robin).send(start_s + sent_count / rate)
            sent_count += 1
        await asyncio.sleep(STEP_S)


def _collect_stats(callers: Sequence[Caller]) -> ResponseStats:
    """Merge and reset the callers' statistics."""
    total = ResponseStats()
    for caller in callers:
        total.accepted += caller.stats.accepted
        total.rejected += caller.stats.rejected
        total.rejected_ms += caller.stats.rejected_ms
        caller.stats = ResponseStats()
    return total


async def _measure_peak(callers: Sequence[Caller]) -> float:
    """Return the closed-loop throughput in accepted submissions per second."""
    end_s = time.monotonic() + PEAK_S
    for caller in callers:
        caller.repeat_until(end_s)
    await asyncio.sleep(PEAK_S)
    await _drain(callers)
    return len(_collect_stats(callers).accepted) / PEAK_S


async def _measure(overload_s: float) -> tuple[float, float, list[float], ResponseStats, int]:
    """Measure peak throughput, offer twice that load, then measure the peak again.

    The second peak reveals whether the machine's speed drifted during the run.

    Returns:
        Both peaks, the goodput per window under overload, the response statistics, and the number of submissions that
            received no response.
    """
    router = Router(find_endpoints())
    status = _fetch_status()
    leader = next(row["address"] for row in status["nodes"] if row["id"] == status["leader"])
    callers = [Caller() for _ in range(CALLERS)]
    try:
        for caller in callers:
            await caller.connect(router, leader)
        peak = await _measure_peak(callers)
        start_s = time.monotonic()
        await _send_at_rate(callers, 2 * peak, overload_s)
        await _drain(callers)
        stats = _collect_stats(callers)
        windows = Counter(int((received_s - start_s) // WINDOW_S) for received_s, _ in stats.accepted)
        rates = [windows[index] / WINDOW_S for index in range(int(overload_s // WINDOW_S))]
        lost_count = sum(len(caller.pending) for caller in callers)
        return peak, await _measure_peak(callers), rates, stats, lost_count
    finally:
        for caller in callers:
            caller.close()
        await router.close()


def _fetch_status() -> dict[str, Any]:
    status: dict[str, Any] = json.loads(raftctl("raft", "status", "-o", "json"))
    return status


def bench_overload() -> None:
    """Goodput and latency during one minute at twice the cluster's capacity."""
    with temporary_cluster(3):
        initial_term = _fetch_status()["term"]
        peak, later_peak, rates, stats, lost_count = asyncio.run(_measure(OVERLOAD_S))
        changes = _fetch_status()["term"] - initial_term

    conditions = f"{CALLERS} callers, 3 nodes"
    peaks = f"{peak:.0f} and {later_peak:.0f}"
    print_result(
        "accepted submissions per second",
        peaks,
        f"{conditions}, each with {IN_FLIGHT} in flight, before and after",
    )

    mean = sum(rates) / len(rates)
    spread = f"{mean:.0f} ({min(rates):.0f} to {max(rates):.0f})"
    print_result(
        "goodput at twice that load",
        spread,
        f"every {WINDOW_S:.0f} s, for {OVERLOAD_S:.0f} s",
    )

    times_ms = [latency_ms for _, latency_ms in stats.accepted]
    print_result("latency: p50, p99, maximum", _format_latencies(times_ms), f"{len(times_ms)} accepted")
    rejections = ", ".join(f"{count} {code}" for code, count in stats.rejected.most_common()) or "none"
    print_result("rejections", rejections, _format_latencies(stats.rejected_ms))
    print_result("leader changes, missing responses", f"{changes}, {lost_count}", "during the whole run")


def _format_latencies(times_ms: list[float]) -> str:
    if not times_ms:
        return "-"
    return f"{percentile(times_ms, 50):.0f}, {percentile(times_ms, 99):.0f}, {max(times_ms):.0f} ms"
