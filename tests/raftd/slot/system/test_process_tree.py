"""A slot finds all of its task's processes, and reads no others except new ones."""

import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

import pytest

from raftd.slot.system import proc_table, process_tree
from raftd.slot.system.process_tree import FINAL_PROBE_POLLS, ProcessTree

SLOT, PROGRAM = 2_000, 2_001


class FakeProc:
    """A /proc with `bystanders` old processes, and the tree of a program that has just started.

    Attributes:
        read_pids: the processes that the last poll read.
    """

    def __init__(self, path: Path, bystanders: int = 40) -> None:
        self.path = path
        self.read_pids: set[int] = set()
        for pid in range(100, 100 + bystanders):
            self.write_stat(pid, parent=1)
        self.fork(PROGRAM, parent=SLOT)
        self._tree = ProcessTree(PROGRAM, self._find_roots, path)

    def _find_roots(self, parents: Mapping[int, int]) -> set[int]:
        self.read_pids = set(parents)
        return proc_table.children(SLOT, parents)

    def write_stat(self, pid: int, parent: int) -> None:
        (self.path / str(pid)).mkdir(exist_ok=True)
        (self.path / f"{pid}/stat").write_text(f"{pid} (a) b) S {parent}" + " 0" * 48)

    def allocate(self, pid: int) -> None:
        (self.path / "loadavg").write_text(f"0.00 0.00 0.00 1/40 {pid}\n")

    def fork(self, pid: int, parent: int) -> None:
        self.allocate(pid)
        self.write_stat(pid, parent)

    def poll(self, times: int = 1) -> set[int]:
        return [set(self._tree.poll()) for _ in range(times)][-1]


@pytest.fixture
def proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeProc:
    monkeypatch.setattr(process_tree, "MAX_POLL_GAP_S", float("inf"))  # the machine may be busy
    return FakeProc(tmp_path)


@pytest.mark.parametrize("new_pid", [PROGRAM + 1, PROGRAM + 500], ids=["few forks", "many forks"])
def test_only_members_and_new_processes_are_read(proc: FakeProc, new_pid: int) -> None:
    assert proc.poll() == proc.read_pids == {PROGRAM}

    proc.fork(new_pid, parent=1)
    assert proc.poll() == {PROGRAM}
    assert proc.read_pids == {PROGRAM, new_pid}

    proc.poll(FINAL_PROBE_POLLS)
    assert proc.read_pids == {PROGRAM}


@pytest.mark.parametrize(
    "pid", [PROGRAM + 2, PROGRAM + 500, 50], ids=["few forks", "many forks", "wraparound"]
)
@pytest.mark.parametrize("parent", [PROGRAM, SLOT], ids=["child", "daemon"])
def test_new_process_is_found_by_the_next_poll(proc: FakeProc, pid: int, parent: int) -> None:
    proc.poll()
    proc.fork(pid, parent)
    assert proc.poll() == {PROGRAM, pid}
    assert proc.poll(2 * FINAL_PROBE_POLLS) == proc.read_pids == {PROGRAM, pid}


@pytest.mark.parametrize(("stalled_polls", "later_polls"), [(1, 1), (5, FINAL_PROBE_POLLS)])
def test_stalled_fork_is_found(proc: FakeProc, stalled_polls: int, later_polls: int) -> None:
    proc.allocate(PROGRAM + 1)
    proc.poll(stalled_polls)
    proc.write_stat(PROGRAM + 1, parent=PROGRAM)
    assert proc.poll(later_polls) == {PROGRAM, PROGRAM + 1}


@pytest.mark.parametrize("loadavg", ["0.00 0.00 0.00 0/0 0\n", ""])
def test_everything_is_scanned_if_the_last_pid_is_unknown(proc: FakeProc, loadavg: str) -> None:
    (proc.path / "loadavg").write_text(loadavg)
    proc.poll(3)
    proc.write_stat(PROGRAM + 1, parent=PROGRAM)
    assert proc.poll() == {PROGRAM, PROGRAM + 1}


def test_everything_is_scanned_after_a_long_gap(proc: FakeProc, monkeypatch: pytest.MonkeyPatch) -> None:
    proc.write_stat(50, parent=PROGRAM)  # the pids have come full circle
    monkeypatch.setattr(process_tree, "MAX_POLL_GAP_S", 0)
    assert proc.poll() == {PROGRAM, 50}


def test_member_is_found_again_after_a_read_error(proc: FakeProc) -> None:
    stat = proc.path / f"{PROGRAM}/stat"
    stat.unlink()
    stat.mkdir()
    assert not proc.poll()

    stat.rmdir()
    proc.write_stat(PROGRAM, parent=SLOT)
    assert proc.poll() == {PROGRAM}


@pytest.mark.requires(files=["/proc/loadavg"])
def test_threads_are_not_processes() -> None:
    """A thread's id resolves in /proc too, with its process's parent and memory."""
    done = threading.Event()
    thread = threading.Thread(target=done.wait)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        tree = ProcessTree(child.pid, set)  # every process that it reads is a member
        thread.start()
        try:
            pids = tree.poll().keys()
        finally:
            done.set()
            thread.join()
    assert child.pid in pids
    assert thread.native_id not in pids


POLL_LEFTOVER = """
import os, subprocess
from raftd.slot.system import proc_table
from raftd.slot.system.children import ChildReaper

scans, child_pids = [], proc_table.child_pids
proc_table.child_pids = lambda: scans.append(None) or child_pids()
reaper = ChildReaper(os.getppid())
with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
    assert all(reaper.has_task_processes() for _ in range(10))
    print(len(scans))
assert not reaper.has_task_processes()
"""


def test_waiting_for_a_leftover_takes_one_scan() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", POLL_LEFTOVER])) == 1
