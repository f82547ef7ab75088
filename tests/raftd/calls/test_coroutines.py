"""How a stop request reaches a call's coroutine."""

import asyncio
import signal
from typing import Any

import pytest

from raftd.calls import coroutines
from raftd.tasks.context import AttemptCancelled


def test_stop_between_steps_cancels_coroutine(monkeypatch: pytest.MonkeyPatch) -> None:
    """While asyncio schedules a task's next step, the task is current. An exception there would lose the step."""
    loop = asyncio.new_event_loop()
    call_soon = loop.call_soon

    def stop(*_: object) -> None:
        raise AttemptCancelled

    def signal_and_call_soon(*args: Any, **kwargs: Any) -> asyncio.Handle:
        monkeypatch.undo()
        signal.raise_signal(signal.SIGTERM)
        return call_soon(*args, **kwargs)

    async def spin() -> None:
        monkeypatch.setattr(loop, "call_soon", signal_and_call_soon)
        for _ in range(100):
            await asyncio.sleep(0)

    previous = signal.signal(signal.SIGTERM, stop)
    try:
        task = loop.create_task(coroutines._cancel_on_stop(spin()))
        loop.run_until_complete(asyncio.wait([task], timeout=5))
    finally:
        signal.signal(signal.SIGTERM, previous)
        loop.close()
    assert task.cancelled()
