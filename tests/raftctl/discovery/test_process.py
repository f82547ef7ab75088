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
MARK = "RAFTCTL_TEST_MARK"


@pytest.fixture
def child() -> Iterator["subprocess.Popen[bytes]"]:
    running = subprocess.Popen(SLEEPER, env={**os.environ, MARK: str(os.getpid())})
    yield running
    running.kill()
    running.wait()


@pytest.fixture
def identity(child: "subprocess.Popen[bytes]") -> process.ProcessIdentity:
    found = process.identify(child.pid)
    assert found is not None
    return found


def test_a_process_is_found_running_paused_and_gone(
    child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity
) -> None:
    assert process.get_state(identity) is ProcessState.RUNNING
    assert process.send_signal(identity, signal.SIGSTOP)
    wait_until(lambda: process.get_state(identity) is ProcessState.FROZEN, 30, "the child to be paused")
    assert process.send_signal(identity, signal.SIGKILL)
    assert process.wait_for_exit([identity], 5) == ()
    assert process.get_state(identity) is ProcessState.GONE


def test_a_zombie_is_gone(child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity) -> None:
    child.kill()
    wait_until(
        lambda: not process.is_alive(identity), 5, "the child to count as ended although it is a zombie"
    )
    assert not process.send_signal(identity, signal.SIGTERM)


@contextmanager
def half_exited_process() -> Iterator[process.ProcessIdentity]:
    """Yield a process whose main thread has exited while another thread keeps running.

    A killed node is briefly in this state.
    """
    main_thread_ends = (
        "import ctypes, threading, time\n"
        "threading.Thread(target=time.sleep, args=(600,)).start()\n"
        "ctypes.CDLL(None).pthread_exit(None)\n"
    )
    with subprocess.Popen([sys.executable, "-c", main_thread_ends]) as child:
        try:
            if process.LINUX:
                stat = Path(f"/proc/{child.pid}/stat")
                wait_until(lambda: ") Z " in stat.read_text(), 20, "the end of the main thread")
            found = process.identify(child.pid)
            assert found is not None
            yield found
        finally:
            child.kill()


def test_a_process_is_not_gone_before_its_last_thread_has_ended() -> None:
    """A killed node holds its port until its last thread has ended. ``raftctl kill`` must not return before that."""
    with half_exited_process() as found:
        assert process.is_alive(found)
        assert process.is_exiting(found)
        assert process.send_signal(found, signal.SIGKILL)
        assert process.wait_for_exit([found], 10) == ()
        assert not process.is_exiting(found)


def test_running_and_paused_processes_are_not_ending(identity: process.ProcessIdentity) -> None:
    assert not process.is_exiting(identity)
    assert process.send_signal(identity, signal.SIGSTOP)
    wait_until(lambda: process.get_state(identity) is ProcessState.FROZEN, 20, "the child to be paused")
    assert not process.is_exiting(identity)


def test_another_process_with_the_same_pid_is_not_signalled(
    child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity
) -> None:
    earlier = dataclasses.replace(identity, started=identity.started + "1")
    assert process.get_state(earlier) is ProcessState.GONE
    assert not process.send_signal(earlier, signal.SIGKILL)
    assert process.is_alive(identity)


def test_the_start_time_identifies_a_process(identity: process.ProcessIdentity) -> None:
    assert process.identify(identity.pid) == identity
    own = process.identify(os.getpid())
    assert own is not None
    assert own.started != identity.started


def test_ps_agrees_with_proc(
    child: "subprocess.Popen[bytes]", identity: process.ProcessIdentity, monkeypatch: pytest.MonkeyPatch
) -> None:
    """macOS needs ``ps``; this compares it with /proc."""
    monkeypatch.setattr(process, "LINUX", False)
    found = process.identify(child.pid)
    assert found is not None
    assert process.get_state(found) is ProcessState.RUNNING
    assert (
        process.get_state(dataclasses.replace(found, started="Thu Jan 1 00:00:00 1970")) is ProcessState.GONE
    )
    child.kill()
    child.wait()
    assert process.identify(child.pid) is None


def test_waiting_gives_up_when_its_time_is_over(identity: process.ProcessIdentity) -> None:
    before = time.monotonic()
    assert process.wait_for_exit([identity], 0.1) == (identity,)
    assert time.monotonic() - before >= 0.1


@pytest.mark.usefixtures("child")
def test_processes_are_found_by_their_environment(identity: process.ProcessIdentity) -> None:
    expected = (identity,) if process.LINUX else ()
    own = [str(os.getpid())]
    wait_until(
        lambda: process.find_by_marker(MARK, own) == expected, 5, "the child's new environment to be seen"
    )
    assert process.find_by_marker(MARK, ["nobody"]) == ()
