"""Ctrl-C at awkward moments. Each case runs in a subprocess, because it replaces the signal handler."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path
from textwrap import dedent, indent

import pytest

from raftd.errors import ExitCode

PROGRAM = """
import asyncio, signal, time
from raftctl.cli import app, dispatch
from raftctl.cli.runner import capture_signals, run

now_s = 0.0
time.monotonic = lambda: now_s  # a busy machine must not change the time between two signals

def press(after_s=1.0):
    global now_s
    now_s += after_s
    signal.raise_signal(signal.SIGINT)

def command(arguments, asked):
{body}
    return 0

dispatch._invoke = command
app.main()
"""


def run_command(directory: Path, body: str, before: str = "") -> tuple[int, list[str]]:
    """Run a command implemented by `body`. Return its exit code and its output split into words."""
    program = before + PROGRAM.format(body=indent(dedent(body), "    "))
    ran = subprocess.run(
        [sys.executable, "-c", program],
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert not ran.stderr
    return ran.returncode, ran.stdout.split()


def test_an_import_is_completed_before_the_command_ends(tmp_path: Path) -> None:
    """The C code of protobuf crashes if KeyboardInterrupt is raised while it creates the class of a message."""
    (tmp_path / "outer.py").write_text("import inner; print('outer')")
    (tmp_path / "inner.py").write_text("from __main__ import press; press(); print('inner')")
    assert run_command(tmp_path, "import outer; print('too-far')") == (
        ExitCode.INTERRUPTED,
        ["inner", "outer"],
    )


def test_ctrl_c_right_before_the_command_begins_prints_no_traceback(tmp_path: Path) -> None:
    before = "from raftctl.cli import dispatch; dispatch.GlobalOptions = lambda arguments: press()"
    assert run_command(tmp_path, "print('too-far')", before) == (ExitCode.INTERRUPTED, [])


def test_ctrl_c_is_not_lost_if_the_import_fails(tmp_path: Path) -> None:
    (tmp_path / "optional.py").write_text("from __main__ import press; press(); raise ImportError")
    body = """
        try:
            import optional
        except ImportError:
            print("too-far")
    """
    assert run_command(tmp_path, body) == (ExitCode.INTERRUPTED, [])


def test_a_second_ctrl_c_ends_an_import_that_hangs(tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text("from __main__ import press; press(); press(); print('too-far')")
    body = """
        try:
            import slow
        finally:
            print("cleaned-up")
    """
    assert run_command(tmp_path, body) == (ExitCode.INTERRUPTED, ["cleaned-up"])


@pytest.mark.parametrize(
    ("after_s", "printed"), [(0.001, ["cancelled", "coroutine", "command"]), (1.0, ["cancelled"])]
)
def test_only_a_later_signal_interrupts_the_cleanup(
    after_s: float, printed: list[str], tmp_path: Path
) -> None:
    """An early one is a copy: the terminal also sends the signal to a wrapper script, which may pass it on."""
    body = f"""
        async def wait():
            try:
                press()
                await asyncio.Event().wait()
            finally:
                print("cancelled")
                press({after_s})
                print("coroutine")
        try:
            run(wait())
        finally:
            press({after_s})
            print("command")
    """
    assert run_command(tmp_path, body) == (ExitCode.INTERRUPTED, printed)


def test_the_event_loop_is_closed_before_the_command_ends(tmp_path: Path) -> None:
    body = """
        async def remaining():
            try:
                await asyncio.Event().wait()
            finally:
                press()
                print("closed")
        async def start():
            task = asyncio.create_task(remaining())
            await asyncio.sleep(0)
            return task
        run(start())
        print("too-far")
    """
    assert run_command(tmp_path, body) == (ExitCode.INTERRUPTED, ["closed"])


def test_ctrl_c_cancels_a_coroutine_that_has_stopped_collecting_signals(tmp_path: Path) -> None:
    body = """
        async def wait():
            with capture_signals() as signals:
                press()
                print(int(await signals.get()))
            press()
            print("not-inside-a-step")
            await asyncio.Event().wait()
        run(wait())
    """
    assert run_command(tmp_path, body) == (ExitCode.INTERRUPTED, [f"{signal.SIGINT:d}", "not-inside-a-step"])


def test_an_ignored_signal_stays_ignored(tmp_path: Path) -> None:
    """A shell ignores it for the commands that a script starts with &."""
    body = """
        async def wait():
            press()
            await asyncio.sleep(0)
        run(wait())
        press()
    """
    assert run_command(tmp_path, body, "import signal; signal.signal(signal.SIGINT, signal.SIG_IGN)") == (
        0,
        [],
    )
