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
async def serving(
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
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as answer:
            return str(answer.read().decode())

    return await asyncio.to_thread(read)


async def test_each_request_reads_the_current_values() -> None:
    value = 1
    measured = Histogram([0.5, 2])
    async with serving(
        lambda: [gauge("a", "First.", value)],
        lambda: [histograms("b", "Second.", "node", {"n1": measured})],
    ) as address:
        assert "\na 1.0\n" in await scrape(address)
        value = 2
        for one in (0.1, 1, 9):
            measured.add(one)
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
    "sent",
    [b"", b"GET /metr", b"x" * (metrics_server.MAX_REQUEST_BYTES + 1)],
    ids=["nothing", "half", "long"],
)
async def test_a_client_without_a_whole_request_blocks_others_only_for_a_while(
    monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    async with serving(lambda: [gauge("a", "First.", 1)]) as address:
        monkeypatch.setattr(metrics_server, "REQUEST_TIMEOUT_S", 0.1)
        reader, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(sent)
        assert await asyncio.wait_for(reader.read(), 30) == b""
        writer.close()
        monkeypatch.undo()
        assert "\na 1.0\n" in await scrape(address)


async def test_an_error_is_logged_and_the_next_request_works(
    caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    values = iter([{}, {"a": 1}])
    async with serving(lambda: [gauge("a", "First.", next(values)["a"])]) as address:
        with pytest.raises(urllib.error.HTTPError, match="503") as caught:
            await scrape(address)
        caught.value.close()
        assert "\na 1.0\n" in await scrape(address)
    assert "failed to collect metrics" in caplog.text
    assert "KeyError" in caplog.text
    assert capfd.readouterr().err == ""


async def test_a_port_in_use_is_reported() -> None:
    async with serving() as address:
        with pytest.raises(ConfigError, match=f"cannot serve metrics on {address}: Address already in use"):
            MetricsServer(address, lambda: (), lambda: ())


def test_the_number_of_kinds_is_limited() -> None:
    known = [f"k{number}" for number in range(MAX_KIND_LABELS + 2)]
    shown = cap_kinds(known, {known[0]: 3, known[-2]: 4, known[-1]: 5})
    assert len(shown) == MAX_KIND_LABELS + 1
    assert (shown[known[0]], shown[known[1]], shown[OTHER]) == (3, 0, 9)


def test_the_certificate_is_reported_with_its_end() -> None:
    certificate = issue(
        create_signer(1), public_key(create_key()), CertificateSubject(2, 1), datetime.now(UTC)
    )
    validity = read_validity(certificate)
    assert [metric.samples[0].value for metric in certificate_metrics(certificate)] == [
        validity.issued.timestamp(),
        validity.expires.timestamp(),
    ]
