"""Dashboard overhead and its limits. The figures are in docs/performance.md.

``scripts/nightly dashboard`` prints them. All but the initial load are CPU times, which are less sensitive to machine
load than wall-clock times.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from urllib.request import Request, urlopen

import pytest

from raftctl.dashboard.access import TOKEN_HEADER
from scripts.lib.bench.processes import cpu_ms, descendants
from tests.e2e.dashboard import TIMEOUT_S, get_asset_sizes, kill_on_exit
from tests.support.browser import Page, browser, find_chromium
from tests.support.process_cluster import ProcessCluster, stable_cluster

pytestmark = [pytest.mark.check("dashboard"), pytest.mark.browser, pytest.mark.nightly]

WINDOW_S = 20.0
ALL_UP = "/All 5 nodes are up/.test(document.querySelector('#headline')?.textContent)"
ROUNDS = 15
ROUND_WINDOW_S = 4.0
"""Kept short: within a minute, machine speed drifts by more than the dashboard adds to the leader's load."""
FRAMES = 50


@dataclass(frozen=True, slots=True)
class OpenDashboard:
    """An open dashboard and its browser processes."""

    cluster: ProcessCluster
    address: str
    page: Page
    browser_pids: list[int]

    @property
    def server(self) -> str:
        """The URL without the token."""
        return self.address.partition("/#")[0]

    @property
    def headers(self) -> dict[str, str]:
        """The request headers that the dashboard sends."""
        return {TOKEN_HEADER: self.address.partition("#")[2]}


@pytest.fixture(scope="module")
def dashboard() -> Iterator[OpenDashboard]:
    """The dashboard of an idle five-node cluster."""
    program = find_chromium()
    assert program is not None
    with (
        stable_cluster(size=5) as cluster,
        cluster.start("dashboard", "--port", "0") as server,
        kill_on_exit(server),
    ):
        before = set(descendants(os.getpid()))
        with browser(program) as page:
            assert server.stdout is not None
            address = server.stdout.readline().strip()
            page.open(address)
            page.wait(ALL_UP, TIMEOUT_S)
            browser_pids = sorted(set(descendants(os.getpid())) - before)
            yield OpenDashboard(cluster, address, page, browser_pids)


def assert_within_limit(label: str, value: float, limit: float, unit: str) -> None:
    """Print a measurement and assert that it is within its limit."""
    print(f"\n{label}: {value:.1f} {unit}, at most {limit:.1f}")
    assert value <= limit


def test_initial_load_size(dashboard: OpenDashboard) -> None:
    sizes = get_asset_sizes(dashboard.page)
    assert_within_limit("first load", sum(sizes) / 1000, limit=130, unit="kB")
    assert_within_limit("first load", len(sizes), limit=24, unit="requests")


# Builds a timeline of 100,000 attempts on five nodes. Start times have some jitter, and every 333rd attempt fails.
HISTORY = """(async () => {
  const { Cluster } = await import('/page/cluster.js')
  const { Timeline } = await import('/page/timeline.js')
  const count = 100_000
  const slots = 4
  const length = 500
  const rows = Array.from({ length: count }, (_, row) => row)
  const strings = ['n1', 'n2', 'n3', 'n4', 'n5', 'sleep']
  const start = row => 1e12 + Math.floor(row / slots / 5) * length + row * 7919 % 50
  const cluster = new Cluster()
  cluster.apply({
    type: 'everything', now: Date.now(), cluster: 'large', node_actions: [], problem: '', strings, raft: [],
    columns: ['task', 'attempt', 'node', 'slot', 'started', 'finished', 'outcome', 'job', 'index', 'name'],
    outcomes: ['running', 'succeeded', 'failed'],
    attempts: {
      task: rows.map(row => row + 1), attempt: rows.map(() => 1), node: rows.map(row => row % 5),
      slot: rows.map(row => Math.floor(row / 5) % slots), started: rows.map(start),
      finished: rows.map(row => start(row) + length * 0.8), outcome: rows.map(row => row % 333 ? 1 : 2),
      job: rows.map(() => 1), index: rows, name: rows.map(() => 5),
    },
    state: { nodes: strings.slice(0, 5).map(name => ({ name, slots, role: 'voter', state: '', notes: [] })) },
  })
  window.large = new Timeline(cluster, () => {})
  window.large.showAll()
})()"""


def test_timeline_draw_time_with_100_000_attempts(dashboard: OpenDashboard) -> None:
    page = dashboard.page

    def thread_ms() -> float:
        """Return the CPU time of the page's main thread."""
        metrics = {
            metric["name"]: metric["value"] for metric in page.send("Performance.getMetrics")["metrics"]
        }
        return 1000 * float(metrics["ThreadTime"])

    page.send("Performance.enable", timeDomain="threadTicks")
    page.run(HISTORY)
    before_ms = thread_ms()
    page.run(f"for (let frame = 0; frame < {FRAMES}; frame++) window.large.draw()")
    assert_within_limit(
        "one frame of 100,000 attempts", (thread_ms() - before_ms) / FRAMES, limit=20, unit="ms"
    )


def test_idle_browser_cpu_usage(dashboard: OpenDashboard) -> None:
    """A browser uses CPU even for a blank page, so that baseline is subtracted."""
    page = dashboard.page
    pids = dashboard.browser_pids
    page.open("about:blank")
    wait_idle(page)
    baseline = measure_cpu_percent(page, pids)

    page.open(dashboard.address)  # without the history of another test
    page.wait(ALL_UP, TIMEOUT_S)
    wait_idle(page)  # let startup work finish
    usage = measure_cpu_percent(page, pids)
    print(f"\nempty page and idle page: {baseline:.1f} and {usage:.1f} %")
    assert_within_limit("idle dashboard overhead", usage - baseline, limit=1, unit="% of a core")


def test_leader_cpu_overhead_with_ten_subscribers(dashboard: OpenDashboard) -> None:
    """Measurements with and without subscribers are interleaved under a steady task load."""
    cluster = dashboard.cluster
    page = dashboard.page
    page.open("about:blank")
    leader = [cluster.pid(cluster.leader())]
    cluster.submit("--array", "0-9999", "sleep", "0.5")

    def measure_leader(subscribers: int) -> float:
        with ExitStack() as stack:
            for _ in range(subscribers):
                request = Request(f"{dashboard.server}/messages", headers=dashboard.headers)
                stack.enter_context(urlopen(request))
            wait_idle(page, ROUND_WINDOW_S / 2)
            return measure_cpu_percent(page, leader, ROUND_WINDOW_S)

    samples = [(measure_leader(subscribers=0), measure_leader(subscribers=10)) for _ in range(ROUNDS)]
    cluster.run("cancel", "j1")

    print(f"\nwithout and with ten subscribers: {samples}")
    overhead = median(usage - baseline for baseline, usage in samples)
    assert_within_limit("leader overhead for ten subscribers", overhead, limit=2.5, unit="% of a core")


def wait_idle(page: Page, window_s: float = WINDOW_S) -> None:
    """Let time pass without causing work in the page."""
    page.run(f"new Promise(resolve => setTimeout(resolve, {1000 * window_s}))")


def measure_cpu_percent(page: Page, pids: list[int], window_s: float = WINDOW_S) -> float:
    """Return the processes' CPU usage as a percentage of one core."""
    before_ms = cpu_ms(pids)
    start_s = time.monotonic()
    wait_idle(page, window_s)
    elapsed_ms = 1000 * (time.monotonic() - start_s)
    return 100 * (cpu_ms(pids) - before_ms) / elapsed_ms
