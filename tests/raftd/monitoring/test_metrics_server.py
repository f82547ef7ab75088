"""Tests for the Prometheus endpoint."""

from __future__ import annotations

import asyncio
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest

from raftd.base.histogram import Histogram
from raftd.errors import ConfigError
from raftd.monitoring import metrics_server
from raftd.monitoring.metrics import MAX_KIND_LABELS, OTHER, cap_kinds, certificate_metrics
from raftd.monitoring.metrics_server import Metrics, MetricsServer, gauge, histograms
from raftd.security.certificates import create_key, create_signer, issue, public_key, read_validity
from raftd.security.tls import CertificateSubject
from tests.support.ports import free_port


@asynccontextmanager
async def serve_metrics(
    on_loop: Callable[[], Metrics] = lambda: (), in_thread: Callable[[], Metrics] = lambda: ()
) -> AsyncIterator[str]:
    """Serve metrics, and yield the address."""
    address = f"127.0.0.1:{free_port()}"
    server = MetricsServer(address, on_loop, in_thread)
    running = asyncio.create_task(server.run())
    try:
        yield address
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        server.close()


async def scrape(address: str) -> str:
    def read() -> str:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as response:
            return str(response.read().decode())

    return await asyncio.to_thread(read)


async def test_each_scrape_reads_current_values() -> None:
    value = 1
    histogram = Histogram([0.5, 2])
    async with serve_metrics(
        lambda: [gauge("a", "First.", value)],
        lambda: [histograms("b", "Second.", "node", {"n1": histogram})],
    ) as address:
        assert "\na 1.0\n" in await scrape(address)
        value = 2
        for sample in (0.1, 1, 9):
            histogram.add(sample)
        text = await scrape(address)

    assert "\na 2.0\n" in text
    assert [line for line in text.splitlines() if line.startswith("b")] == [
        'b_bucket{le="0.5",node="n1"} 1.0',
        'b_bucket{le="2",node="n1"} 2.0',
        'b_bucket{le="+Inf",node="n1"} 3.0',
        'b_count{node="n1"} 3.0',
        'b_sum{node="n1"} 10.1',
    ]


@pytest.mark.parametrize(
    "request_bytes",
    [b"", b"GET /metr", b"x" * (metrics_server.MAX_REQUEST_BYTES + 1)],
    ids=["empty", "truncated", "oversized"],
)
async def test_incomplete_request_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, request_bytes: bytes
) -> None:
    async with serve_metrics(lambda: [gauge("a", "First.", 1)]) as address:
        monkeypatch.setattr(metrics_server, "REQUEST_TIMEOUT_S", 0.1)
        reader, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(request_bytes)
        assert await asyncio.wait_for(reader.read(), timeout=30) == b""
        writer.close()

        # The server still works.
        monkeypatch.undo()
        assert "\na 1.0\n" in await scrape(address)


async def test_collector_error_returns_503_and_is_logged(
    caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    values = iter([{}, {"a": 1}])  # the first scrape raises KeyError
    async with serve_metrics(lambda: [gauge("a", "First.", next(values)["a"])]) as address:
        with pytest.raises(urllib.error.HTTPError, match="503") as exc_info:
            await scrape(address)
        exc_info.value.close()
        assert "\na 1.0\n" in await scrape(address)
    assert "failed to collect metrics" in caplog.text
    assert "KeyError" in caplog.text
    assert capfd.readouterr().err == ""


async def test_port_in_use_raises_config_error() -> None:
    async with serve_metrics() as address:
        with pytest.raises(ConfigError, match=f"cannot serve metrics on {address}: Address already in use"):
            MetricsServer(address, lambda: (), lambda: ())


def test_kind_label_cardinality_is_capped() -> None:
    kinds = [f"k{number}" for number in range(MAX_KIND_LABELS + 2)]
    counts = cap_kinds(kinds, {kinds[0]: 3, kinds[-2]: 4, kinds[-1]: 5})
    assert len(counts) == MAX_KIND_LABELS + 1
    assert counts[kinds[0]] == 3
    assert counts[kinds[1]] == 0
    assert counts[OTHER] == 4 + 5


def test_certificate_metrics_report_issue_and_expiry_times() -> None:
    certificate = issue(
        create_signer(cluster_id=1),
        public_key(create_key()),
        CertificateSubject(store_id=2, cluster_id=1),
        datetime.now(UTC),
    )
    validity = read_validity(certificate)
    assert [metric.samples[0].value for metric in certificate_metrics(certificate)] == [
        validity.issued.timestamp(),
        validity.expires.timestamp(),
    ]
