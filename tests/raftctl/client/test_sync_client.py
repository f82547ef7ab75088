"""The synchronous client: its background thread and shutdown."""

import asyncio
import concurrent.futures
import inspect
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, assert_type

import pytest

from raftctl.client.administration import Administration
from raftctl.client.async_client import AsyncClient
from raftctl.client.blobs.api import Blobs
from raftctl.client.models import Accepted, Task
from raftctl.client.nodes import Membership
from raftctl.client.submission import Submission
from raftctl.client.sync_client import BlockingAdministration, BlockingBlobs, Client
from raftctl.discovery.endpoints import Endpoints
from raftd import errors
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import CERTIFICATES, ThreadedCluster
from tests.support.waiting import eventually, wait_until

DEADLINE_S = 20


def test_nothing_is_left_on_its_loop_when_it_is_closed() -> None:
    """gRPC can leave tasks on the event loop. Then asyncio would print "Task was destroyed" on the user's terminal."""
    client = Client(Endpoints((("", "127.0.0.1:1"),), "", CERTIFICATES))
    left: list[asyncio.Task[None]] = []

    async def forever() -> None:
        await asyncio.Event().wait()

    async def leave() -> None:
        left.append(asyncio.create_task(forever()))

    client._thread.run(leave())
    client.close()
    client.close()
    assert [task.cancelled() for task in left] == [True]


def test_a_closed_client_raises_client_closed(cluster: ThreadedCluster) -> None:
    client = Client(cluster.endpoints)
    client.close()
    with pytest.raises(errors.ClientClosed):
        client.status()
    with pytest.raises(errors.ClientClosed):
        next(client.watch())
    with pytest.raises(errors.ClientClosed):
        client.call(len, "abc").result(DEADLINE_S)


class PollerCompletionQueue:
    """A fake of gRPC's class. The client recognises harmless errors by the names of this class and its method."""

    def __init__(self, error: Exception) -> None:
        self.error = error

    def _handle_events(self) -> None:
        raise self.error


async def test_harmless_errors_of_grpc_in_an_event_loop_are_not_printed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """gRPC may notify an event loop of calls that belong to a closed loop. The errors that this causes are harmless."""
    loop = asyncio.get_running_loop()
    for error in (RuntimeError("Event loop is closed"), BlockingIOError(), ValueError("a real error")):
        loop.call_soon(PollerCompletionQueue(error)._handle_events)
    loop.call_soon(int, "seven")
    await asyncio.sleep(0)
    assert [str(one.exc_info[1]) for one in caplog.records if one.exc_info] == [
        "a real error",
        "invalid literal for int() with base 10: 'seven'",
    ]


ASKS: dict[str, Callable[[Client], Any]] = {
    "Status": lambda client: client.status(),
    "Watch": lambda client: list(client.watch()),
    "BlobPut": lambda client: client.blobs.put(b"data"),
}


@pytest.mark.parametrize("method", ASKS)
def test_closing_ends_the_requests_of_other_threads(cluster: ThreadedCluster, method: str) -> None:
    for node in cluster.nodes.values():
        node.hangs.add(method)
    client = Client(cluster.endpoints)
    with concurrent.futures.ThreadPoolExecutor(1) as other:
        asking = other.submit(ASKS[method], client)
        wait_until(lambda: cluster.rpc_count(method), DEADLINE_S, "it is asked")
        client.close()
        with pytest.raises(errors.ClientClosed):
            asking.result(DEADLINE_S)


async def test_closing_ends_the_requests_of_other_tasks(cluster: ThreadedCluster) -> None:
    for node in cluster.nodes.values():
        node.hangs |= {"Status", "Watch", "BlobPut"}
    async with make_client(cluster) as client:
        watch = client.watch(from_index=1_000)
        asking = [asyncio.create_task(client.status()), asyncio.create_task(client.blobs.put(b"data"))]
        asking.append(asyncio.ensure_future(anext(watch)))
        for method in ("Status", "Watch", "BlobPut"):
            await eventually(partial(cluster.rpc_count, method), DEADLINE_S, "it is asked")
        await client.close()
        async with asyncio.timeout(DEADLINE_S):
            outcomes = await asyncio.gather(*asking, return_exceptions=True)
            assert [type(outcome) for outcome in outcomes] == [errors.ClientClosed] * 3
            with pytest.raises(errors.ClientClosed):
                await client.call(len, "abc")


def test_an_iterator_collected_on_the_clients_thread_is_closed(cluster: ThreadedCluster) -> None:
    """The garbage collector can run on any thread."""
    client = Client(cluster.endpoints)
    client.submit(Submission("noop"))
    held = [client.watch(from_index=1)]
    next(held[0])

    async def let_go() -> None:
        held.clear()

    asyncio.run_coroutine_threadsafe(let_go(), client._thread.loop).result(DEADLINE_S)
    wait_until(lambda: not cluster.watch_stream_count(), DEADLINE_S, "there is no watch any more")
    client.close()


@contextmanager
def ctrl_c_when(condition: Callable[[], object]) -> Iterator[None]:
    """Interrupt this thread as soon as the condition holds."""

    def press() -> None:
        wait_until(condition, DEADLINE_S, "it is time for Ctrl-C")
        os.kill(os.getpid(), signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with concurrent.futures.ThreadPoolExecutor(1) as other:
            other.submit(press)
            yield
    finally:
        signal.signal(signal.SIGINT, before)


def test_ctrl_c_ends_an_iterator_that_waits(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints) as client:
        with ctrl_c_when(cluster.watch_stream_count), pytest.raises(KeyboardInterrupt):
            list(client.watch())
        wait_until(lambda: not cluster.watch_stream_count(), DEADLINE_S, "there is no watch any more")


def test_ctrl_c_while_a_client_is_closed_leaves_no_future_behind(cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].hangs.add("Cancel")
    client = Client(cluster.endpoints)
    cancelled, left = client.map(len, ["a", "b"])
    wait_until(lambda: cancelled.task_id and left.task_id, DEADLINE_S, "both are accepted")
    assert cancelled.cancel()
    wait_until(lambda: cluster.rpc_count("Cancel"), DEADLINE_S, "the task is being cancelled")
    with ctrl_c_when(lambda: client._connection.driver._closed), pytest.raises(KeyboardInterrupt):
        client.close()
    with pytest.raises(errors.ClientClosed):
        left.result(DEADLINE_S)


# --- the methods that it gets from AsyncClient ------------------------------------------------------------------------


def public_methods(cls: type) -> dict[str, Callable[..., Any]]:
    return {name: one for name, one in inspect.getmembers(cls, inspect.isfunction) if name[0] != "_"}


@pytest.mark.parametrize(
    ("blocking", "original"),
    [(Client, AsyncClient), (BlockingAdministration, Administration), (BlockingBlobs, Blobs)],
)
def test_it_has_every_method_with_its_arguments_and_docstring(blocking: type, original: type) -> None:
    found, expected = public_methods(blocking), public_methods(original)
    assert found.keys() == expected.keys()
    for name in found.keys() - {"close", "gather"}:  # `Client` has its own versions of these
        assert not inspect.iscoroutinefunction(found[name]), name
        signature = inspect.signature(found[name])
        assert signature.parameters == inspect.signature(expected[name]).parameters, name
        assert "Async" not in signature.return_annotation, name
        assert found[name].__doc__ == expected[name].__doc__, name


def test_its_methods_have_types(cluster: ThreadedCluster) -> None:
    """mypy checks this test: it also reports an ``ignore`` on a line that has no error."""
    with Client(cluster.endpoints) as client:
        accepted = assert_type(client.submit(Submission("noop")), Accepted)
        assert [task.task_id for task in assert_type(client.tasks(), Iterator[Task])] == [accepted.task_id]
        assert assert_type(client.admin.members(), Membership).is_leader
        with pytest.raises(TypeError, match="colour"):
            client.task(accepted.task_id, colour="red")  # type: ignore[call-arg]  # the wrong argument


def test_endpoints_cannot_be_combined_with_an_address() -> None:
    with pytest.raises(TypeError, match="omit both"):
        Client(Endpoints((("", "127.0.0.1:1"),), "", CERTIFICATES), address="127.0.0.1:2")


IMPORTS = """
import sys
import raftctl
print("grpc" in sys.modules)
from raftctl import AsyncClient, Client, RaftExecutor
print("typer" in sys.modules, "rich" in sys.modules)
"""


def test_functions_do_not_need_grpc_and_the_sdk_does_not_need_the_command_line() -> None:
    assert subprocess.check_output([sys.executable, "-c", IMPORTS], text=True) == "False\nFalse False\n"
