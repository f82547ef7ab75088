"""Helpers for browser tests of the dashboard."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.browser import Page

TIMEOUT_S = 60.0


@contextmanager
def kill_on_exit(process: subprocess.Popen[str]) -> Iterator[None]:
    """Kill the process on exit, so that a failing test does not hang waiting for it."""
    try:
        yield
    finally:
        process.kill()


def get_asset_sizes(page: Page) -> list[int]:
    """Return the sizes of the dashboard's static assets, excluding the feed and task details."""
    sizes = page.run(
        "performance.getEntries().filter(entry => entry.encodedBodySize && /\\/(page\\/.*|#.*)?$/.test(entry.name))"
        ".map(entry => entry.encodedBodySize)"
    )
    return [int(size) for size in sizes]
