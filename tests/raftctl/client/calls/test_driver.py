"""Function calls: their tasks, their futures, and node failures."""

from __future__ import annotations

import asyncio
import concurrent.futures
import re
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import aclosing
from functools import partial
from typing import Any

import grpc
import pytest

from raftctl.client import pickling
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls import blob_store
from raftctl.client.calls import core as call_core
from raftctl.client.calls import run_stream as connection
from raftctl.client.calls.futures import Future
from raftctl.client.calls.requests import encode_submission, new_request_id
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftctl.client.submission import Submission
from raftctl.client.sync_client import Client
from raftd import errors
from raftd.blobs.ref import FRAME_BYTES
from raftd.errors.futures import ClusterLost, TaskCancelled
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Purge
from raftd.services.scheduler import run_stream
from raftd.spec.file_names import RUNTIME_ENV_VARIABLE
from raftd.spec.limits import MAX_PAYLOAD_BYTES
from tests.raftctl.harness.clients import make_client, shorten_timeouts
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.raftctl.harness.functions import FunctionRunner
from tests.support.waiting import eventually, wait_until

DEADLINE_S = 20


def add(a: int, b: int) -> int:
    return a + b


def fail(message: str) -> None:
    raise ValueError(message)


def leave(kind: type[BaseException]) -> None:
    raise kind


class Unwelcome:
    """Can be pickled, but not unpickled."""

    def __reduce__(self) -> Any:
        return fail, ("not here",)


class Unpicklable:
    """Cannot be pickled at all."""

    def __reduce__(self) -> Any:
        raise TypeError("cannot be pickled")


@pytest.fixture
def client(cluster: ThreadedCluster, slots: FunctionRunner) -> Iterator[Client]:
    with Client(cluster.endpoints) as client:
        yield client


def test_a_call_returns_what_the_function_returns(client: Client) -> None:
    assert client.call(add, 2, b=3).result(DEADLINE_S) == 5


def test_a_lambda_is_sent_with_its_closure(client: Client) -> None:
    factor = 7
    assert client.gather(client.map(lambda x: x * factor, range(4)), timeout=DEADLINE_S) == [0, 7, 14, 21]


def test_all_calls_of_a_map_get_the_same_environment(
    cluster: ThreadedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def languages() -> Iterator[int]:
        for number in range(3):
            monkeypatch.setenv("LANG", f"language-{number}")
            yield number

    def keys(futures: list[Future[int]]) -> set[str]:
        client.gather(futures, timeout=DEADLINE_S)
        return {dict(cluster.spec(future.task_id or "").env)[RUNTIME_ENV_VARIABLE] for future in futures}

    assert len(keys(client.map(abs, languages()))) == 1
    assert len(keys([client.call(abs, number) for number in languages()])) == 3


def test_if_the_program_cannot_be_described_each_future_says_why(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: object) -> None:
        raise OSError("the disk is full")

    monkeypatch.setattr(RuntimeEnvPacker, "pack", refuse)
    for future in client.map(abs, range(2)):
        with pytest.raises(OSError, match="the disk is full"):
            future.result(DEADLINE_S)


def test_the_task_of_a_call_has_the_name_of_the_function(cluster: ThreadedCluster, client: Client) -> None:
    calls: list[Future[Any]] = [
        client.call(add, 1, 2),
        client.call(partial(partial(add, 1), 2)),
        client.call(lambda: None),
        client.call(divmod, 7, 2),
        client.with_options(name="mine").call(add, 1, 2),
    ]
    client.gather(calls, timeout=DEADLINE_S)
    names = [cluster.tasks[call.task_id or ""].name for call in calls]
    assert names == ["add", "add", "<lambda>", "divmod", "mine"]


def test_a_call_is_a_task_with_the_options_of_a_submission(cluster: ThreadedCluster, client: Client) -> None:
    careful = client.with_options(priority=5, retries=2).with_options(name="careful")
    future = careful.call(add, 1, 1)
    assert future.result(DEADLINE_S) == 2
    assert future.task_id is not None
    task = cluster.tasks[future.task_id]
    assert (task.kind, task.name, task.priority, task.retries) == ("python", "careful", 5, 2)
    assert list(task.args) == [f"{sys.version_info.major}.{sys.version_info.minor}"]


@pytest.mark.parametrize(
    "option",
    [
        {"retries": -1},
        {"priority": 3_000_000_000},
        {"name": "\udc80"},
    ],
    ids=lambda option: next(iter(option)),
)
def test_an_option_that_cannot_be_sent_is_refused_at_once(client: Client, option: dict[str, Any]) -> None:
    with pytest.raises(errors.InvalidRequest, match=min(option)):
        client.with_options(**option)


@pytest.mark.parametrize(("guess", "hint"), [("list_jobs", "jobs"), ("options", "with_options")])
def test_an_unknown_method_suggests_a_related_one(client: Client, guess: str, hint: str) -> None:
    with pytest.raises(AttributeError, match=f"try: {hint}$"):
        getattr(client, guess)


def test_a_call_can_depend_on_a_name(client: Client) -> None:
    first = client.submit(Submission("noop", name="first", delay=3600))
    future = client.with_options(after="first").call(add, 1, 2)
    assert [dependency.id for dependency in client.task(future).waiting_for] == [first.task_id]


def test_only_callables_can_be_called(client: Client) -> None:
    with pytest.raises(TypeError, match="not callable"):
        client.call(3)  # type: ignore[call-overload]  # invalid on purpose


def test_an_argument_of_a_wrong_type_is_refused_with_the_right_call(client: Client) -> None:
    untyped: Any = client
    mistakes: tuple[tuple[Callable[[], Any], str], ...] = (
        (lambda: untyped.submit("noop"), "try: submit(Submission('noop'))"),
        (lambda: untyped.submit("shell", "ls", "-l"), "try: submit(Submission('shell', ('ls', '-l')))"),
        (lambda: untyped.submit_many(["noop"]), "must be a list of Submission, but it contains str"),
        (lambda: untyped.submit(pow, 2, 3), "try: call(pow, 2, 3)"),
        (lambda: untyped.submit(Submission("noop"), 1), "submit requires one Submission"),
        (lambda: untyped.submit("ls -l"), "Submission('shell', ['sh', '-c', 'ls -l'])"),
        (lambda: untyped.submit(["ls"], cpus=2), "Submission('shell', ['ls'])"),
        (lambda: untyped.call("noop"), "try: Client().submit(Submission("),
    )
    for call, advice in mistakes:
        with pytest.raises(TypeError, match=re.escape(advice)):
            call()


def test_an_exception_comes_back_with_its_remote_traceback(client: Client) -> None:
    future = client.call(fail, "no good")
    with pytest.raises(ValueError, match="no good") as caught:
        future.result(DEADLINE_S)
    assert isinstance(caught.value.__cause__, pickling.RemoteTraceback)
    shown = "".join(traceback.format_exception(caught.value))
    assert "raise ValueError(message)" in shown
    assert "The above exception was the direct cause" in shown


def test_large_calls_and_large_results_travel_as_blobs(cluster: ThreadedCluster, client: Client) -> None:
    large = b"x" * (MAX_PAYLOAD_BYTES + 1)
    future = client.call(lambda data: data + b"!", large)
    assert future.result(DEADLINE_S) == large + b"!"
    assert future.task_id is not None
    assert len(cluster.spec(future.task_id).payload) < len(large)
    assert large in {cluster.blobs[digest] for digest in cluster.tasks[future.task_id].files.values()}


add_values: Callable[..., int] = add  # with this type, mypy also accepts futures as arguments
add_all: Callable[..., int] = sum


def test_a_future_as_an_argument_is_replaced_by_its_value(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    total = client.call(add_values, 1, 2)
    for _ in range(50):
        total = client.call(add_values, total, b=total)
    wait_until(lambda: cluster.tasks, DEADLINE_S, "the first call is there")
    assert len(cluster.tasks) == 1, "the others wait in the client"
    cluster.hold(held=False)
    assert total.result(DEADLINE_S) == 3 * 2**50


def test_a_future_of_a_thread_pool_can_be_an_argument(client: Client) -> None:
    with concurrent.futures.ThreadPoolExecutor() as threads:
        assert client.call(add_values, threads.submit(add, 1, 2), 3).result(DEADLINE_S) == 6


def test_a_call_fails_with_the_error_of_its_argument(client: Client) -> None:
    failed: Future[Any] = client.call(fail, "no value")
    for _ in range(1_000):  # more calls than Python can nest
        failed = client.call(add_values, failed, 1)
    with pytest.raises(ValueError, match="no value"):
        failed.result(DEADLINE_S)


def test_a_call_is_cancelled_with_its_argument(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    argument = client.call(add_values, 1, 2)
    dependent = client.call(add_values, argument, 1)
    assert argument.cancel()
    with pytest.raises(concurrent.futures.CancelledError):
        dependent.result(DEADLINE_S)
    assert dependent.cancelled()


def test_closing_fails_calls_that_wait_for_an_argument(cluster: ThreadedCluster) -> None:
    never: concurrent.futures.Future[int] = concurrent.futures.Future()
    with Client(cluster.endpoints) as client:
        dependents = [client.call(add_values, never, 1)]
        dependents.append(client.call(add_values, dependents[0], 1))
    for dependent in dependents:
        with pytest.raises(errors.ClientClosed):
            dependent.result(DEADLINE_S)


def test_a_future_inside_another_object_is_refused(client: Client) -> None:
    with pytest.raises(errors.InvalidArguments, match="cannot send a future") as caught:
        client.call(add_all, [client.call(add_values, 1, 2)]).result(DEADLINE_S)
    assert "future.result()" in caught.value.hint


def test_an_error_of_pickling_is_raised_by_the_future(client: Client) -> None:
    with pytest.raises(TypeError, match="cannot be pickled"):
        client.call(add, Unpicklable(), 1).result(DEADLINE_S)  # type: ignore[call-overload]  # invalid on purpose


def test_a_result_that_cannot_be_unpickled_is_a_typed_error(client: Client) -> None:
    future = client.call(Unwelcome)
    with pytest.raises(errors.DeserializationError, match="not here"):
        future.result(DEADLINE_S)


@pytest.mark.cluster(allow=())
def test_a_refusal_is_raised_by_the_future(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints) as client, pytest.raises(errors.UnknownKind):
        client.call(add, 1, 2).result(DEADLINE_S)


def test_a_task_that_ends_without_a_result_says_why(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    future = client.call(add, 1, 2)
    wait_until(lambda: future.task_id, DEADLINE_S, "it is accepted")
    cluster.end(str(future.task_id), pb.TASK_STATE_FAILED, None, reason="timed out")
    with pytest.raises(errors.TaskFailed, match="t1 failed: timed out"):
        future.result(DEADLINE_S)


def test_many_calls_share_few_submissions_and_one_watch(cluster: ThreadedCluster, client: Client) -> None:
    futures = client.map(add, range(100), range(100))
    assert client.gather(futures, timeout=DEADLINE_S) == [2 * n for n in range(100)]
    assert len(cluster.batches) < 50, "calls that wait for the connection share a request"
    assert cluster.run_stream_count() == 1
    assert cluster.rpc_count("GetTask") == 0, "nothing is polled"


def test_max_in_flight_limits_the_calls_in_the_cluster(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    cluster.hold()
    with Client(cluster.endpoints, max_in_flight=3) as client:
        futures = client.map(add, range(8), range(8))
        wait_until(lambda: len(cluster.tasks) == 3, DEADLINE_S, "three are sent")
        cluster.hold(held=False)
        assert client.gather(futures, timeout=DEADLINE_S) == [2 * n for n in range(8)]


def test_the_age_of_a_call_counts_from_when_it_is_sent(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    """The cluster refuses request ids that are too old, and a call may wait in the client for hours."""
    cluster.hold()
    with Client(cluster.endpoints, max_in_flight=1) as client:
        first, second = client.map(add, range(2), range(2))
        wait_until(lambda: first.task_id, DEADLINE_S, "the first is accepted")
        made_by_now, _, _ = new_request_id().partition("-")
        cluster.hold(held=False)
        assert second.result(DEADLINE_S) == 2
    assert cluster.tasks["t2"].request_id >= made_by_now


# --- waiting ---------------------------------------------------------------------------------------------------------


def test_as_completed_gives_each_future_as_it_ends(client: Client) -> None:
    futures = client.map(add, range(20), range(20))
    assert sorted(future.result() for future in client.as_completed(futures)) == [2 * n for n in range(20)]


def test_concurrent_futures_wait_accepts_these_futures(client: Client) -> None:
    futures = client.map(add, range(5), range(5))
    done, not_done = concurrent.futures.wait(futures, DEADLINE_S)
    assert done == set(futures)
    assert not not_done
    assert set(concurrent.futures.as_completed(futures, DEADLINE_S)) == set(futures)


def test_waiting_for_calls_times_out(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    futures = client.map(add, range(3), range(3))
    with pytest.raises(errors.WaitTimedOut, match="3 of 3 calls"):
        client.gather(futures, timeout=0.05)
    with pytest.raises(errors.WaitTimedOut):
        list(client.as_completed(futures, timeout=0.05))
    cluster.hold(held=False)
    assert client.gather(futures, timeout=DEADLINE_S) == [0, 2, 4]


def test_gather_raises_at_once_or_collects_what_was_raised(client: Client) -> None:
    futures: list[Future[Any]] = [client.call(add, 1, 1), client.call(fail, "a"), client.call(add, 2, 2)]
    collected = client.gather(futures, return_exceptions=True, timeout=DEADLINE_S)
    assert [collected[0], str(collected[1]), collected[2]] == [2, "a", 4]
    with pytest.raises(ValueError, match="a"):
        client.gather(futures)


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
def test_a_call_that_raises_system_exit_does_not_stop_the_client(
    client: Client, kind: type[BaseException]
) -> None:
    with pytest.raises(kind):
        client.gather([client.call(leave, kind)], timeout=DEADLINE_S)
    assert client.call(add, 1, 2).result(DEADLINE_S) == 3


async def test_a_call_that_raises_stop_iteration_can_be_awaited(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    async with make_client(cluster) as client:
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(RuntimeError, match="StopIteration"):
                await client.call(next, iter(()))


async def test_cancelling_the_await_cancels_the_call(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    cluster.hold()
    async with make_client(cluster) as client:
        future = client.call(add, 1, 2)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await future
        assert future.cancelled()
        with pytest.raises(asyncio.CancelledError):
            await future


async def test_a_future_can_be_awaited(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    async with make_client(cluster) as client:
        assert await client.call(add, 1, 2) == 3
        futures = client.map(add, range(5), range(5))
        assert await client.gather(futures) == [0, 2, 4, 6, 8]
        async with aclosing(client.as_completed(client.map(add, range(5), range(5)))) as finished:
            assert sorted([future.result() async for future in finished]) == [0, 2, 4, 6, 8]
        with pytest.raises(ValueError, match="no"):
            await client.call(fail, "no")


async def test_waiting_on_the_loop_that_receives_the_result_is_refused(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    async with make_client(cluster) as client:
        future = client.call(add, 1, 2)
        with pytest.raises(RuntimeError, match="await the future"):
            future.result()
        assert await future == 3
        assert future.result() == 3


def test_a_callback_can_use_the_client(client: Client) -> None:
    found: list[int] = []
    called = threading.Event()

    def ask(future: concurrent.futures.Future[int]) -> None:
        found.append(client.status().succeeded)
        called.set()

    client.call(add, 1, 2).add_done_callback(ask)
    assert called.wait(DEADLINE_S)
    assert found == [1]


def test_a_callback_that_raises_system_exit_stops_nothing(client: Client) -> None:
    def leave(future: concurrent.futures.Future[int]) -> None:
        raise SystemExit

    client.call(add, 1, 2).add_done_callback(leave)
    assert client.call(add, 3, 4).result(DEADLINE_S) == 7
    assert client.call(add, 5, 6).result(DEADLINE_S) == 11


def test_only_the_future_keeps_a_result_in_memory(client: Client) -> None:
    future = client.call(frozenset, "abc")
    kept = weakref.ref(future.result(DEADLINE_S))
    assert kept() is not None, "the future keeps it"
    del future
    wait_until(lambda: kept() is None, DEADLINE_S, "the result is released")


# --- cancelling ------------------------------------------------------------------------------------------------------


def test_a_pending_call_is_cancelled_at_once_and_on_the_cluster(
    cluster: ThreadedCluster, client: Client
) -> None:
    cluster.hold()
    future = client.call(add, 1, 2)
    wait_until(lambda: future.task_id, DEADLINE_S, "it is accepted")
    assert future.cancel()
    assert future.cancelled()
    done, _ = concurrent.futures.wait([future], DEADLINE_S)
    assert done == {future}
    wait_until(
        lambda: cluster.tasks["t1"].state == pb.TASK_STATE_CANCELLED, DEADLINE_S, "its task is cancelled"
    )


def test_a_call_that_is_being_sent_is_cancelled_when_it_is_accepted(
    cluster: ThreadedCluster, client: Client
) -> None:
    cluster.hold()
    cluster.fail_rpcs("Submit", Failure("no_leader"))
    future = client.call(add, 1, 2)
    wait_until(lambda: cluster.rpc_count("Submit"), DEADLINE_S, "it is being sent")
    assert future.cancel()
    cluster.fail_rpcs("Submit", None)
    wait_until(
        lambda: [task.state for task in cluster.tasks.values()] == [pb.TASK_STATE_CANCELLED],
        DEADLINE_S,
        "its task is cancelled",
    )


def test_closing_waits_for_what_was_cancelled_while_it_was_being_sent(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    cluster.hold()
    lost = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.fail_rpcs("Submit", lost)
    with Client(cluster.endpoints) as client:
        future = client.call(add, 1, 2)
        wait_until(lambda: cluster.tasks, DEADLINE_S, "it is accepted, but the client does not know that yet")
        assert future.cancel()
        cluster.fail_rpcs("Submit", None)
    assert cluster.tasks["t1"].state == pb.TASK_STATE_CANCELLED


def test_a_call_that_is_cancelled_before_its_turn_is_never_sent(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    cluster.hold()
    with Client(cluster.endpoints, max_in_flight=1) as client:
        first, second, third = client.map(add, range(3), range(3))
        wait_until(lambda: first.task_id, DEADLINE_S, "the first is accepted")
        assert second.cancel()
        cluster.hold(held=False)
        assert third.result(DEADLINE_S) == 4
    assert len(cluster.tasks) == 2


def test_a_call_that_runs_is_cancelled_only_by_the_client(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    future = client.call(add, 1, 2)
    wait_until(lambda: future.task_id, DEADLINE_S, "it is accepted")
    cluster.start("t1")
    wait_until(future.running, DEADLINE_S, "it runs")
    assert not future.cancel()
    assert [one.id for one in client.cancel(future)] == ["t1"]
    with pytest.raises(concurrent.futures.CancelledError) as caught:
        future.result(DEADLINE_S)
    assert isinstance(caught.value, TaskCancelled)


def test_a_pending_call_that_is_cancelled_elsewhere_ends(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    future = client.call(add, 1, 2)
    wait_until(lambda: future.task_id, DEADLINE_S, "it is accepted")
    client.cancel("t1")
    with pytest.raises(concurrent.futures.CancelledError):
        future.result(DEADLINE_S)
    assert future.cancelled()


def test_cancelling_takes_ids_and_futures_side_by_side(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    cluster.fail_rpcs("Run", Failure("no_leader"))  # so that the next call stays unsent until it is cancelled
    unsent = client.call(add, 1, 2)
    one, two = client.cancel(unsent, "t9", missing_ok=True)
    assert (one.id, str(one.state), one.count) == ("", "cancelled", 1)
    assert isinstance(two.error, errors.TaskNotFound)
    assert unsent.cancelled()


# --- failures of nodes -----------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_calls_outlive_the_node_that_is_watched(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    futures = client.map(add, range(10), range(10))
    wait_until(
        lambda: len(cluster.tasks) == 10 and cluster.run_stream_count() == 1, DEADLINE_S, "all are sent"
    )
    cluster.lead("n2")
    cluster.stop("n1")
    cluster.hold(held=False)
    assert client.gather(futures, timeout=DEADLINE_S) == [2 * n for n in range(10)]


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_results_that_one_node_did_not_send_come_from_the_next(
    cluster: ThreadedCluster, client: Client
) -> None:
    cluster.hold()
    futures = client.map(add, range(5), range(5))
    wait_until(lambda: all(future.task_id for future in futures), DEADLINE_S, "all are accepted")
    cluster.nodes["n1"].hangs.add("Run")
    cluster.hold(held=False)
    wait_until(
        lambda: all(task.state == pb.TASK_STATE_SUCCEEDED for task in cluster.tasks.values()),
        DEADLINE_S,
        "all have ended before the client watches them",
    )
    cluster.lead("n2")
    assert client.gather(futures, timeout=DEADLINE_S) == [2 * n for n in range(5)]


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_a_call_whose_acceptance_was_lost_is_found_by_its_request_id(
    cluster: ThreadedCluster, client: Client
) -> None:
    cluster.hold()
    first = client.call(add, 1, 1)
    wait_until(lambda: first.task_id, DEADLINE_S, "the first is accepted")
    cluster.nodes["n1"].hangs.add("Run")
    second = client.call(add, 2, 2)
    wait_until(lambda: len(cluster.tasks) == 2, DEADLINE_S, "the second is accepted")
    cluster.hold(held=False)
    cluster.lead("n2")
    assert client.gather([first, second], timeout=DEADLINE_S) == [2, 4]
    assert len(cluster.tasks) == 2


@pytest.mark.cluster(3)
def test_a_call_whose_record_was_deleted_fails(cluster: ThreadedCluster, client: Client) -> None:
    cluster.hold()
    future = client.call(add, 1, 1)
    wait_until(lambda: future.task_id, DEADLINE_S, "it is accepted")
    cluster.nodes["n1"].hangs.add("Run")
    cluster.end("t1")
    cluster.propose(Purge(task_ids=(1,)))
    cluster.lead("n2")
    cluster.stop("n1")
    with pytest.raises(errors.TaskNotFound, match="t1 was evicted"):
        future.result(DEADLINE_S)


def test_an_unknown_outcome_makes_no_second_task(cluster: ThreadedCluster, client: Client) -> None:
    lost = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.nodes["n1"].failures["Submit"] = [lost]
    assert client.call(add, 1, 2).result(DEADLINE_S) == 3
    assert len(cluster.tasks) == 1


def test_a_full_queue_is_waited_for(
    cluster: ThreadedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_core, "INITIAL_BACKOFF_S", 0.01)
    full = Failure("queue_full", status=grpc.StatusCode.RESOURCE_EXHAUSTED)
    cluster.nodes["n1"].failures["Submit"] = [full, full]
    assert client.call(add, 1, 2).result(DEADLINE_S) == 3


@pytest.mark.usefixtures("_short_timeouts")
def test_calls_outlive_an_outage_that_is_not_too_long(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    with Client(cluster.endpoints) as client:
        assert client.call(add, 1, 1).result(DEADLINE_S) == 2
        shorten_timeouts(client, unreachable_timeout_s=60)
        cluster.fail_rpcs("Submit", Failure("no_leader"))
        future = client.call(add, 1, 2)
        wait_until(
            lambda: cluster.rpc_count("Submit") > 5,
            DEADLINE_S,
            "it was tried for longer than one call may last",
        )
        cluster.fail_rpcs("Submit", None)
        assert future.result(DEADLINE_S) == 3


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.parametrize("sent", [True, False])
def test_futures_fail_if_no_node_answers_for_a_long_time(
    cluster: ThreadedCluster, slots: FunctionRunner, *, sent: bool
) -> None:
    with Client(cluster.endpoints) as client:
        cluster.hold()
        future = client.call(add, 1, 2)
        wait_until(lambda: future.task_id and cluster.run_stream_count(), DEADLINE_S, "it is accepted")
        shorten_timeouts(client, unreachable_timeout_s=0.5)
        cluster.stop(*cluster.nodes)
        if not sent:
            future = client.call(add, 1, 2)
        with pytest.raises(ClusterLost):
            future.result(DEADLINE_S)
        with pytest.raises(concurrent.futures.BrokenExecutor):
            client.call(add, 1, 2).result(DEADLINE_S)


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_futures_fail_if_the_nodes_die_one_by_one(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    """The client watches a task on a node that dies. It finds another node, which dies before the client connects."""
    with Client(cluster.endpoints) as client:
        cluster.hold()
        future = client.call(add, 1, 2)
        wait_until(lambda: future.task_id and cluster.run_stream_count(), DEADLINE_S, "it is accepted")
        cluster.fail_rpcs("Run", Failure("unavailable"))
        before = cluster.rpc_count("Run")
        cluster.stop("n1")
        wait_until(lambda: cluster.rpc_count("Run") > before, DEADLINE_S, "a node has answered")
        shorten_timeouts(client, unreachable_timeout_s=0.5)
        cluster.stop("n2", "n3")
        with pytest.raises(ClusterLost):
            future.result(DEADLINE_S)


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.cluster(3)
def test_a_client_returns_to_a_leader_that_has_failed_once(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It leaves a follower as soon as the leader answers, so it must not choose a follower again and again."""
    monkeypatch.setattr(run_stream, "PROGRESS_S", 600)  # the first answer would let it forget the failure
    leader = cluster.nodes["n1"]
    leader.failures["Run"] = [Failure("unavailable")]
    cluster.hold()
    with Client(cluster.endpoints) as client:
        client.call(add, 1, 2)
        wait_until(lambda: cluster.tasks and leader.open["Run"], DEADLINE_S, "it uses the leader")


def test_received_bytes_count_as_an_answer(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    """The transfer of a large result breaks off, and takes longer than `unreachable_timeout_s`.

    The call must not fail, because the node does answer.
    """
    node, size = cluster.nodes["n1"], 9 * FRAME_BYTES
    node.delays_s["BlobGet"] = 0.1
    node.failures["BlobGet"] = [Failure("unavailable", after_applying=True)]
    with Client(cluster.endpoints, timeout=0.8, unreachable_timeout=1.5) as client:
        assert client.call(bytes, size).result(DEADLINE_S) == bytes(size)


async def test_each_submission_keeps_its_own_timeout(cluster: ThreadedCluster) -> None:
    """All of them share one timer."""
    async with AsyncClient(cluster.endpoints) as client:
        cluster.nodes["n1"].hangs.add("Submit")
        message = encode_submission(Submission("noop"))
        long, middle, short = (
            asyncio.create_task(client._connection.driver.submit([message], timeout_s))
            for timeout_s in (3_600, 0.2, 0.05)
        )
        for task in (short, middle):
            with pytest.raises(errors.Unavailable):
                await asyncio.wait_for(task, DEADLINE_S)
        assert not long.done()
    assert isinstance((await long)[0], errors.ClientClosed)


def test_a_large_call_fails_when_the_disks_are_full(cluster: ThreadedCluster) -> None:
    """The call must fail soon, and say why."""
    cluster.fail_rpcs("BlobPut", Failure("disk_full", "the disk of n1 is full"))
    with Client(cluster.endpoints, timeout=10) as client:
        error = client.call(len, bytes(MAX_PAYLOAD_BYTES + 1)).exception(DEADLINE_S)
    assert isinstance(error, errors.DiskFull)


def test_few_blobs_are_sent_at_a_time(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    with Client(cluster.endpoints) as client:
        # The first call also stores a blob with the environment of this program. Do not count it below.
        client.call(len, b"").result(DEADLINE_S)
        count = cluster.rpc_count("BlobPut") + blob_store.MAX_CONCURRENT_TRANSFERS
        cluster.nodes["n1"].hangs.add("BlobPut")
        client.map(len, [bytes([n]) * (MAX_PAYLOAD_BYTES + 1) for n in range(20)])
        wait_until(lambda: cluster.rpc_count("BlobPut") >= count, DEADLINE_S, "the first are being sent")
        assert client.status().leader == "n1", "enough time for other transfers to start"
        assert cluster.rpc_count("BlobPut") == count


@pytest.mark.usefixtures("_short_timeouts")
@pytest.mark.parametrize("method", ["Run", "Submit"])
def test_calls_that_failed_are_not_sent_later(
    cluster: ThreadedCluster, slots: FunctionRunner, method: str
) -> None:
    with Client(cluster.endpoints, timeout=0.2, unreachable_timeout=0.5) as client:
        cluster.fail_rpcs(method, Failure("no_leader"))
        with pytest.raises(ClusterLost):
            client.gather(client.map(add, range(3), range(3)), timeout=DEADLINE_S)
        cluster.fail_rpcs(method, None)
        client._connection.driver._sender.timeout_s = client._connection.driver._unreachable_timeout_s = (
            DEADLINE_S
        )
        assert client.call(add, 1, 2).result(DEADLINE_S) == 3
        wait_until(
            lambda: not client._connection.driver.pending_count, DEADLINE_S, "no transfers are in progress"
        )
        assert len(cluster.tasks) == 1


def test_calls_fail_if_the_stream_is_refused(cluster: ThreadedCluster, client: Client) -> None:
    cluster.fail_rpcs("Run", Failure("unauthenticated", status=grpc.StatusCode.UNAUTHENTICATED))
    with pytest.raises(errors.Unauthenticated):
        client.call(add, 1, 2).result(DEADLINE_S)


def test_a_failed_call_is_not_sent_with_the_next_one(cluster: ThreadedCluster, client: Client) -> None:
    cluster.nodes["n1"].failures["Run"] = [Failure("error", status=grpc.StatusCode.INTERNAL)]
    with pytest.raises(errors.RaftdError, match="scripted"):
        client.call(add, 1, 2).result(DEADLINE_S)
    assert client.call(add, 3, 4).result(DEADLINE_S) == 7
    wait_until(
        lambda: not client._connection.driver.pending_count, DEADLINE_S, "no transfers are in progress"
    )
    assert len(cluster.tasks) == 1


def test_closing_fails_calls_that_have_not_ended(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    cluster.hold()
    with Client(cluster.endpoints) as client:
        future = client.call(add, 1, 2)
        wait_until(lambda: future.task_id, DEADLINE_S, "it is accepted")
    with pytest.raises(errors.ClientClosed, match="before t1 finished"):
        future.result(DEADLINE_S)
    assert cluster.tasks["t1"].state == pb.TASK_STATE_PENDING


def test_closing_during_an_upload_reports_that_the_call_may_not_run(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    cluster.nodes["n1"].hangs.add("BlobPut")
    with Client(cluster.endpoints) as client:
        future = client.call(len, bytes(2 * FRAME_BYTES))
        wait_until(lambda: cluster.rpc_count("BlobPut"), DEADLINE_S, "its argument is being uploaded")
    assert not cluster.tasks
    assert not future.task_id
    with pytest.raises(errors.ClientClosed, match="may not run"):
        future.result(DEADLINE_S)


def test_closing_fails_calls_whose_results_are_being_downloaded(
    cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    cluster.nodes["n1"].hangs.add("BlobGet")
    with Client(cluster.endpoints) as client:
        future = client.call(bytes, 5 * FRAME_BYTES)
        wait_until(lambda: cluster.rpc_count("BlobGet"), DEADLINE_S, "its result is being fetched")
    with pytest.raises(errors.ClientClosed):
        future.result(DEADLINE_S)


@pytest.mark.parametrize("method", ["send", "on_response"])
async def test_bug_in_the_background_fails_pending_calls(
    cluster: ThreadedCluster, slots: FunctionRunner, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    async with make_client(cluster) as client, asyncio.timeout(DEADLINE_S):
        assert await client.call(add, 1, 2) == 3
        with monkeypatch.context() as patch:
            patch.setattr(call_core.CallCore, method, lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                await client.call(add, 1, 2)
        assert await client.call(add, 1, 2) == 3


async def test_health_warnings_resume_after_a_fatal_error(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("raftctl.client.calls.wait_monitor.STALL_S", 0.01)
    async with make_client(cluster) as client:
        first = client.call(add, 1, 2)
        await eventually(lambda: first.task_id, DEADLINE_S, "the call is accepted")
        with monkeypatch.context() as patch:
            patch.setattr(call_core.CallCore, "send", lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                await client.call(add, 1, 2)
        cluster.nodes["n1"].override_response("Explain", code="input_unreadable", summary="injected outage")
        client.call(add, 1, 2)
        await eventually(lambda: "injected outage" in caplog.text, DEADLINE_S, "the client warns")


async def test_an_idle_stream_is_closed(
    cluster: ThreadedCluster, slots: FunctionRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "IDLE_TIMEOUT_S", 0.05)
    async with make_client(cluster) as client:
        assert await client.call(add, 1, 2) == 3
        await eventually(lambda: cluster.run_stream_count() == 0, DEADLINE_S, "it is closed")
        assert await client.call(add, 1, 2) == 3


async def test_without_calls_there_is_no_thread_for_futures(cluster: ThreadedCluster) -> None:
    before = set(threading.enumerate())  # a thread of an earlier test may still be ending
    async with make_client(cluster) as client:
        await client.status()
        names = {thread.name for thread in set(threading.enumerate()) - before}
        assert not names & {"raftctl-futures", "raftctl-callbacks"}
