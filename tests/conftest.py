"""Fixtures and settings for all tests: no test uses the clusters or the settings of the user who runs it."""

import asyncio
import gc
import inspect
import os
import signal
import subprocess
import sys
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support import EFFORT, ROOT
from tests.support.browser import find_chromium
from tests.support.steady_loop import SteadyLoop
from tests.verification.budget.figures import BUDGET_PYTHON

# By default, pytest shows the operands of a failed assertion only in test modules and conftests.
pytest.register_assert_rewrite(
    "tests.raftd.backup.killed_cluster",
    "tests.raftd.scheduler.planning.leader",
    "tests.raftd.slot.assignments",
    "tests.raftd.slot.small_node",
    "tests.raftd.storage.stores",
    "tests.support.doc_examples",
    "tests.support.named_map",
    "tests.support.process_cluster",
    "tests.support.sdk_programs",
    "tests.support.terminal",
    "tests.verification.sim.shared_world",
)

# No deadlines, because a slow machine is not a failing test. In CI the examples are the same in every run;
# scripts/nightly tries new ones each time.
settings.register_profile(
    "project",
    max_examples=35 * EFFORT,
    deadline=None,
    derandomize="CI" in os.environ and EFFORT == 1,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("project")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell starts background jobs with SIGINT ignored, and child processes of the tests would inherit that. Tests
    # that send Ctrl-C to them would then fail.
    signal.signal(signal.SIGINT, signal.default_int_handler)

# With Python's default of 700, the collector looks at large test data again and again, such as the syntax trees of
# test_tidy.py.
gc.set_threshold(50_000)

EXIT_UNSUPPORTED = 77
"""Exit code if this machine can run none of the collected tests. ``scripts/nightly`` does not count it as a failure."""
_ALL_UNSUPPORTED = pytest.StashKey[bool]()

E2E_DIRECTORIES = {Path(__file__).parent / name for name in ("e2e", "external")}
E2E_TIMEOUT_S = 400
"""Limit for one test and the start of its cluster: some tests run twenty commands that may take seconds each.
"""
LONG_FILES = (
    "test_sdk",
    "test_runtime_env",
    "test_cluster_lifecycle",
    "test_workers",
    "test_tasks",
    "test_membership",
    "test_leases",
    "test_quorum",
    "test_tls",
    "test_dashboard",
    "test_workload",
    "test_other_users",
)
"""The files of tests/e2e that take longest, in this order.

They start first, because a long file that starts last would delay the end of the whole run.
"""


@cache
def impossible_marks() -> dict[str, str]:
    """Return the marks whose tests cannot run on this machine, each with a description for the user."""
    impossible = {}
    probe = "unshare --net --uts --mount --pid --fork --mount-proc ip link set lo up"
    if subprocess.run(["sh", "-c", probe], capture_output=True, check=False).returncode != 0:
        impossible["hosts"] = (
            "tests with several hosts, which need root and the program ip (package iproute2)"
        )
    if find_chromium() is None:
        impossible["browser"] = "tests of the web page, which need the browser Chromium (package chromium)"
    if sys.version_info[:2] != BUDGET_PYTHON and not (ROOT / ".git").exists():
        impossible["budget"] = "the bytecode budget, which needs a git clone on this Python version"
    return impossible


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say which tests cannot run on this machine."""
    for description in impossible_marks().values():
        terminalreporter.write_line(f"left out: {description}")


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Distinguish tests that cannot run on this machine from a selection that matches no tests."""
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.stash.get(
        _ALL_UNSUPPORTED, False
    ):
        session.exitstatus = EXIT_UNSUPPORTED


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    session: pytest.Session, items: list[pytest.Item]
) -> Generator[None, None, None]:
    """Add the marks `e2e` and `ci`, drop the tests that cannot run here, and put the long files first."""
    for item in items:
        if E2E_DIRECTORIES.intersection(item.path.parents):
            item.add_marker(pytest.mark.e2e)
            if item.get_closest_marker("timeout") is None:
                item.add_marker(pytest.mark.timeout(E2E_TIMEOUT_S))
        marks = {mark.name for mark in item.iter_markers()}
        # Real clusters cost the most time, so scripts/test runs only the chosen ones.
        if "e2e" in marks and not marks & {"main_path", "nightly"}:
            item.add_marker(pytest.mark.ci)
    yield  # pytest applies -k and -m
    supported = [item for item in items if not any(map(item.get_closest_marker, impossible_marks()))]
    session.stash[_ALL_UNSUPPORTED] = bool(items) and not supported
    items[:] = supported
    order = {name: place for place, name in enumerate(LONG_FILES)}
    items.sort(key=lambda item: order.get(item.path.stem, len(order)))


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run each ``async def`` test on a new event loop. Fixtures run outside of this loop.

    A test that hangs is cancelled shortly before its timeout. It then cleans up, and the report shows the line at which
    it has waited; pytest's own report would show only the event loop.
    """
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    arguments = {name: pyfuncitem.funcargs[name] for name in names}
    mark = pyfuncitem.get_closest_marker("timeout")
    timeout_s = float(mark.args[0] if mark else pyfuncitem.config.getini("timeout"))

    async def bounded() -> None:
        async with asyncio.timeout(0.95 * timeout_s):
            await pyfuncitem.obj(**arguments)

    is_steady = pyfuncitem.get_closest_marker("steady_time") is not None
    with asyncio.Runner(loop_factory=SteadyLoop if is_steady else None) as runner:
        runner.run(bounded())
    return True


def pytest_collection_finish() -> None:
    """Keep the garbage collector away from the collected tests.

    It needs 0.3 s to look at them. On a busy machine, that is longer than a command waits for a node in this process.
    """
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _no_user_state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("RAFTD_", "RAFTCTL_")):
                patch.delenv(name)
        # Tests must not depend on the width and the colours of the terminal in which they run.
        for name in ("COLUMNS", "LINES", "NO_COLOR", "FORCE_COLOR"):
            patch.delenv(name, raising=False)
        # Many containers set this variable. It would hide output that stays in a buffer on the machines of users.
        patch.delenv("PYTHONUNBUFFERED", raising=False)
        for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"):
            patch.setenv(name, str(home))
        yield
