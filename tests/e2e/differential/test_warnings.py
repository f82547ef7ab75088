"""Warnings from calls, and other state that a forked pool inherits from its parent.

Each program runs with ``ProcessPoolExecutor`` as the reference, then with ``RaftExecutor``.
"""

import pytest

from tests.e2e.differential.compare import PYTHON, ReferenceTool
from tests.support.process_cluster import ProcessCluster

_COMMON = """
import concurrent.futures, multiprocessing, warnings

class CustomWarning(UserWarning):
    pass

def warn(text):
    warnings.warn(text, CustomWarning)
    return text

def pool():
    return Executor(2, multiprocessing.get_context("fork"))
"""
FORKED = ReferenceTool(
    PYTHON,
    reference_prelude=f"{_COMMON}Executor = concurrent.futures.ProcessPoolExecutor",
    cluster_prelude=f"{_COMMON}from raftctl import RaftExecutor as Executor",
)


def test_warning_is_shown_once_and_respects_caller_filters(cluster: ProcessCluster) -> None:
    program = """
        warnings.filterwarnings("ignore", "hidden", CustomWarning, "__main__")
        with pool() as executor:
            print(list(executor.map(warn, ["repeated", "hidden"] * 100 + ["last"])))
            # This resets Python's record of the warnings already shown. The repeat must still be suppressed.
            with warnings.catch_warnings():
                pass
            executor.submit(warn, "repeated").result()

        # As an error, the warning fails every call, not only the first.
        warnings.simplefilter("error", CustomWarning)
        with pool() as executor:
            print([type(executor.submit(warn, "repeated").exception()) is CustomWarning for _ in range(5)])
    """
    reference, actual = FORKED.run_both(cluster, program)
    assert reference.exit_code == 0
    assert actual == reference
    assert actual.stderr.count("CustomWarning: repeated") == 1
    assert actual.stderr.count("CustomWarning: last") == 1
    assert "CustomWarning: hidden" not in actual.stderr


@pytest.mark.nightly
def test_filters_and_memmaps_are_not_inherited(cluster: ProcessCluster) -> None:
    program = """
        import numpy as np
        out = np.memmap("out.bin", mode="w+", shape=1)
        warnings.simplefilter("error", ImportWarning)
        with pool() as executor:
            def work():
                out[0] = 1
                warnings.warn("raised", ImportWarning)
            print(executor.submit(work).exception(), out)
    """
    reference, actual = FORKED.run_both(cluster, program)
    # A forked worker raises the warning and writes to the caller's array. A node does neither.
    assert reference.stdout == "raised [1]\n"
    assert actual.stdout == "None [0]\n"
    assert "a copy of the memmap" in actual.stderr
