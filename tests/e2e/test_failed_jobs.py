"""A failed background job ends its interpreter, and its traceback shows the source that ran.

The cluster has one slot, so consecutive jobs share an interpreter unless it is replaced. The programs make their own
assertions.
"""

import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.sdk_programs import DEADLINE_S, remote_environment

COMMON = """
import os, subprocess, sys
from pathlib import Path
from raftctl import Client

client = Client()

def run_job(*call):
    future = client.future(client.enqueue(*call))
    return future.exception() or future.result()

def cli(*argv):
    command = [sys.executable, "-m", "raftctl", *argv]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout

def edit(file):
    Path(file).write_text(Path(file).read_text().replace("/ 0", "/ 1"))
"""


@pytest.fixture(scope="module")
def one_slot() -> Iterator[ProcessCluster]:
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.up(1, "--slots", "1")
        yield cluster


def run(cluster: ProcessCluster, directory: Path, program: str, *, is_remote: bool = False) -> None:
    (directory / "main.py").write_text(COMMON + textwrap.dedent(program))
    result = subprocess.run(
        [sys.executable, "./main.py"],  # its code objects keep the dot in their file name
        cwd=directory,
        env=remote_environment(cluster, directory) if is_remote else cluster.environment,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr


def test_next_job_does_not_commit_a_failed_transaction(one_slot: ProcessCluster, tmp_path: Path) -> None:
    program = """
        import sqlite3

        def insert(value):
            database = vars(sys).setdefault("database", sqlite3.connect("data"))
            database.execute("create table if not exists numbers (value)")
            database.execute("insert into numbers values (?)", [value])
            assert value > 0
            database.commit()
            return database.execute("select * from numbers").fetchall()

        call_pid = client.call(os.getpid).result()
        assert type(run_job(insert, -1)) is AssertionError
        assert run_job(insert, 1) == [(1,)]
        assert run_job(os.getpid) == run_job(os.getpid) != call_pid
        assert client.call(os.getpid).result() == call_pid
        assert run_job(os.getenv, "RAFTD_SINGLE_CALL") is None
    """
    run(one_slot, tmp_path, program)


@pytest.mark.parametrize("is_remote", [False, True])
def test_retry_shows_the_submitted_source(one_slot: ProcessCluster, tmp_path: Path, is_remote: bool) -> None:
    (tmp_path / "jobs.py").write_text("def divide():\n    return 1 / 0\n")
    program = """
        import jobs

        def divide():
            try:
                jobs.divide()
            finally:
                2 / 0

        run_job(divide)
        edit("jobs.py")
        edit("main.py")
        assert "note:" in cli("retry", "last")
        for text in str(client.future("last").exception().__cause__), cli("logs", "last"):
            assert text.count("1 / 0") == text.count("2 / 0") == 1, text
    """
    run(one_slot, tmp_path, program, is_remote=is_remote)


def test_closure_from_an_edited_module_shows_its_submitted_source(
    one_slot: ProcessCluster, tmp_path: Path
) -> None:
    (tmp_path / "jobs.py").write_text("def make_job(number):\n    return lambda: number / 0\n")
    program = """
        import jobs
        run_job(int)
        edit("jobs.py")
        assert "number / 0" in str(run_job(jobs.make_job(1)).__cause__)
    """
    run(one_slot, tmp_path, program)


def test_earlier_call_that_finishes_later_is_not_last(one_slot: ProcessCluster, tmp_path: Path) -> None:
    program = """
        earlier = client.with_options(delay="1h").call(int)
        while earlier.task_id is None:  # a later call's result can overtake its acceptance
            client.call(int).result()
        job = client.enqueue(int)
        client.cancel(earlier.task_id)
        client.gather([earlier], return_exceptions=True)
        client.close()
        assert Client().task("last").task_id == job.task_id
    """
    run(one_slot, tmp_path, program)


def test_setup_hints_apply_to_jobs_and_reach_their_logs(one_slot: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "needs_setup.py").write_text("import sys\nsys.is_set_up\ndef work(): pass\n")
    program = """
        sys.is_set_up = True
        import needs_setup

        class AppRegistryNotReady(Exception):
            pass

        def query():
            raise AppRegistryNotReady

        for function, hint in (query, "django.setup()"), (needs_setup.work, "try:"):
            run_job(function)
            text = cli("logs", "last")
            assert hint in text and "RaftExecutor" not in text, text
    """
    run(one_slot, tmp_path, program)
