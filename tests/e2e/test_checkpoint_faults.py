"""A checkpointing task survives faults on hosts that share no files. ``test_training.py`` repeats this with PyTorch."""

from pathlib import Path

import pytest

from tests.support.checkpoint_faults import run_through_faults, start_farm

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(600)]

CHAIN = """
import hashlib, signal, sys
from raftctl import checkpoint

state = checkpoint.restore() or {"step": 0, "hash": b""}
stopping = []
signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
while state["step"] < 1000:
    state = {"step": state["step"] + 1, "hash": hashlib.sha256(state["hash"]).digest()}
    is_last = bool(stopping)
    if is_last or state["step"] % 100 == 0:
        checkpoint.save(state)
    if is_last:
        sys.exit(1)
with open("hash", "wb") as file:
    file.write(state["hash"])
"""


def test_task_resumes_from_its_last_save_after_each_fault(tmp_path: Path) -> None:
    with start_farm(tmp_path) as farm:
        (farm.client.home / "chain.py").write_text(CHAIN)
        run_through_faults(farm, "chain.py", "hash", run_timeout="20s")
        farm.client.run("python chain.py && cmp hash resumed/hash")
