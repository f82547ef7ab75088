"""Ctrl-C in Python programs stops their running calls, which get their grace period.

Each program is appended to `PRELUDE` and interrupts itself: ``work`` prints "started", the client forwards that to
``sys.stdout``, and ``CtrlC`` responds with SIGINT. ``work`` hangs until the file "released" exists. If it is cancelled
gracefully, its SIGTERM handler creates the file "saved".
"""

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.process_cluster import ProcessCluster
from tests.support.waiting import wait_until

DEADLINE_S = 60

PRELUDE = """
import asyncio, os, signal, sys, threading
from pathlib import Path
from raftctl import AsyncClient, Client, LocalCluster, RaftExecutor

def save(*_):
    threading.Event().wait(0.5)  # cleanup work, which a kill without grace would cut short
    Path("saved").touch()
    sys.exit()

def work(hangs=True):
    if hangs:
        signal.signal(signal.SIGTERM, save)
        print("started", flush=True)
        wait_for("released")

def wait_for(name):
    while not Path(name).exists():
        threading.Event().wait(0.02)

class CtrlC:
    '''Interrupts the program once a call's output arrives, so that the client knows that the call is running.'''

    is_armed = threading.Event()

    def write(self, text):
        if "started" in text:
            threading.Thread(target=self.press, daemon=True).start()

    def press(self):
        self.is_armed.wait()
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    def flush(self):
        pass

signal.signal(signal.SIGINT, signal.default_int_handler)
sys.stdout = CtrlC()
CtrlC.is_armed.set()
"""

PROGRAMS = {
    "executor exit": """
        with RaftExecutor() as executor:
            executor.submit(work)
    """,
    "exit wait": "RaftExecutor().submit(work)",
    "unclosed client": "Client().call(work).result()",
    "exit from a handler": """
        future = RaftExecutor().submit(work)
        try:
            future.result()
        except KeyboardInterrupt:
            sys.exit()
    """,
    "return from a handler": """
        def main():
            client = Client()
            try:
                client.gather([client.call(work)])
            except KeyboardInterrupt:
                return

        main()
    """,
    "map in a notebook": """
        executor = RaftExecutor()
        # The program survives the interrupt, which must cancel the map but not this call.
        other = executor.submit(wait_for, "saved")
        try:
            list(executor.map(work, [True]))
        except KeyboardInterrupt:
            other.result()
    """,
    "map loop body": """
        # Delay the interrupt until the first chunk has finished and the loop body runs. The third item hangs.
        CtrlC.is_armed.clear()
        executor = RaftExecutor()
        try:
            for _ in executor.map(work, [False, False, True], chunksize=2, progress=True):
                CtrlC.is_armed.set()
                wait_for("released")
        except KeyboardInterrupt:
            wait_for("saved")
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    """,
    "async block": """
        async def main():
            async with AsyncClient() as client:
                await client.call(work)

        asyncio.run(main())
    """,
    "unclosed async client": """
        async def main():
            await AsyncClient().call(work)

        asyncio.run(main())
    """,
    "nested call": """
        def outer():
            with RaftExecutor() as executor:
                executor.submit(work).result()

        RaftExecutor().submit(outer).result()
    """,
    "nested call without a block": "Client().call(lambda: Client().call(work).result()).result()",
    "joblib": """
        import joblib, raftctl.joblib
        joblib.Parallel(backend="raft")([joblib.delayed(work)()])""",
    "local cluster": """
        with LocalCluster(1) as cluster, cluster.executor() as executor:
            executor.submit(work).result()
    """,
    "local cluster without an executor block": """
        with LocalCluster(1) as cluster:
            cluster.executor().submit(work).result()
    """,
}


def run_program(small_cluster: ProcessCluster, tmp_path: Path, source: str) -> None:
    (tmp_path / "program.py").write_text(PRELUDE + dedent(source))
    result = subprocess.run(
        [sys.executable, "program.py"],
        cwd=tmp_path,
        env={**small_cluster.environment, "RAFTCTL_CLUSTER": small_cluster.name},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode <= 0, result.stderr  # negative if the program died from the signal
    assert "try:" not in result.stderr  # the hint that follows an SDK error or warning


@pytest.mark.parametrize("case", PROGRAMS)
def test_ctrl_c_stops_running_call_gracefully(
    small_cluster: ProcessCluster, tmp_path: Path, case: str
) -> None:
    run_program(small_cluster, tmp_path, PROGRAMS[case])
    wait_until((tmp_path / "saved").exists, DEADLINE_S, "the call's SIGTERM handler finishes")


def test_calls_submitted_after_ctrl_c_finish(small_cluster: ProcessCluster, tmp_path: Path) -> None:
    """Neither a block that fails during the handler nor the program's exit may cancel the cleanup calls."""
    program = """
        def clean_up(name):
            threading.Event().wait(0.5)
            Path(name).touch()

        executor = RaftExecutor()
        try:
            executor.submit(work).result()
        except KeyboardInterrupt:
            try:
                with RaftExecutor() as second:
                    second.submit(clean_up, "cleaned")
                    raise ValueError
            except ValueError:
                executor.submit(clean_up, "released")
    """
    run_program(small_cluster, tmp_path, program)
    assert (tmp_path / "cleaned").exists()
    assert (tmp_path / "released").exists()
