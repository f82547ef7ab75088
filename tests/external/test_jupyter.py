"""The SDK in real Jupyter kernels. Only ``scripts/nightly`` runs this file, because it installs Jupyter."""

from typing import Any

import pytest

from tests.support.jupyter import kernel
from tests.support.named_map import COLLECT_PROGRAM, SUBMIT_PROGRAM, wait_for_gate
from tests.support.process_cluster import ClusterFactory
from tests.support.sdk_programs import DEADLINE_S
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("jupyter"), pytest.mark.requires(modules=["ipykernel"])]


def test_new_kernel_collects_results_after_failover(make_cluster: ClusterFactory) -> None:
    """The first kernel exits halfway through a named map of 20 calls. The second unblocks and gathers the rest."""
    cluster = make_cluster(size=3, default_timers=True)
    with kernel(cluster) as first:
        first.execute(SUBMIT_PROGRAM)
        wait_for_gate(cluster)
    cluster.run("kill", cluster.leader())

    messages: list[Any] = []
    with kernel(cluster) as second:
        reply = second.execute_interactive(COLLECT_PROGRAM, timeout=DEADLINE_S, output_hook=messages.append)
    assert reply["content"]["status"] == "ok", reply["content"]
    assert "20/20, 0 running, 0 failed" in str(messages)


def test_output_appears_in_the_submitting_cell(make_cluster: ClusterFactory) -> None:
    first_cell = """
import raftctl
executor = raftctl.RaftExecutor()
executor.submit(print, "a").result()
"""
    second_cell = "results = list(executor.map(print, 'b' * 200, progress=True))"

    with kernel(make_cluster(size=1)) as notebook:
        for cell, expected in ((first_cell, "a\n"), (second_cell, "b\n" * 200)):
            messages: list[Any] = []
            notebook.execute_interactive(cell, timeout=DEADLINE_S, output_hook=messages.append)
            assert "".join(message["content"].get("text", "") for message in messages) == expected


INTERRUPTED_CELL = """
import pathlib, raftctl, threading

def block(name):
    pathlib.Path(f"{name}.started").touch()
    try:
        while not pathlib.Path("released").exists():
            threading.Event().wait(0.02)
    finally:
        pathlib.Path(f"{name}.finished").touch()
    return name

executor = raftctl.RaftExecutor()
future = executor.submit(block, "call")
list(executor.map(block, ["map"]))
"""


def test_interrupt_cancels_map_but_not_futures(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(size=2)
    with kernel(cluster) as notebook:
        notebook.execute(INTERRUPTED_CELL, stop_on_error=False)
        wait_until(lambda: len(list(cluster.home.glob("*.started"))) == 2, DEADLINE_S, "both calls to start")

        notebook.parent.interrupt_kernel()
        wait_until((cluster.home / "map.finished").exists, DEADLINE_S, "the map to be cancelled")

        (cluster.home / "released").touch()
        reply = notebook.execute_interactive("assert future.result() == 'call'", timeout=DEADLINE_S)
    assert reply["content"]["status"] == "ok", reply["content"]


def test_notebook_keeps_its_process_until_an_imported_object_changes(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(1, "--slots=1")
    (cluster.home / "config.py").write_text("CFG = {'rate': 1}\ndef rate(): return CFG['rate']")
    cells = [
        "import os, raftctl; from config import CFG, rate; executor = raftctl.RaftExecutor()",
        "def call(function): return executor.submit(function).result()",
        "pid = call(os.getpid); MODEL = None",
        "def score(): global MODEL; MODEL = MODEL or name; return MODEL * CFG['rate']",
        *(f"name = {name!r}; assert call(score) == name; CFG" for name in "abcde"),
        "import json\ndef score(): return json.dumps(MODEL)",
        "assert (call(score), call(os.getpid)) == ('null', pid)",
        "del json; CFG['rate'] = 2; assert call(rate) == 2 and call(os.getpid) != pid",
    ]
    messages: list[Any] = []
    with kernel(cluster) as notebook:
        for cell in cells:
            reply = notebook.execute_interactive(cell, timeout=DEADLINE_S, output_hook=messages.append)
            assert reply["content"]["status"] == "ok", reply["content"]
    assert not [message for message in messages if message["msg_type"] == "stream"]
