"""Functions that use PyTorch. Only ``scripts/nightly`` runs this file, because PyTorch is large."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftctl import RaftExecutor
from tests.support.process_cluster import ProcessCluster

pytestmark = [pytest.mark.check("libraries"), pytest.mark.requires(modules=["torch"])]


def train(seed: int) -> tuple[list[int], int]:
    """Train a small model with two data loader processes. Return its shape and the thread count."""
    import torch  # type: ignore[import-not-found]  # only scripts/nightly installs it

    torch.manual_seed(seed)
    model = torch.nn.Linear(10, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    data: Any = torch.utils.data.TensorDataset(torch.randn(64, 10), torch.randn(64, 1))
    for inputs, targets in torch.utils.data.DataLoader(data, batch_size=16, num_workers=2):
        optimizer.zero_grad()
        ((model(inputs) - targets) ** 2).mean().backward()
        optimizer.step()
    return list(model.weight.shape), torch.get_num_threads()


def test_training_works_when_caller_imports_torch(
    cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    monkeypatch.setenv("XDG_STATE_HOME", str(cluster.home))
    for _ in range(2):
        with RaftExecutor(cluster=cluster.name) as executor:
            results = list(executor.map(train, range(4)))
        assert len(results) == 4
        for shape, thread_count in results:
            assert shape == [1, 10]
            assert thread_count == 1  # a call uses one CPU by default
    assert torch.get_num_threads() >= 1


SETTINGS = """
import multiprocessing, torch
from raftctl import RaftExecutor

torch.set_default_dtype(torch.float64)
MODEL = torch.nn.Linear(1, 1)

def read_settings(_):
    return str(torch.ones(1).dtype), MODEL.training

def setup():
    MODEL.eval()

if __name__ == "__main__":
    for method in ("spawn", "fork"):
        with RaftExecutor(1, multiprocessing.get_context(method), initializer=setup) as executor:
            distinct_settings = set(executor.map(read_settings, range(8)))
            print(*distinct_settings)
"""


def test_settings_and_model_state_persist_in_interpreters(cluster: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(SETTINGS)
    env = {**cluster.environment, "PYTHONPATH": os.pathsep.join(sys.path)}
    stdout = subprocess.check_output([sys.executable, tmp_path / "program.py"], env=env, text=True)
    # One line per start method: every call saw the program's dtype, and the model in evaluation mode.
    assert stdout == "('torch.float64', False)\n('torch.float64', False)\n"


SHARED_MEMORY = """
import warnings, pytest, torch
from raftctl import RaftExecutor

MODEL = torch.nn.Linear(1, 1).share_memory()
TENSOR = torch.zeros(2).share_memory_()

EXECUTOR = RaftExecutor(1)

def ignore(*args):
    pass

def warns(function, *args):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        EXECUTOR.submit(function, *args).result()
    return any("shared memory" in str(warning.message) for warning in caught)

# Values in private memory do not warn.
private = [TENSOR.clone(), torch.nn.Linear(1, 1), torch.eye(2).to_sparse(), torch.empty(1, device="meta")]
assert not warns(ignore, [*private, torch.nn.LazyLinear(1), torch.ones(1).numpy()])

# Shared memory warns as an argument, including views and containers.
for value in (TENSOR, TENSOR[1:], TENSOR.numpy(), MODEL, MODEL.weight, {"nested": [MODEL]}):
    assert warns(ignore, value), value

# It warns as a global that the function uses.
assert warns(lambda: MODEL.training)

# It warns as an initializer argument.
with pytest.warns(RuntimeWarning, match="shared memory"):
    with RaftExecutor(1, initializer=ignore, initargs=(MODEL,)) as executor:
        executor.submit(ignore).result()
"""


def test_copying_shared_tensor_warns(cluster: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(SHARED_MEMORY)
    env = {**cluster.environment, "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, tmp_path / "program.py"], env=env, check=True)
