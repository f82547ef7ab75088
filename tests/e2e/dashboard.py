"""Helpers for browser tests of the dashboard."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.browser import Page

TIMEOUT_S = 60.0


@contextmanager
def kill_on_exit(process: subprocess.Popen[str]) -> Iterator[None]:
    """Kill a process also if a test fails. Otherwise the test would wait for it."""
    try:
        yield
    finally:
        process.kill()


def loaded_files(page: Page) -> list[int]:
    """Return the sizes of all files that belong to the page. Messages and details of tasks do not count."""
    found = page.run(
        "performance.getEntries().filter(one => one.encodedBodySize && /\\/(page\\/.*|#.*)?$/.test(one.name))"
        ".map(one => one.encodedBodySize)"
    )
    return [int(size) for size in found]
