"""The Prometheus scrape endpoint.

Each scrape collects current values on the event loop and renders them in a thread. The server in ``prometheus_client``
is not used because it spawns a thread per connection.

``prometheus_client`` is slow to import, so this module is loaded only with ``--metrics``.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import TypeAlias

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from raftd.base.addresses import split_address
from raftd.base.histogram import Histogram
from raftd.errors import ConfigError

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 5.0
"""Applies separately to reading the request and writing the response."""

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

MAX_REQUEST_BYTES = 64 * 1024

ERROR_DELAY_S = 0.1
"""Avoids spinning when ``accept`` keeps failing, as it does when file descriptors run out."""

Metrics: TypeAlias = Iterable[Metric]


def gauge(name: str, help_text: str, value: float) -> Metric:
    """Return an unlabelled gauge."""
    return GaugeMetricFamily(name, help_text, value=value)


def gauges(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return a gauge with one sample per label value."""
    metric = GaugeMetricFamily(name, help_text, labels=(label,))
    for key, value in values.items():
        metric.add_metric((key,), value)
    return metric


def counter(name: str, help_text: str, value: float) -> Metric:
    """Return a counter. The exported name has the suffix ``_total``."""
    return CounterMetricFamily(name, help_text, value=value)


def histograms(name: str, help_text: str, label: str, values: Mapping[str, Histogram]) -> Metric:
    """Return one histogram per label value. If ``label`` is empty, ``values`` must have a single entry."""
    metric = HistogramMetricFamily(name, help_text, labels=(label,) if label else ())
    for key, histogram in values.items():
        limits = (*map(str, histogram.bounds), "+Inf")
        buckets = list(zip(limits, accumulate(histogram.counts), strict=True))
        metric.add_metric((key,) if label else (), buckets, histogram.total)
    return metric


@dataclass(frozen=True)
class _StaticCollector(Collector):
    metrics: Metrics

    def collect(self) -> Metrics:
        """See ``Collector``."""
        return self.metrics


class MetricsServer:
    """A minimal HTTP server that returns the metrics for any request.

    Requests are served serially, so that unauthenticated clients cannot exhaust threads or file descriptors.

    Args:
        listen: ``host:port``.
        on_loop: collects the metrics that must be read on the event loop.
        in_thread: collects the metrics that may block, for example on a hung disk.

    Raises:
        ConfigError: the port is in use, or the address is not local.
    """

    def __init__(self, listen: str, on_loop: Callable[[], Metrics], in_thread: Callable[[], Metrics]) -> None:
        self._on_loop = on_loop
        self._in_thread = in_thread
        self._process = ProcessCollector(registry=None)
        host, port = split_address(listen)
        try:
            self._socket = socket.create_server(
                (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET
            )
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
            raise ConfigError(
                f"cannot serve metrics on {listen}: {reason}", hint="choose another address for --metrics"
            ) from None
        self._socket.setblocking(False)

    def close(self) -> None:
        """Release the port. Cancel ``run`` first."""
        self._socket.close()

    async def run(self) -> None:
        """Serve requests until cancelled."""
        while True:
            try:
                connection, _ = await asyncio.get_running_loop().sock_accept(self._socket)
                with connection:
                    await self._handle(connection)
            except OSError as error:  # includes TimeoutError
                log.debug("metrics request failed: %r", error)
                await asyncio.sleep(ERROR_DELAY_S)

    async def _handle(self, connection: socket.socket) -> None:
        loop, request = asyncio.get_running_loop(), b""
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            while b"\r\n\r\n" not in request:
                received = await loop.sock_recv(connection, MAX_REQUEST_BYTES)
                request += received
                if not received or len(request) > MAX_REQUEST_BYTES:
                    return
        try:
            status, body = "200 OK", await asyncio.to_thread(self._render, list(self._on_loop()))
        except Exception:
            log.exception("failed to collect metrics")
            status, body = (
                "503 Service Unavailable",
                b"this node cannot collect its metrics; its log has the details\n",
            )
        head = f"HTTP/1.0 {status}\r\nContent-Type: {CONTENT_TYPE}\r\nContent-Length: {len(body)}\r\n\r\n"
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            await loop.sock_sendall(connection, head.encode() + body)

    def _render(self, metrics: Metrics) -> bytes:
        return generate_latest(_StaticCollector([*self._process.collect(), *metrics, *self._in_thread()]))
