"""Identifying processes by pid and start time, and signalling only the right ones."""

import dataclasses
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftctl.discovery import process
from raftctl.discovery.process import ProcessState
from tests.support.waiting import wait_until

SLEEPER = (sys.executable, "-S", "-c", "import signal; signal.pause()")
MARKER = "RAFTCTL_TEST_MARK"


@pytest.fixture
def child() -> Iterator["subprocess.Popen[bytes]"]:
    child = subprocess.Popen(SLEEPER, env={**os.environ, MARKER: str(os.getpid())})
    yield child
    child.kill()
    child.wait()


@pytest.fixture
def identity(child: "subprocess.Popen[bytes]") -> process.ProcessIdentity:
    identity = process.identify(child.pid)
    assert identity is not None
    return identity


def test_state_is_running_then_frozen_then_gone(
    child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity
) -> None:
    assert process.get_state(identity) is ProcessState.RUNNING
    assert process.send_signal(identity, signal.SIGSTOP)

    wait_until(
        lambda: process.get_state(identity) is ProcessState.FROZEN, timeout_s=30, what="the child to freeze"
    )
    assert process.send_signal(identity, signal.SIGKILL)
    assert process.wait_for_exit([identity], timeout_s=30) == ()
    assert process.get_state(identity) is ProcessState.GONE


def test_zombie_is_not_alive(child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity) -> None:
    child.kill()
    wait_until(lambda: not process.is_alive(identity), timeout_s=30, what="the child to become a zombie")
    assert not process.send_signal(identity, signal.SIGTERM)


@contextmanager
def half_exited_process() -> Iterator[process.ProcessIdentity]:
    """Yield a process whose main thread has exited while another thread keeps running.

    A killed node is briefly in this state.
    """
    program = """
import ctypes, threading, time

threading.Thread(target=time.sleep, args=(600,)).start()
ctypes.CDLL(None).pthread_exit(None)
"""
    with subprocess.Popen([sys.executable, "-c", program]) as child:
        try:
            if process.LINUX:
                stat = Path(f"/proc/{child.pid}/stat")
                wait_until(lambda: ") Z " in stat.read_text(), timeout_s=20, what="the main thread to exit")
            identity = process.identify(child.pid)
            assert identity is not None
            yield identity
        finally:
            child.kill()


def test_process_is_alive_until_last_thread_exits() -> None:
    """A killed node holds its port until its last thread exits. ``raftctl kill`` must not return before that."""
    with half_exited_process() as identity:
        assert process.is_alive(identity)
        assert process.is_exiting(identity)
        assert process.send_signal(identity, signal.SIGKILL)
        assert process.wait_for_exit([identity], timeout_s=10) == ()
        assert not process.is_exiting(identity)


def test_running_or_frozen_process_is_not_exiting(identity: process.ProcessIdentity) -> None:
    assert not process.is_exiting(identity)
    assert process.send_signal(identity, signal.SIGSTOP)
    wait_until(
        lambda: process.get_state(identity) is ProcessState.FROZEN, timeout_s=20, what="the child to freeze"
    )
    assert not process.is_exiting(identity)


def test_reused_pid_is_not_signalled(
    child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity
) -> None:
    stale = dataclasses.replace(identity, started=identity.started + "1")
    assert process.get_state(stale) is ProcessState.GONE
    assert not process.send_signal(stale, signal.SIGKILL)
    assert process.is_alive(identity)


def test_start_time_identifies_process(identity: process.ProcessIdentity) -> None:
    assert process.identify(identity.pid) == identity
    parent = process.identify(os.getpid())
    assert parent is not None
    assert parent.started != identity.started


def test_ps_fallback_identifies_process(
    child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity, monkeypatch: pytest.MonkeyPatch
) -> None:
    """macOS has no /proc."""
    monkeypatch.setattr(process, "LINUX", False)
    ps_identity = process.identify(child.pid)
    assert ps_identity is not None
    assert process.get_state(ps_identity) is ProcessState.RUNNING

    stale = dataclasses.replace(ps_identity, started="Thu Jan 1 00:00:00 1970")
    assert process.get_state(stale) is ProcessState.GONE

    child.kill()
    child.wait()
    wait_until(lambda: process.identify(child.pid) is None, timeout_s=30, what="the cached state to expire")


def test_ps_result_is_cached_until_a_signal(
    child: "subprocess.Popen[bytes]", monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "LINUX", False)
    monkeypatch.setattr(process, "_PS_CACHE_S", float("inf"))
    identity = process.identify(child.pid)
    assert identity is not None

    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/no-ps")
        assert process.is_alive(identity)

    process.send_signal(identity, signal.SIGKILL)
    child.wait()
    assert not process.is_alive(identity)


def test_wait_for_exit_times_out(identity: process.ProcessIdentity) -> None:
    before = time.monotonic()
    assert process.wait_for_exit([identity], timeout_s=0.1) == (identity,)
    assert time.monotonic() - before >= 0.1


@pytest.mark.usefixtures("child")
def test_process_is_found_by_environment_marker(identity: process.ProcessIdentity) -> None:
    expected = (identity,) if process.LINUX else ()
    values = [str(os.getpid())]
    wait_until(
        lambda: process.find_by_marker(MARKER, values) == expected, timeout_s=30, what="the child to exec"
    )
    assert process.find_by_marker(MARKER, ["nobody"]) == ()


def test_unknown_boot_id_matches_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, a node that runs on another host would pass for one that has exited here."""
    monkeypatch.setattr(process, "_boot_id", lambda: "")
    for started in ("another-boot:100", ":100"):
        assert not process.is_from_current_boot(process.ProcessIdentity(1, started))
