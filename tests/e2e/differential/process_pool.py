"""Compares a program under ``ProcessPoolExecutor`` and under ``RaftExecutor``."""

import textwrap
from pathlib import Path

from tests.e2e.differential.compare import PYTHON, ReferenceTool

COMMON = f"""
import atexit, multiprocessing, os, sys, threading
from concurrent.futures import *
from pathlib import Path
SPAWN = multiprocessing.get_context("spawn")
def until(name, predicate=os.path.exists):
    sys.path.append({str(Path(__file__).parents[3])!r})
    from tests.support.waiting import wait_until
    wait_until(lambda: predicate(name), 100, str(name))
def try_call(function, *args, **kwargs):
    try: return function(*args, **kwargs)
    except BaseException as error: return type(error).__name__
def print_and_delete_parts():
    paths = list(Path().glob("part-*"))
    print(sorted(word for path in paths for word in path.read_text().split()))
    for path in paths: path.unlink()
"""
POOL = ReferenceTool(
    PYTHON,
    reference_prelude=COMMON + "Executor = ProcessPoolExecutor",
    cluster_prelude=COMMON
    + "def Executor(*args, **kwargs):\n import raftctl\n return raftctl.RaftExecutor(*args, **kwargs)",
)


def with_main_guard(program: str) -> str:
    return textwrap.dedent(program) + '\nif __name__ == "__main__": main()'
