"""CPython's executor, future and pool tests, run against `RaftExecutor` and `Pool` on a real cluster.

Only ``scripts/nightly`` runs this file, because some distributions package ``test.test_concurrent_futures`` separately.
Inapplicable cases are listed below with a reason. All others must pass, including any that later Python versions add.
"""

from __future__ import annotations

import gc
import importlib
import logging
import sys
import threading
import unittest
import weakref
from collections.abc import Callable, Iterator
from functools import cache, partial
from types import ModuleType
from typing import Any

import pytest

from raftctl import Future, Pool, RaftExecutor
from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("cpython"), pytest.mark.requires(modules=["test.test_concurrent_futures"])]

PACKAGE = "test.test_concurrent_futures"

NOT_APPLICABLE = {
    "test_interpreter_shutdown": "its program looks for a task's output in its own output, but a cluster stores it "
    "with the task; tests/raftctl/api/test_executor.py tests the same with results",
    "test_submit_after_interpreter_shutdown": "as test_interpreter_shutdown",
    "test_cancel_futures": "expects one of 50 calls to start before an immediate shutdown, but a cluster may start "
    "it later; tests/raftctl/api/test_executor.py waits for the first call",
    "test_hang_gh83386": "as test_interpreter_shutdown, with shutdown(wait=False)",
}

NOT_APPLICABLE_TO_POOL = {
    "test_make_pool": "counts the pool's processes",
    "test_traceback": "expects multiprocessing's own class as the cause",
    "test_imap_handle_iterable_exception": "expects the input's error to discard the items of an incomplete chunk; "
    "tests/e2e/test_multiprocessing_pool.py tests the rest",
}


@cache
def cpython(module: str) -> ModuleType:
    """Import a CPython test module. The suite is a package since 3.12 and a single module before."""
    try:
        return importlib.import_module(f"{PACKAGE}.{module}")
    except ModuleNotFoundError as error:
        if error.name != f"{PACKAGE}.{module}":
            raise
        return importlib.import_module(PACKAGE)


@pytest.fixture(scope="module", autouse=True)
def _start_cluster() -> Iterator[None]:
    with new_home() as home, pytest.MonkeyPatch.context() as patch:
        cluster = ProcessCluster("cpython", home)
        cluster.run("cluster", "up", "-n", "3", "--slots", "2")
        patch.setenv("XDG_STATE_HOME", str(home))
        patch.setenv("RAFTCTL_CLUSTER", cluster.name)
        yield


class ThreadCleanupMixin:
    """Hides finished threads from CPython's thread leak check.

    gRPC keeps a reference to its last thread after it exits. The check would spend 10 s or more running the garbage
    collector while waiting for it.
    """

    def tearDown(self) -> None:
        dangling = vars(threading)["_dangling"]
        for thread in [thread for thread in dangling if not thread.is_alive()]:
            dangling.discard(thread)
        super().tearDown()  # type: ignore[misc]  # of unittest.TestCase


def make_test_case(name: str, *mixins: type, **members: Any) -> type[unittest.TestCase]:
    """Build a test case that runs the applicable tests of these CPython mixins with `RaftExecutor`."""
    util = cpython("util")
    excluded = {case: None for case in NOT_APPLICABLE if any(hasattr(mixin, case) for mixin in mixins)}
    members = {"executor_type": RaftExecutor, "__module__": __name__, **excluded, **members}
    return type(name, (*mixins, util.ExecutorMixin, ThreadCleanupMixin, util.BaseTestCase), members)


def _results_are_freed(self: Any) -> None:
    """Like CPython's test, but polls: the thread that delivered a result may still reference it."""
    for result in self.executor.map(cpython("executor").make_dummy_object, range(10)):
        reference = weakref.ref(result)
        del result
        wait_until(
            partial(_is_freed, reference), timeout_s=30, what="map does not keep a result that it has yielded"
        )


def _is_freed(reference: weakref.ref[Any]) -> bool:
    gc.collect()
    return reference() is None


class UsesRaftFutures(unittest.TestCase):
    """Substitutes this project's futures in CPython's future tests."""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        module = cpython("test_future")
        patch = pytest.MonkeyPatch()
        cls.addClassCleanup(patch.undo)
        futures = {
            name: convert_future(getattr(module, name)) for name in vars(module) if name.endswith("_FUTURE")
        }
        for name, future in futures.items():
            patch.setattr(module, name, future)
        patch.setattr(module, "Future", Future)
        patch.setattr(module, "create_future", create_future)

    def setUp(self) -> None:
        super().setUp()
        # Some cases check what logging writes to stderr. It writes there only if there are no log handlers.
        patch = pytest.MonkeyPatch()
        self.addCleanup(patch.undo)
        patch.setattr(logging.getLogger(), "handlers", [])


def create_future(
    state: str = "PENDING", exception: BaseException | None = None, result: Any = None
) -> Future[Any]:
    """Return a future in the given state."""
    future: Future[Any] = Future()
    future._state = state
    future._exception = exception
    future._result = result
    return future


def convert_future(future: Any) -> Future[Any]:
    """Convert a standard library future to an SDK future in the same state."""
    return create_future(future._state, future._exception, future._result)


def make_pool_test_case(name: str) -> type[unittest.TestCase]:
    """Build a test case that runs CPython's applicable pool tests with `Pool`."""
    tests = importlib.import_module("test._test_multiprocessing")._TestPool
    assert all(hasattr(tests, case) for case in NOT_APPLICABLE_TO_POOL)
    members = {
        "TYPE": "processes",
        "Pool": Pool,
        "_test_wrapped_exception": tests._test_wrapped_exception,  # bound to a class that nodes can import
        **dict.fromkeys(NOT_APPLICABLE_TO_POOL),
    }
    return type(name, (tests, unittest.TestCase), members)


# Factories, so that collecting this file does not import CPython's tests.
SUITES: dict[str, Callable[[str], type[unittest.TestCase]]] = {
    "executor": lambda name: make_test_case(
        name,
        cpython("executor").ExecutorTest,
        test_free_reference=_results_are_freed,
        test_map_chunksize=cpython("test_process_pool").ProcessPoolExecutorTest.test_map_chunksize,
    ),
    "shutdown": lambda name: make_test_case(name, cpython("test_shutdown").ExecutorShutdownTest),
    "wait": lambda name: make_test_case(name, cpython("test_wait").WaitTests),
    "as_completed": lambda name: make_test_case(name, cpython("test_as_completed").AsCompletedTests),
    # FailingInitializerMixin reads the pool's private state and log; see tests/e2e/test_process_pool_parity.py instead.
    "initializer": lambda name: make_test_case(name, cpython("test_init").InitializerMixin),
    "future": lambda name: type(name, (UsesRaftFutures, cpython("test_future").FutureTests), {}),
    "pool": make_pool_test_case,
}


@pytest.mark.parametrize("name", SUITES)
def test_cpython_suite_passes(name: str) -> None:
    suite = unittest.defaultTestLoader.loadTestsFromTestCase(SUITES[name](name))
    result = unittest.TextTestRunner(sys.stdout, verbosity=2).run(suite)
    assert result.testsRun > len(result.skipped)
    assert result.wasSuccessful()


def test_every_excluded_test_exists() -> None:
    shutdown = cpython("test_shutdown").ExecutorShutdownTest
    assert [case for case in NOT_APPLICABLE if not hasattr(shutdown, case)] == []
