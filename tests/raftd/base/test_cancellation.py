"""Task groups that raise their first error."""

import asyncio

import pytest

from raftd.base.cancellation import task_group


@pytest.mark.parametrize("is_block_running", [True, False])
async def test_timeouts_still_work_after_a_failed_group(is_block_running: bool) -> None:
    async def fail() -> None:
        raise KeyError

    async def run_group() -> None:
        async with task_group() as group:
            group.create_task(fail())
            if is_block_running:
                await asyncio.Future()

    async def fail_and_time_out() -> None:
        async with asyncio.timeout(None) as timeout:
            with pytest.raises(KeyError):
                await run_group()
            timeout.reschedule(0)
            await asyncio.Future()

    [outcome] = await asyncio.gather(fail_and_time_out(), return_exceptions=True)
    assert isinstance(outcome, TimeoutError)
