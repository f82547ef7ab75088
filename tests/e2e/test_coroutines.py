"""Calls that return a coroutine run it to completion.

The programs make their own assertions. `POOL` prepends common imports, ``Executor`` (a ``RaftExecutor``), and
``until(name, predicate=os.path.exists)``, which polls until the predicate holds.
"""

import pytest

from tests.e2e.differential.process_pool import POOL
from tests.support.process_cluster import ProcessCluster

ENTRY_POINTS = """
import asyncio, functools, joblib, raftctl, raftctl.joblib

async def double(x, padding=b""):
    await asyncio.sleep(0)
    return 2 * x

class Doubler:
    async def __call__(self, x):
        return await double(x)

async def fail(error):
    raise error

async def connect():
    global LOOP
    LOOP = asyncio.get_running_loop()

async def shares_loop():
    return LOOP is asyncio.get_running_loop()

async def use_async_client():
    async with raftctl.AsyncClient() as client:
        return await client.call(double, 1)

doubled = list(range(0, 400, 2))
with Executor() as executor:
    for function in (double, Doubler(), functools.partial(double), lambda x: double(x)):
        assert executor.submit(function, 1).result() == 2
    assert executor.submit(double, 1, bytes(500_000)).result() == 2  # too large to send inline
    assert executor.submit(lambda: asyncio.run(double(1))).result() == 2
    for error in (KeyError, SystemExit):
        assert type(executor.submit(fail, error).exception()) is error
    for chunksize in (None, 50):
        assert list(executor.map(double, range(200), chunksize=chunksize)) == doubled
    sometimes_async = lambda x: double(x) if x % 3 else 2 * x
    assert list(executor.map(sometimes_async, range(200), chunksize=50)) == doubled

# An async initializer shares its event loop with the calls.
with Executor(initializer=connect) as executor:
    assert executor.submit(shares_loop).result()

# Client: a future as an argument, then unnamed and named maps.
with raftctl.Client() as client:
    assert client.call(double, client.call(double, 1)).result() == 4
    for chunksize in (1, 2):
        for caller in (client, client.with_options(name=f"doubles-{chunksize}")):
            assert client.gather(caller.map(double, range(3), chunksize=chunksize)) == [0, 2, 4]
assert asyncio.run(use_async_client()) == 2
assert joblib.Parallel(backend="raft", batch_size=50)(map(joblib.delayed(double), range(200))) == doubled
"""

# Cancelling the task must cancel both the coroutine and the asyncio task that it started.
CANCELLATION = """
import asyncio, raftctl, threading

async def background():
    try:
        await asyncio.Event().wait()
    finally:
        Path("background").touch()

async def hang():
    task = asyncio.create_task(background())
    await asyncio.sleep(0)
    try:
        Path("started").touch()
        while True:
            {wait}
    except asyncio.CancelledError:
        await asyncio.sleep(0)
        Path("cancelled").touch()
        raise

with raftctl.Client() as client:
    future = client.with_options(grace=100).call(hang)

    def has_started_or_failed(marker):
        return future.done() or (os.path.exists(marker) and future.task_id)

    until("started", has_started_or_failed)
    assert not future.done(), future.exception()
    client.cancel(future.task_id)
    until("cancelled")
    until("background")
"""

# The steps abort or close the event loop. The next call must find a working loop with no task except its own.
ISOLATION = """
import asyncio, raftctl, signal

async def leave():
    sys.exit(3)

async def exit_in_a_subtask():
    await asyncio.gather(leave())

async def alarm():
    # The handler raises inside the event loop itself, while this coroutine is suspended.
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    await asyncio.Event().wait()

async def keep_loop():
    sys.loop = asyncio.get_running_loop()  # an attribute of `sys` survives until the next call

def close_loop():
    sys.loop.close()

async def count_tasks():
    for _ in range(10):
        await asyncio.sleep(0)  # leftovers of earlier calls would resume here
    return len(asyncio.all_tasks())

with raftctl.Client() as client:
    steps = [{steps}, count_tasks]
    *_, last = client.map(lambda step: step(), steps, chunksize=len(steps))  # one process runs them all
    assert last.result() == 1
"""


def test_every_entry_point_runs_coroutines(shared_small_cluster: ProcessCluster) -> None:
    result = POOL.run_on_cluster(shared_small_cluster, ENTRY_POINTS)
    assert result.exit_code == 0, result.stderr
    assert result.warnings == [], result.stderr


@pytest.mark.parametrize(
    "wait", ["await asyncio.Event().wait()", "await asyncio.sleep(0)", "threading.Event().wait(1)"]
)
def test_cancellation_raises_cancelled_error(shared_small_cluster: ProcessCluster, wait: str) -> None:
    result = POOL.run_on_cluster(shared_small_cluster, CANCELLATION.format(wait=wait))
    assert result.exit_code == 0, result.stderr


@pytest.mark.parametrize("steps", ["exit_in_a_subtask", "alarm", "keep_loop, close_loop"])
def test_aborted_or_closed_loop_does_not_affect_the_next_call(
    shared_small_cluster: ProcessCluster, steps: str
) -> None:
    result = POOL.run_on_cluster(shared_small_cluster, ISOLATION.format(steps=steps))
    assert result.exit_code == 0, result.stderr
