"""The executor's use of the operating system: process table, wait statuses, environment and clock."""

import os
import signal
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftd.base.config import NodeConfig
from raftd.executor.config import ExecutorConfig
from raftd.slot.program.programs import ProgramRunner
from raftd.slot.system import killing, lease_clock, proc_table
from raftd.slot.system.children import ChildReaper
from raftd.slot.system.proc_table import descendants_in_order
from raftd.slot.system.resource_limits import status_reason
from raftd.spec.reason_messages import describe_reason


def test_descendants_and_children() -> None:
    table = {1: 0, 10: 1, 11: 10, 12: 11, 20: 1, 21: 20}  # pid -> parent pid
    assert proc_table.descendants((10,), table) == {11, 12}
    assert proc_table.children(1, table) == {10, 20}


def test_slot_signals_a_shell_before_its_child(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise ``trap save TERM; work & wait`` can exit without saving. A set would yield 16 before 15."""
    signalled: list[int] = []
    monkeypatch.setattr(proc_table, "process_table", lambda: {15: 1, 16: 15})
    monkeypatch.setattr(killing, "send_signal", lambda pids, _: signalled.extend(pids))
    children: Any = SimpleNamespace(task_roots=lambda _: {15})
    children.list_task_processes = partial(ChildReaper.list_task_processes, children)
    link: Any = None

    ProgramRunner(link, children)._signal_all(signal.SIGTERM)

    assert signalled == [15, 16]


def test_parents_are_listed_before_their_children() -> None:
    """Processes are killed in this order, so that none sees its child die. A child can have a lower id."""
    parent_by_pid = {1: 5, 5: 7, 7: 9, 3: 4}
    assert descendants_in_order(roots=[9], table=parent_by_pid) == [7, 5, 1]


def test_process_tables_of_ps_and_proc_agree() -> None:
    assert proc_table._table_from_ps()[os.getpid()] == os.getppid()
    assert proc_table.process_table()[os.getpid()] == os.getppid()


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        pytest.param(0, "", id="success"),
        pytest.param(3 << 8, "exit status 3", id="exit status in high byte"),
        pytest.param(15, "killed by signal 15 (SIGTERM)", id="signal"),
        pytest.param(11 | 128, "killed by signal 11 (SIGSEGV)", id="signal with core dump flag"),
    ],
)
def test_status_reason(status: int, expected: str) -> None:
    assert describe_reason(status_reason(status)) == expected


def test_tasks_do_not_inherit_raftd_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTD_TOKEN", "secret")
    monkeypatch.setenv("RAFTCTL_CLUSTER", "mine")
    monkeypatch.setenv("COLOUR", "green")
    env = ExecutorConfig(NodeConfig(tmp_path), store_id=2, name="n1").base_env()
    assert env["COLOUR"] == "green"
    assert not {"RAFTD_TOKEN", "RAFTCTL_CLUSTER"} & env.keys()


def test_lease_clock_includes_suspend_unless_excluded(monkeypatch: pytest.MonkeyPatch) -> None:
    awake_ms = 5_000
    asleep_ms = 3_600_000
    clocks = {time.CLOCK_MONOTONIC: awake_ms, time.CLOCK_BOOTTIME: awake_ms + asleep_ms}
    monkeypatch.setattr(time, "clock_gettime_ns", lambda number: clocks[number] * 1_000_000)
    # ``exclude_suspend`` changes this global. Patching it to itself restores it after the test.
    monkeypatch.setattr(lease_clock._Clock, "clock_id", lease_clock._Clock.clock_id)
    assert lease_clock.includes_suspend()
    assert lease_clock.boottime_ms() == awake_ms + asleep_ms

    lease_clock.exclude_suspend()
    assert not lease_clock.includes_suspend()
    assert lease_clock.boottime_ms() == awake_ms
