"""Ctrl-C handling in the command event loop."""

from __future__ import annotations

import asyncio
import signal

import pytest

from raftctl.cli import interrupts, runner
from raftctl.cli.runner import run


def test_second_interrupt_aborts_hanging_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "CLEANUP_TIMEOUT_S", 0.01)
    has_cleaned_up = []

    async def command() -> None:
        # Raise KeyboardInterrupt inside the event loop, as the runner's handler does on the second Ctrl-C.
        asyncio.get_running_loop().call_soon(signal.default_int_handler, signal.SIGINT, None)
        try:
            await asyncio.Event().wait()
        finally:
            # This cleanup hangs. Its timeout only keeps a failing test from blocking forever.
            await asyncio.wait([asyncio.get_running_loop().create_future()], timeout=30)
            has_cleaned_up.append(True)

    with pytest.raises(KeyboardInterrupt):
        run(command())
    assert not has_cleaned_up


def test_interrupt_does_not_cancel_future_during_callback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Callbacks, including those of asyncio, assume that a future stays pending after they have checked it."""
    monkeypatch.setattr(interrupts, "DEBOUNCE_S", 0.0)  # an earlier test's signal must not mask this one
    was_done = []

    def callback(future: asyncio.Future[None]) -> None:
        signal.raise_signal(signal.SIGINT)
        was_done.append(future.done())

    async def command() -> None:
        future = asyncio.Future[None]()
        asyncio.get_running_loop().call_soon(callback, future)
        await future

    with pytest.raises(KeyboardInterrupt):
        run(command())
    assert was_done == [False]
